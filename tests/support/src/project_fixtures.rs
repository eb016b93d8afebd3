//! Fixtures for tests of projects: a stand-in for `nvidia-smi`, and Python wheels.

use std::path::PathBuf;

use titan_prerequisites::require;

/// A script with the output formats of `nvidia-smi`: two GPUs, and the compute processes in `$HOME/gpu-processes`.
pub const NVIDIA_SMI: &str = r#"#!/bin/sh
case "$1" in
--query-gpu=*) printf '0, GPU-aaaa, 24564, 3, NVIDIA RTX A5000\n1, GPU-bbbb, 24564, 3, NVIDIA RTX A5000\n';;
--query-compute-apps=*) cat "$HOME/gpu-processes" 2>/dev/null;;
esac
"#;

/// Returns a wheel of setuptools, which `.ci/run` downloads. `None` if the test is skipped.
pub fn setuptools_wheel() -> Option<PathBuf> {
    let mut wheels = std::fs::read_dir(numpy_wheels()?).ok()?.flatten();
    let wheel = wheels.find(|wheel| wheel.file_name().to_string_lossy().starts_with("setuptools-"));
    require(wheel.is_some(), "a wheel of setuptools (pip download -d $TITAN_TEST_WHEELS setuptools)")
        .then_some(wheel?.path())
}

/// Returns the directory with a wheel of numpy for `/usr/bin/python3`, which `.ci/run` downloads. `None` if the test is skipped.
pub fn numpy_wheels() -> Option<PathBuf> {
    let directory = std::env::var_os("TITAN_TEST_WHEELS").map(PathBuf::from).filter(|directory| directory.is_dir());
    require(directory.is_some(), "a wheel of numpy (pip download -d DIR numpy; set TITAN_TEST_WHEELS=DIR)")
        .then_some(directory)?
}
