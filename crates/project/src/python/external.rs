//! Notices edits of *external packages*: local packages outside the project, which a batch builds once.
//!
//! The snapshot does not have their files, so a record beside it has a hash of their sizes and times.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ignore::{DirEntry, WalkBuilder};
use sha2::{Digest, Sha256};
use titan_proto::files::{BlobId, is_cache_name};
use titan_spec::paths::{bytes_of, path_of};
use titan_store::dir::SNAPSHOT;
use titan_store::write_file;

const RECORD: &str = "external-packages";

/// The canonical path of the project, and that of each external package with its hash.
type Record = (Vec<u8>, Vec<(Vec<u8>, BlobId)>);

/// Records the state of those `packages` that are outside `root`, for the batch in `directory`.
pub(super) fn record(directory: &Path, root: &Path, packages: &[PathBuf]) -> io::Result<()> {
    let external = packages.iter().filter(|package| !package.starts_with(root));
    let hashes = external.map(|package| (bytes_of(package).to_vec(), hash_sources(package, root))).collect();
    let record: Record = (bytes_of(root).to_vec(), hashes);
    let bytes = titan_proto::codec::encode_long(&record).map_err(io::Error::other)?;
    write_file(&directory.join(SNAPSHOT).join(RECORD), &bytes)
}

/// Returns the external packages that have changed since the batch in `directory` built them.
pub(crate) fn changed_packages(directory: &Path) -> Vec<Vec<u8>> {
    let bytes = fs::read(directory.join(SNAPSHOT).join(RECORD)).unwrap_or_default();
    let (root, packages): Record = titan_proto::codec::decode_long(&bytes).unwrap_or_default();
    let changed = packages.into_iter().filter(|(path, hash)| hash_sources(path_of(path), path_of(&root)) != *hash);
    changed.map(|(path, _)| path).collect()
}

/// Leaves out hidden and ignored files, what a build writes, and the project, which may be inside the package.
fn hash_sources(package: &Path, root: &Path) -> BlobId {
    let root = root.to_owned();
    let is_source = move |entry: &DirEntry| {
        let name = entry.file_name().as_encoded_bytes();
        entry.path() != root && !is_cache_name(name) && !name.ends_with(b".egg-info")
    };
    let entries = WalkBuilder::new(package).filter_entry(is_source).sort_by_file_name(Ord::cmp).build();
    let mut hash = Sha256::new();
    for entry in entries.flatten() {
        if let Some(file) = entry.path().metadata().ok().filter(fs::Metadata::is_file) {
            hash.update(bytes_of(entry.path()));
            hash.update(format!("\0{} {} {}\0", file.len(), file.mtime(), file.mtime_nsec()));
        }
    }
    BlobId(hash.finalize().into())
}
