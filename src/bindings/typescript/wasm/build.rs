//! Gives the WebAssembly a stack of 4 MiB. Without optimisation, the messenger's futures overflow the default of 1 MiB.

fn main() {
    println!("cargo::rustc-link-arg-cdylib=-zstack-size={}", 4 << 20);
}
