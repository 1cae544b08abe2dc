//! Sets `cfg(loom)` for this package only, so that `cargo test` needs no flags and other packages
//! are unaffected.

fn main() {
    println!("cargo::rustc-cfg=loom");
    println!("cargo::rerun-if-changed=build.rs");
}
