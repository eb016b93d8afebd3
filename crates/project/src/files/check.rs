//! Verifies that a host sends only the outputs that its task declared.
//!
//! Hosts are untrusted: only declared paths inside the task directory are accepted.

use titan_config::units::human_size;
use titan_proto::capture::{CaptureChannel, InvalidRecord, RecordSplitter};
use titan_proto::files::{
    ContentSource, FileEntry, FileEntryDecoder, FileEntryKind, InvalidFileEntry, OutputPattern, is_in_git_dir,
    parent_dirs,
};
use titan_spec::paths::{DeclaredOutput, printable_path};

use super::TaskFiles;

/// Maximum number of output files per task. Each file uses memory on the local machine.
const MAX_FILES: usize = 2_000_000;

/// Maximum total length of a task's output paths. Without this limit, long paths could use gigabytes.
const MAX_PATHS_BYTES: usize = 512 << 20;

/// The reason why an attempt's outputs were rejected.
///
/// Only `LimitExceeded` is the task's fault. A correct agent never causes the other errors.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutputCheckError {
    #[error(
        "the task's outputs exceed a limit: there are more than {MAX_FILES} files, or the combined length of their paths is over {}",
        human_size(MAX_PATHS_BYTES as u64)
    )]
    LimitExceeded,
    #[error(transparent)]
    MalformedStream(#[from] InvalidRecord),
    #[error(transparent)]
    MalformedEntry(#[from] InvalidFileEntry),
    /// See [`FileEntry::validation_error`].
    #[error("{0}")]
    OutsidePath(String),
    #[error("the host sent an incomplete file")]
    Incomplete,
    #[error("the host sent a file that is larger than its declared size")]
    Oversized,
    #[error("the host sent {} without its contents", printable_path(.0))]
    NoContents(Vec<u8>),
    #[error("the host sent {}, which is not among the task's declared outputs", printable_path(.0))]
    Undeclared(Vec<u8>),
    #[error("the host did not send output {}", printable_path(.0))]
    Missing(Vec<u8>),
}

/// Incrementally validates the output stream of one attempt.
#[derive(Debug)]
pub struct OutputCheck {
    outputs: Vec<DeclaredOutput>,
    splitter: RecordSplitter,
    decoder: FileEntryDecoder,
    /// Number of content bytes still expected for the current file.
    remaining_bytes: u64,
    file_count: usize,
    removal_count: usize,
    total_path_bytes: usize,
    /// For each declared output, whether it has been received.
    seen_outputs: Vec<bool>,
    /// Whether the first cache entry has been seen. Entries from that point on are not written to the project.
    in_cache_section: bool,
    /// An undeclared directory that was sent only for its mode. The next entry must be inside it.
    pending_parent: Option<Vec<u8>>,
    first_error: Option<OutputCheckError>,
}

impl OutputCheck {
    /// Returns `None` if the task has no output files.
    pub fn new(files: &TaskFiles) -> Option<Self> {
        (!files.outputs.is_empty()).then(|| Self {
            outputs: files.outputs.clone(),
            splitter: RecordSplitter::default(),
            decoder: FileEntryDecoder::default(),
            remaining_bytes: 0,
            file_count: 0,
            removal_count: 0,
            total_path_bytes: 0,
            // A `--sync` task does not send unchanged outputs, so none of its outputs can be missing.
            seen_outputs: vec![files.is_synced; files.outputs.len()],
            in_cache_section: false,
            pending_parent: None,
            first_error: None,
        })
    }

    /// Checks the next bytes of the stream.
    pub fn push(&mut self, data: &[u8]) {
        if self.first_error.is_some() {
            return;
        }
        let mut splitter = std::mem::take(&mut self.splitter);
        let result = splitter.push(data, |channel, bytes| {
            if self.first_error.is_none() {
                self.first_error = self.check_record(channel, bytes).err();
            }
        });
        self.splitter = splitter;
        if let Err(error) = result {
            self.first_error.get_or_insert(error.into());
        }
    }

    /// Finishes the check at the end of the stream. Fails unless exactly the declared outputs were received.
    pub fn finish(self) -> Result<(), OutputCheckError> {
        if let Some(error) = self.first_error {
            return Err(error);
        }
        if self.remaining_bytes > 0 {
            return Err(OutputCheckError::Incomplete);
        }
        if let Some(pending_parent) = self.pending_parent {
            return Err(OutputCheckError::Undeclared(pending_parent));
        }
        match self.seen_outputs.iter().position(|seen| !seen) {
            Some(index) => Err(OutputCheckError::Missing(self.outputs[index].pattern.text.clone())),
            None => Ok(()),
        }
    }

    fn check_record(&mut self, channel: CaptureChannel, bytes: &[u8]) -> Result<(), OutputCheckError> {
        match channel {
            CaptureChannel::Stdout | CaptureChannel::Stderr => Ok(()),
            CaptureChannel::Content => {
                self.remaining_bytes =
                    self.remaining_bytes.checked_sub(bytes.len() as u64).ok_or(OutputCheckError::Oversized)?;
                Ok(())
            }
            CaptureChannel::Entry => self.decoder.push(bytes)?.iter().try_for_each(|entry| {
                self.check_entry(entry)?;
                self.check_limits(entry)
            }),
        }
    }

    fn check_limits(&mut self, entry: &FileEntry) -> Result<(), OutputCheckError> {
        if entry.kind == FileEntryKind::Directory {
            return Ok(());
        }
        self.total_path_bytes += entry.path.len();
        let count = if entry.removed_path().is_some() { &mut self.removal_count } else { &mut self.file_count };
        *count += 1;
        if *count > MAX_FILES || self.total_path_bytes > MAX_PATHS_BYTES {
            return Err(OutputCheckError::LimitExceeded);
        }
        Ok(())
    }

    fn check_entry(&mut self, entry: &FileEntry) -> Result<(), OutputCheckError> {
        if self.remaining_bytes > 0 {
            return Err(OutputCheckError::Incomplete);
        }
        if let Some(pending_parent) = self.pending_parent.take()
            && (entry.is_annotation() || !parent_dirs(&entry.path).any(|ancestor| ancestor == pending_parent))
        {
            return Err(OutputCheckError::Undeclared(pending_parent));
        }
        // A removal writes nothing locally. It is allowed for an undeclared directory, where it only reports the
        // directory's original mode.
        let is_declared = |task_path| self.outputs.iter().any(|output| output.pattern.covers(task_path));
        if entry
            .removed_path()
            .is_some_and(|task_path| entry.kind == FileEntryKind::Directory || is_declared(task_path))
        {
            return Ok(());
        }
        if let Some(reason) = entry.validation_error() {
            return Err(OutputCheckError::OutsidePath(reason));
        }
        self.in_cache_section |= entry.annotated_cache().is_some();
        let is_forbidden = |output: &DeclaredOutput| {
            !self.in_cache_section && is_in_git_dir(&entry.path) && output.pattern == OutputPattern::everything()
        };
        if !self.outputs.iter().any(|output| output.pattern.covers(&entry.path) && !is_forbidden(output)) {
            if entry.kind != FileEntryKind::Directory {
                return Err(OutputCheckError::Undeclared(entry.path.clone()));
            }
            self.pending_parent = Some(entry.path.clone());
        }
        match &entry.kind {
            FileEntryKind::File { bytes, content: ContentSource::Inline | ContentSource::InlineUnchanged } => {
                self.remaining_bytes = *bytes;
            }
            FileEntryKind::File { .. } => return Err(OutputCheckError::NoContents(entry.path.clone())),
            FileEntryKind::Directory | FileEntryKind::Symlink { .. } => {}
        }
        for (seen, output) in self.seen_outputs.iter_mut().zip(&self.outputs) {
            *seen |= output.pattern.covers(&entry.path);
        }
        Ok(())
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use titan_proto::capture::encode_header;
    use titan_proto::files::encode_entry;

    use super::*;

    fn record(channel: CaptureChannel, bytes: &[u8]) -> Vec<u8> {
        [&encode_header(channel, bytes.len() as u32)[..], bytes].concat()
    }

    fn file(task_path: &str, bytes: u64) -> Vec<u8> {
        entry(task_path, FileEntryKind::File { bytes, content: ContentSource::Inline })
    }

    fn entry(task_path: &str, kind: FileEntryKind) -> Vec<u8> {
        let entry = FileEntry { path: task_path.into(), mode: 0o644, mtime_ns: 0, kind };
        record(CaptureChannel::Entry, &encode_entry(&entry).unwrap())
    }

    fn check(outputs: &[&str], stream: &[Vec<u8>]) -> Result<(), OutputCheckError> {
        let is_synced = outputs == ["**"];
        let outputs =
            outputs.iter().map(|text| DeclaredOutput::new(text.as_bytes(), text.contains('*')).unwrap()).collect();
        let mut check = OutputCheck::new(&TaskFiles { outputs, is_synced, ..TaskFiles::default() }).unwrap();
        stream.concat().chunks(3).for_each(|chunk| check.push(chunk));
        check.finish()
    }

    #[test]
    fn accepts_declared_outputs() {
        let stream = [
            record(CaptureChannel::Stdout, b"hi"),
            file("out/a", 2),
            record(CaptureChannel::Content, b"ab"),
            file("x.png", 0),
        ];
        assert_eq!(check(&["out", "*.png"], &stream), Ok(()));
    }

    #[test]
    fn rejects_invalid_output_streams() {
        let link = |task_path: &str, target: &str| entry(task_path, FileEntryKind::Symlink { target: target.into() });
        let local_file = FileEntryKind::File { bytes: 1, content: ContentSource::LocalFile(b"/etc/passwd".to_vec()) };
        for (stream, expected) in [
            (vec![file("../a", 0)], "path '../a' is not inside the task directory"),
            (vec![file("/a", 0)], "path '/a' is not inside the task directory"),
            (vec![file("other", 0)], "the host sent other, which is not among the task's declared outputs"),
            (vec![link("out/l", "../../x")], "symlink 'out/l' points to '../../x', outside the task directory"),
            (vec![entry("out/a", local_file)], "the host sent out/a without its contents"),
            (
                vec![file("out/a", 2), record(CaptureChannel::Content, b"abc")],
                "the host sent a file that is larger than its declared size",
            ),
            (vec![file("out/a", 2), record(CaptureChannel::Content, b"a")], "the host sent an incomplete file"),
            (vec![record(CaptureChannel::Entry, &[255; 9])], "the list of the task's outputs is malformed"),
            (vec![], "the host did not send output out"),
        ] {
            assert_eq!(check(&["out"], &stream).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn undeclared_directory_must_be_parent_of_next_output() {
        let directory = |task_path| entry(task_path, FileEntryKind::Directory);
        assert_eq!(check(&["a/b/c"], &[directory("a"), directory("a/b"), file("a/b/c", 0)]), Ok(()));
        for stream in [[directory("a/x"), file("a/b/c", 0)], [file("a/b/c", 0), directory("a/x")]] {
            assert_eq!(check(&["a/b/c"], &stream), Err(OutputCheckError::Undeclared(b"a/x".to_vec())));
        }
        assert!(check(&["**"], &[directory(".git"), directory(".git/hooks")]).is_err());
    }

    #[test]
    fn synced_task_may_send_any_path_outside_git_dir() {
        assert_eq!(check(&["**"], &[]), Ok(()));
        assert_eq!(check(&["**"], &[file(".hidden/deep/a", 0), file("!b", 0)]), Ok(()));
        assert!(matches!(
            check(&["**"], &[file("sub/.git/hooks/pre-commit", 0)]),
            Err(OutputCheckError::Undeclared(_))
        ));
    }
}
