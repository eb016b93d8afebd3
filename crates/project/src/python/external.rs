//! Detects edits to *external packages*: Python packages in local directories outside the project. A batch builds them
//! only once.
//!
//! Their files are not part of the batch's input snapshot, so a hash of their sizes and modification times is stored in
//! the snapshot's directory instead.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ignore::{DirEntry, WalkBuilder};
use sha2::{Digest, Sha256};
use titan_proto::files::{BlobId, is_cache_or_git_name};
use titan_spec::paths::{path_from_bytes, path_to_bytes};
use titan_store::dir::SNAPSHOT_DIR;
use titan_store::write_private_file;

const RECORD_FILE_NAME: &str = "external-packages";

/// The canonical path of the project, and a list with the canonical path and hash of each external package.
type ExternalPackageRecord = (Vec<u8>, Vec<(Vec<u8>, BlobId)>);

/// Records the state of each package outside `root`, for the batch in `batch_dir`.
pub(super) fn record_packages(batch_dir: &Path, root: &Path, packages: &[PathBuf]) -> io::Result<()> {
    let external_packages = packages.iter().filter(|package| !package.starts_with(root));
    let hashes =
        external_packages.map(|package| (path_to_bytes(package).to_vec(), hash_sources(package, root))).collect();
    let record: ExternalPackageRecord = (path_to_bytes(root).to_vec(), hashes);
    let bytes = titan_proto::codec::encode_large(&record).map_err(io::Error::other)?;
    write_private_file(&batch_dir.join(SNAPSHOT_DIR).join(RECORD_FILE_NAME), &bytes)
}

/// Returns the external packages that have changed since the batch in `batch_dir` built them.
pub(crate) fn changed_packages(batch_dir: &Path) -> Vec<Vec<u8>> {
    let bytes = fs::read(batch_dir.join(SNAPSHOT_DIR).join(RECORD_FILE_NAME)).unwrap_or_default();
    let (root, packages): ExternalPackageRecord = titan_proto::codec::decode_large(&bytes).unwrap_or_default();
    let changed_entries = packages
        .into_iter()
        .filter(|(path, hash)| hash_sources(path_from_bytes(path), path_from_bytes(&root)) != *hash);
    changed_entries.map(|(path, _)| path).collect()
}

/// Hashes the metadata of a package's source files. Skips hidden and ignored files, build products, and the project
/// `root`, which may be inside the package.
fn hash_sources(package: &Path, root: &Path) -> BlobId {
    let root = root.to_owned();
    let is_source = move |entry: &DirEntry| {
        let name = entry.file_name().as_encoded_bytes();
        entry.path() != root && !is_cache_or_git_name(name) && !name.ends_with(b".egg-info")
    };
    let entries = WalkBuilder::new(package).filter_entry(is_source).sort_by_file_name(Ord::cmp).build();
    let mut hasher = Sha256::new();
    for entry in entries.flatten() {
        if let Some(metadata) = entry.path().metadata().ok().filter(fs::Metadata::is_file) {
            hasher.update(path_to_bytes(entry.path()));
            hasher.update(format!("\0{} {} {}\0", metadata.len(), metadata.mtime(), metadata.mtime_nsec()));
        }
    }
    BlobId(hasher.finalize().into())
}
