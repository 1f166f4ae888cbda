//! The limits on the size and the nesting of a shared value.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::Serializer;
use serde_json::ser::Formatter;

/// The longest string that a stock server accepts. It hangs up on a longer one.
pub(super) const MAX_BYTES: usize = 512 << 20;
/// The most levels of arrays and objects that `serde_json` parses.
pub(super) const MAX_DEPTH: usize = 127;
/// The most levels that we recurse into. A thread's default stack has room for several times that.
const MAX_SAFE_DEPTH: usize = 512;

/// The limit that a value exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Excess {
    Size,
    Depth,
    /// The value is so deep that any recursion, even that of its destructor, may overflow the stack.
    UnsafeDepth,
}

/// Returns the limit that the JSON of `value` would exceed, if any.
///
/// This only counts, and stops early, so no value can make it run out of memory or stack.
pub(super) fn excess(value: &impl Serialize) -> Option<Excess> {
    let mut size = Size::default();
    let mut depth = Depth::default();
    // Any error other than those of the two counters recurs when the caller serializes the value.
    let _ = value.serialize(&mut Serializer::with_formatter(&mut size, &mut depth));
    if depth.deepest > MAX_SAFE_DEPTH {
        Some(Excess::UnsafeDepth)
    } else if depth.deepest > MAX_DEPTH {
        Some(Excess::Depth)
    } else if size.bytes > MAX_BYTES {
        Some(Excess::Size)
    } else {
        None
    }
}

#[derive(Default)]
struct Size {
    bytes: usize,
}

impl Write for Size {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len();
        if self.bytes > MAX_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Formats compact JSON, and tracks its nesting.
#[derive(Default)]
struct Depth {
    current: usize,
    deepest: usize,
}

impl Depth {
    fn enter(&mut self) -> io::Result<()> {
        self.current += 1;
        self.deepest = self.deepest.max(self.current);
        if self.current > MAX_SAFE_DEPTH {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(())
    }
}

impl Formatter for &mut Depth {
    fn begin_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter()?;
        writer.write_all(b"[")
    }

    fn end_array<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.current -= 1;
        writer.write_all(b"]")
    }

    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.enter()?;
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.current -= 1;
        writer.write_all(b"}")
    }
}
