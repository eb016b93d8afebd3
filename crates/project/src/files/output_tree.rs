//! The files that a job has produced in this batch, as a tree that the axes of another job can be read from. Files that
//! earlier runs have left in the project are not in it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use titan_config::paths::resolve_path;
use titan_proto::files::{LocalPath, TaskPath, parent_dirs};
use titan_proto::id::JobId;
use titan_spec::glob::FileTree;
use titan_spec::paths::{path_from_bytes, printable_path};

use super::InputError;
use super::contents::InputHasher;
use super::version_file::{input_file_for_version, is_edited};
use super::version_index::{OutputVersion, VersionIndex};

pub struct OutputTree<'a> {
    root: &'a Path,
    hasher: &'a InputHasher,
    /// The names in each directory, and whether they are directories. Lacks the inputs that tasks left unchanged.
    directories: BTreeMap<LocalPath, BTreeMap<Vec<u8>, bool>>,
    files: BTreeMap<LocalPath, OutputVersion>,
}

impl<'a> OutputTree<'a> {
    pub fn new(job: JobId, versions: &VersionIndex, root: &'a Path, hasher: &'a InputHasher) -> Self {
        let mut tree = Self { root, hasher, directories: BTreeMap::new(), files: BTreeMap::new() };
        for (path, version) in versions.versions_of_job(job) {
            if version.is_in_cache_directory() || !version.content.exists() {
                continue;
            }
            let path = tree.normalize(path);
            if !version.content.is_unchanged() {
                for parent in parent_dirs(&path) {
                    tree.add_entry(parent, true);
                }
                tree.add_entry(&path, version.content.is_directory());
            }
            if !version.content.is_directory() && (!version.content.is_unchanged() || !tree.files.contains_key(&path)) {
                tree.files.insert(path, version.clone());
            }
        }
        tree
    }

    fn add_entry(&mut self, path: &[u8], is_dir: bool) {
        if is_dir {
            self.directories.entry(LocalPath::new(path)).or_default();
        }
        let path = path_from_bytes(path);
        if let Some((parent, name)) = path.parent().zip(path.file_name()) {
            self.directories
                .entry(LocalPath::from_path(parent))
                .or_default()
                .insert(name.as_encoded_bytes().to_vec(), is_dir);
        }
    }

    fn normalize(&self, path: &[u8]) -> LocalPath {
        LocalPath::in_project(self.root, path_from_bytes(path))
    }
}

fn not_produced() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the job has no such output")
}

impl FileTree for OutputTree<'_> {
    fn list(&self, dir: &[u8]) -> io::Result<Vec<(Vec<u8>, bool)>> {
        Ok(self.directories.get(&self.normalize(dir)).ok_or_else(not_produced)?.clone().into_iter().collect())
    }

    fn is_dir(&self, path: &[u8]) -> io::Result<bool> {
        let path = self.normalize(path);
        match self.files.get(&path) {
            Some(version) if !version.content.is_unchanged() => Ok(false),
            _ if self.directories.contains_key(&path) => Ok(true),
            _ => Err(not_produced()),
        }
    }

    fn open(&self, path: &[u8]) -> io::Result<File> {
        let path = self.normalize(path);
        let version = self.files.get(&path).ok_or_else(not_produced)?;
        let committed_path = version.committed_path(&path);
        if version.content.is_symlink() {
            return File::open(resolve_path(self.root, committed_path));
        }
        let file = input_file_for_version(&TaskPath::default(), self.root, committed_path, version, self.hasher);
        let file = file.map_err(io::Error::other)?;
        if is_edited(&file.local_path, committed_path, version, self.hasher).map_err(io::Error::other)? {
            return Err(io::Error::other(InputError::EditedOutput(printable_path(committed_path))));
        }
        File::open(file.local_path)
    }
}
