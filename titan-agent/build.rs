//! Computes two source hashes: one of the kernels, and one of the entire agent.
//!
//! Builds with different kernel sources could produce results that are not bit-identical, so the kernels have their own
//! hash. It is computed here because adding a build script to the `kernels` crate changes how the fractal kernels'
//! inner loop is compiled, which makes that loop about 14% slower.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The initial value of the 64-bit FNV-1a hash.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;

fn main() -> io::Result<()> {
    let kernels_hash = hash_directory(FNV_OFFSET_BASIS, "../kernels/src")?;
    let agent_source_dirs = [
        "../crates/blobs/src",
        "../crates/faults/src",
        "../crates/fs/src",
        "../crates/platform/src",
        "../titan-proto/src",
        "src",
    ];
    let agent_hash = agent_source_dirs
        .into_iter()
        .try_fold(fnv1a(kernels_hash, env!("CARGO_PKG_VERSION").as_bytes()), hash_directory)?;
    println!("cargo::rustc-env=KERNELS_SOURCE_HASH={kernels_hash:016x}");
    println!("cargo::rustc-env=AGENT_SOURCE_HASH={agent_hash:016x}");
    Ok(())
}

/// Folds the paths and contents of all files under `directory` into `hash`.
fn hash_directory(hash: u64, directory: &str) -> io::Result<u64> {
    println!("cargo::rerun-if-changed={directory}");
    let mut files = Vec::new();
    collect_source_files(Path::new(directory), &mut files)?;
    files.sort();
    files
        .iter()
        .try_fold(hash, |hash, file| Ok(fnv1a(fnv1a(hash, file.to_string_lossy().as_bytes()), &fs::read(file)?)))
}

fn collect_source_files(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect_source_files(&path, files)?;
        } else if !path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".")) {
            // Skip hidden files, such as `.DS_Store` and editor swap files.
            files.push(path);
        }
    }
    Ok(())
}

fn fnv1a(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
