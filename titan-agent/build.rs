//! Hashes the sources of the kernels, and those of the whole agent.
//!
//! Two builds with different kernels could compute different bits. Their hash is not computed in the kernels' own crate, where a build
//! script changes how the escape loop is compiled and costs a seventh of its speed.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Start value of FNV-1a with 64 bits (Fowler, Noll, Vo).
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;

fn main() -> io::Result<()> {
    let kernels = hash_directory(FNV_OFFSET, "../kernels/src")?;
    let directories = ["../crates/collections/src", "../crates/platform/src", "../titan-proto/src", "src"];
    let agent = directories.into_iter().try_fold(fnv(kernels, env!("CARGO_PKG_VERSION").as_bytes()), hash_directory)?;
    println!("cargo::rustc-env=KERNELS_SOURCE_HASH={kernels:016x}");
    println!("cargo::rustc-env=AGENT_SOURCE_HASH={agent:016x}");
    Ok(())
}

/// Continues a hash with the paths and contents of a directory's files.
fn hash_directory(hash: u64, directory: &str) -> io::Result<u64> {
    println!("cargo::rerun-if-changed={directory}");
    let mut files = Vec::new();
    collect(Path::new(directory), &mut files)?;
    files.sort();
    files.iter().try_fold(hash, |hash, file| Ok(fnv(fnv(hash, file.to_string_lossy().as_bytes()), &fs::read(file)?)))
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if !path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".")) {
            // Hidden files, such as `.DS_Store` and the swap files of editors, are not sources.
            files.push(path);
        }
    }
    Ok(())
}

fn fnv(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
