//! Compiles `src/allocator_lock.c` against the headers of the allocator, where processes can fork.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=src/allocator_lock.c");
    if env::var_os("CARGO_CFG_UNIX").is_some() {
        let headers = env::var("DEP_MIMALLOC_INCLUDE_DIR").expect("libmimalloc-sys names them");
        cc::Build::new()
            .file("src/allocator_lock.c")
            .include(headers)
            // As libmimalloc-sys builds the allocator.
            .define("MI_DEBUG", "0")
            .compile("allocator_lock");
    }
}
