pub use interleaved::*;
