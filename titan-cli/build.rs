//! Makes the linker fold identical functions in release builds, if it can.
//!
//! Each crate has its own copies of inline functions and drop glue, and the release profile has no LTO to merge them.

use std::env;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

const FOLD_IDENTICAL_CODE: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if variable("PROFILE") == "release" && links_with(FOLD_IDENTICAL_CODE).unwrap_or(false) {
        println!("cargo::rustc-link-arg-bins={FOLD_IDENTICAL_CODE}");
    }
}

/// Returns true if an empty program links with this argument. LLD and mold accept it, but GNU ld and Apple's linker do not.
fn links_with(argument: &str) -> io::Result<bool> {
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.args(["-", "--target", &variable("TARGET"), &format!("-Clink-arg={argument}")]);
    rustc.arg("-o").arg(Path::new(&variable("OUT_DIR")).join("probe"));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|flag| !flag.is_empty()));
    let mut child = rustc.stdin(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    child.stdin.take().expect("stdin is piped").write_all(b"fn main() {}")?;
    Ok(child.wait()?.success())
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}
