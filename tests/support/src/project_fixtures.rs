//! Fixtures for tests that run a user's project on the hosts: a fake `nvidia-smi`, and Python wheels.

use std::path::PathBuf;

use titan_prerequisites::require;

/// A script that imitates `nvidia-smi`. It reports two GPUs, and the compute processes listed in `$HOME/gpu-processes`.
pub const NVIDIA_SMI: &str = r#"#!/bin/sh
case "$1" in
--query-gpu=index,uuid*) rm "$HOME/gpu-error" 2>/dev/null && echo 'Unknown Error' && exit 255;;
esac
# Agents reserve a UUID on the whole machine, so each home directory gets its own.
case "$1" in
--query-gpu=*) printf '0, GPU-aaaa, 24564, 3, NVIDIA RTX A5000\n1, GPU-bbbb, 24564, 3, NVIDIA RTX A5000\n';;
--query-compute-apps=*) cat "$HOME/gpu-processes" 2>/dev/null;;
esac | sed "s/GPU-[ab]*/&-$(echo "$HOME" | cksum | cut -d' ' -f1)/"
"#;

/// Returns the path of the setuptools wheel that `.ci/run` downloads, or `None` if the test is skipped.
pub fn setuptools_wheel() -> Option<PathBuf> {
    // All wheels are downloaded into the same directory.
    let mut wheels = std::fs::read_dir(numpy_wheel_dir()?).ok()?.flatten();
    let wheel = wheels.find(|wheel| wheel.file_name().to_string_lossy().starts_with("setuptools-"));
    require(wheel.is_some(), "a wheel of setuptools (pip download -d $TITAN_TEST_WHEELS setuptools)")
        .then_some(wheel?.path())
}

/// Returns the directory into which `.ci/run` downloads a numpy wheel for `/usr/bin/python3`, or `None` if the test is
/// skipped.
pub fn numpy_wheel_dir() -> Option<PathBuf> {
    let dir = std::env::var_os("TITAN_TEST_WHEELS").map(PathBuf::from).filter(|dir| dir.is_dir());
    require(dir.is_some(), "a wheel of numpy (pip download -d DIR numpy; set TITAN_TEST_WHEELS=DIR)").then_some(dir)?
}
