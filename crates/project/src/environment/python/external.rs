//! Detects edits to *external packages*: Python packages in local directories outside the project. A batch builds them
//! only once, so later edits do not reach its tasks.
//!
//! The batch's snapshot of its input files does not include these packages. Instead, a hash of each package's file
//! sizes and modification times is stored next to the builds.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use ignore::{DirEntry, WalkBuilder};
use titan_fs::write_private_file;
use titan_proto::files::{BlobId, is_cache_or_git_name};
use titan_proto::hash::BlobHasher;
use titan_spec::paths::{path_from_bytes, path_to_bytes};

const RECORD_FILE_NAME: &str = "external-packages";

/// The canonical path of the project, and a list with the canonical path and hash of each external package.
type ExternalPackageRecord = (Vec<u8>, Vec<(Vec<u8>, BlobId)>);

/// Stores the hash of each of `package_dirs` that is outside `project_root` in `layers_dir`.
pub(super) fn record_packages(layers_dir: &Path, project_root: &Path, package_dirs: &[PathBuf]) -> io::Result<()> {
    let external_packages = package_dirs.iter().filter(|package_dir| !package_dir.starts_with(project_root));
    let hashes = external_packages
        .map(|package_dir| (path_to_bytes(package_dir).to_vec(), hash_source_metadata(package_dir, project_root)))
        .collect();
    let record: ExternalPackageRecord = (path_to_bytes(project_root).to_vec(), hashes);
    let bytes = titan_proto::codec::encode_large(&record).map_err(io::Error::other)?;
    write_private_file(&layers_dir.join(RECORD_FILE_NAME), &bytes)
}

/// Returns the paths of the external packages that have changed since the builds in `layers_dir`.
pub(crate) fn changed_packages(layers_dir: &Path) -> Vec<Vec<u8>> {
    let bytes = fs::read(layers_dir.join(RECORD_FILE_NAME)).unwrap_or_default();
    let (project_root, packages): ExternalPackageRecord = titan_proto::codec::decode_large(&bytes).unwrap_or_default();
    let changed_entries = packages
        .into_iter()
        .filter(|(path, hash)| hash_source_metadata(path_from_bytes(path), path_from_bytes(&project_root)) != *hash);
    changed_entries.map(|(path, _)| path).collect()
}

/// Hashes the paths, sizes and modification times of a package's source files.
///
/// Skips hidden and ignored files, build products, and `project_root`, which may be inside the package.
fn hash_source_metadata(package_dir: &Path, project_root: &Path) -> BlobId {
    let project_root = project_root.to_owned();
    let is_source = move |entry: &DirEntry| {
        let name = entry.file_name().as_encoded_bytes();
        entry.path() != project_root && !is_cache_or_git_name(name) && !name.ends_with(b".egg-info")
    };
    let entries = WalkBuilder::new(package_dir).filter_entry(is_source).sort_by_file_name(Ord::cmp).build();
    let mut hasher = BlobHasher::default();
    for entry in entries.flatten() {
        if let Some(metadata) = entry.path().metadata().ok().filter(fs::Metadata::is_file) {
            hasher.update(path_to_bytes(entry.path()));
            hasher.update(format!("\0{} {} {}\0", metadata.len(), metadata.mtime(), metadata.mtime_nsec()));
        }
    }
    hasher.finish()
}
