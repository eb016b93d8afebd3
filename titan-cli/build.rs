//! Enables identical code folding in release builds, if the linker supports it.
//!
//! Each crate has its own copies of inline functions and drop glue, and the release profile has no LTO to merge them.

use std::env;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

const FOLD_IDENTICAL_CODE: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if env_var("PROFILE") == "release" && linker_accepts(FOLD_IDENTICAL_CODE).unwrap_or(false) {
        println!("cargo::rustc-link-arg-bins={FOLD_IDENTICAL_CODE}");
    }
}

/// Returns `true` if an empty program links with `flag`. LLD and mold accept `--icf`, but GNU ld and Apple's linker do
/// not.
fn linker_accepts(flag: &str) -> io::Result<bool> {
    let mut rustc = Command::new(env_var("RUSTC"));
    rustc.args(["-", "--target", &env_var("TARGET"), &format!("-Clink-arg={flag}")]);
    rustc.arg("-o").arg(Path::new(&env_var("OUT_DIR")).join("probe"));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(env_var("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|rustflag| !rustflag.is_empty()));
    let mut child = rustc.stdin(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    child.stdin.take().expect("stdin is piped").write_all(b"fn main() {}")?;
    Ok(child.wait()?.success())
}

fn env_var(name: &str) -> String {
    env::var(name).unwrap_or_default()
}
