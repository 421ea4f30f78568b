//! Build script for packages that link libtorch. Embeds the library directory as an rpath, so that
//! the binaries run without environment setup.

use std::path::Path;

fn main() {
    // Set by `.cargo/config.toml` to a symlink that `make setup` creates.
    println!("cargo::rerun-if-env-changed=LIBTORCH");
    let libtorch = std::env::var("LIBTORCH").unwrap_or_else(|_| String::from(".libtorch"));
    let libraries = Path::new(&libtorch).join("lib");
    println!("cargo::rerun-if-changed={libtorch}/build-version");
    let Ok(real) = libraries.canonicalize() else {
        println!(
            "cargo::error=libtorch is not at {libtorch}; run `make setup` in the checkout once, then build again"
        );
        return;
    };
    // Use DT_RPATH rather than DT_RUNPATH, so that a libtorch in LD_LIBRARY_PATH cannot take
    // precedence.
    println!("cargo::rustc-link-arg=-Wl,--disable-new-dtags");
    // Force linking: none of its symbols is used, but loading it registers the CUDA kernels.
    let cuda = real.join("libtorch_cuda.so");
    if cuda.exists() {
        println!("cargo::rustc-link-arg=-Wl,--no-as-needed");
        println!("cargo::rustc-link-arg={}", cuda.display());
        println!("cargo::rustc-link-arg=-Wl,--as-needed");
    }
    println!("cargo::rerun-if-env-changed=EVORING_RPATH");
    // Release packages install libtorch at a different path.
    if let Ok(path) = std::env::var("EVORING_RPATH") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{path}");
        return;
    }
    for path in [&libraries, &real] {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{}", path.display());
    }
}
