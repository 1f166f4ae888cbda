fn main() {
    println!("cargo::rustc-cfg=interleaved");
    println!("cargo::rustc-check-cfg=cfg(interleaved, fuzzing)");
}
