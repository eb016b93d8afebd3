//! Simulates a different version of titan or its agent.

use crate::program;
use std::fs;
use std::path::{Path, PathBuf};

/// Writes a copy of titan to `dir` that reports a different build ID, and returns its path. The build hash in the
/// executable is overwritten with zeros of the same length.
pub fn write_patched_titan(dir: &Path) -> PathBuf {
    let build_id = titan_agent::build_id();
    let (_, hash) = build_id.split_once('+').expect("the build ID ends with a hash");
    let mut bytes = fs::read(program::titan_path()).expect("failed to read the titan executable");
    let mut offsets = Vec::new();
    for offset in 0..bytes.len() - hash.len() {
        if bytes[offset..].starts_with(hash.as_bytes()) {
            offsets.push(offset);
        }
    }
    assert!(!offsets.is_empty(), "the build hash was not found in the executable");
    for offset in offsets {
        bytes[offset..offset + hash.len()].fill(b'0');
    }
    let path = dir.join("another-titan");
    program::write_executable(&path, &bytes);
    path
}
