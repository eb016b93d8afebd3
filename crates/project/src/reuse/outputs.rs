//! Checks that the outputs of an earlier result are intact, or can be restored.

use std::path::{Path, PathBuf};

use titan_fs::{UMASK, parent_dir};
use titan_manager::journal::{CommittedContent, CommittedFile, FileAttributes, OutputCaveat};
use titan_proto::files::BlobId;
use titan_proto::files::LocalPath;
use titan_spec::paths::path_from_bytes;
use titan_store::hash::hash_file;
use titan_store::versions::VersionStore;

use super::RerunReason;
use super::record::{Record, RecordedResult};
use crate::files::contents::{InputHasher, content_at};
use crate::files::listing::{self, FileStamp};

/// The outputs of a task of an earlier batch, which are used instead of running the task again.
#[derive(Debug, Clone)]
pub struct ReusedResult {
    pub(crate) files: Vec<ReusedFile>,
    /// The inputs that the earlier task deleted.
    pub(crate) deleted_paths: Vec<LocalPath>,
}

#[derive(Debug, Clone)]
pub(crate) struct ReusedFile {
    pub(crate) file: CommittedFile,
    /// The mode and modification time that the file should have, if they are known.
    pub(crate) attributes: Option<FileAttributes>,
    pub(crate) state: OutputState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OutputState {
    Intact,
    /// If another task has overwritten the output, this is a saved copy in a batch directory. If only the attributes
    /// have changed, it is the file in the project itself.
    RestorableFrom(PathBuf),
    /// A temporary output that is not in the project.
    Absent,
}

impl ReusedResult {
    /// Returns the paths of the outputs.
    pub fn paths(&self) -> impl Iterator<Item = &[u8]> {
        self.files.iter().map(|file| &file.file.path[..])
    }

    /// Returns the paths of the files that committing the result replaces.
    pub fn restored_paths(&self) -> impl Iterator<Item = &[u8]> {
        let files = self.files.iter().filter(|file| matches!(file.state, OutputState::RestorableFrom(_)));
        files.map(|file| &file.file.path[..])
    }

    pub fn has_absent_files(&self) -> bool {
        self.files.iter().any(|file| file.state == OutputState::Absent)
    }
}

pub(super) struct OutputChecker<'a> {
    pub(super) record: &'a Record,
    pub(super) root: &'a Path,
    /// The directory of all batches, whose version stores may have the outputs that other tasks have overwritten.
    pub(super) store_dir: &'a Path,
    pub(super) hasher: &'a InputHasher,
}

impl OutputChecker<'_> {
    /// Fails unless all files of a result are available. If `may_be_absent`, only its symlinks must be.
    pub(super) fn check(&self, result: &RecordedResult, may_be_absent: bool) -> Result<ReusedResult, RerunReason> {
        let with_caveat =
            |wanted| result.caveats.iter().filter(move |(_, caveat)| *caveat == wanted).map(|(path, _)| path);
        if let Some(path) = with_caveat(OutputCaveat::NotWritten).next() {
            return Err(RerunReason::OutputNotInPlace(path.to_vec()));
        }
        let mut files = Vec::with_capacity(result.files.len());
        for (file, attributes) in &result.files {
            let (attributes, state) = match self.check_file(file, *attributes) {
                Some(available) => available,
                None if may_be_absent && !file.content.is_symlink() => (*attributes, OutputState::Absent),
                None => return Err(RerunReason::Output(file.path.to_vec())),
            };
            files.push(ReusedFile { file: file.clone(), attributes, state });
        }
        Ok(ReusedResult { files, deleted_paths: with_caveat(OutputCaveat::Deleted).cloned().collect() })
    }

    /// Returns `None` if an output is neither intact nor restorable.
    fn check_file(
        &self,
        file: &CommittedFile,
        attributes: Option<FileAttributes>,
    ) -> Option<(Option<FileAttributes>, OutputState)> {
        let path = self.root.join(&file.path);
        let is_intact = match file.content {
            CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob) => {
                let (attributes, state) = self.check_regular_file(&file.path, blob, attributes)?;
                return Some((Some(attributes), state));
            }
            CommittedContent::Symlink(blob) | CommittedContent::UnchangedSymlink(blob) => {
                content_at(&path).is_ok_and(|current_content| current_content == CommittedContent::Symlink(blob))
            }
            CommittedContent::LegacySymlink => path.is_symlink(),
            CommittedContent::Directory | CommittedContent::UnchangedDirectory => {
                path.is_dir() || parent_dir(&path) == path
            }
            CommittedContent::Deleted | CommittedContent::Omitted => true,
        };
        is_intact.then_some((attributes, OutputState::Intact))
    }

    fn check_regular_file(
        &self,
        local_path: &[u8],
        expected_blob: BlobId,
        written_attributes: Option<FileAttributes>,
    ) -> Option<(FileAttributes, OutputState)> {
        let path = self.root.join(path_from_bytes(local_path));
        let metadata = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
        let current_blob = self.hasher.get_or_compute_hash(&path, FileStamp::from_metadata(&metadata)).ok()?;
        let current = listing::file_attributes(&metadata);
        let written = self.record.written.get(local_path);
        let set_by_tasks = || written.iter().flat_map(|file| &file.versions).filter_map(|version| version.attributes);
        let is_symlink = path.is_symlink();
        let mut attributes = if is_symlink { current } else { written_attributes.unwrap_or(current) };
        // Do not restore permissions that the umask forbids, unless the file already has them.
        attributes.mode &= !*UMASK | current.mode;
        // Preserve a `chmod` or `touch` by the user. A mode or modification time is the user's if no task has set it.
        if set_by_tasks().all(|other| other.mode != current.mode) {
            attributes.mode = current.mode;
        }
        if current_blob == expected_blob {
            if set_by_tasks().all(|other| other.mtime_ns != current.mtime_ns) {
                attributes.mtime_ns = current.mtime_ns;
            }
            let state = if attributes == current { OutputState::Intact } else { OutputState::RestorableFrom(path) };
            return Some((attributes, state));
        }
        if is_symlink || !written?.has_version(current_blob) {
            return None;
        }
        let mut copies =
            titan_fs::cache::dir_entries(self.store_dir).map(|dir| VersionStore::new(&dir).path(expected_blob));
        let copy = copies.find(|copy| hash_file(copy).is_ok_and(|hash| hash == expected_blob))?;
        Some((attributes, OutputState::RestorableFrom(copy)))
    }
}
