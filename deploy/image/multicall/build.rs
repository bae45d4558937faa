//! Linker options that make the image smaller.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // rustc links with lld only for this target, and GNU ld cannot fold identical functions.
    if std::env::var("TARGET").is_ok_and(|target| target == "x86_64-unknown-linux-gnu") {
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    }
}
