//! Verifies that a host sends only the outputs that its task declared. Hosts are untrusted, so only declared paths
//! inside the task directory are accepted.
//!
//! The outputs arrive as a stream of records. Each file is sent as a [`FileEntry`], followed by its contents. The
//! stream also carries the task's stdout and stderr, and a pod's kept files. Those are not checked, because they are
//! not written to the project.

use titan_config::units::human_size;
use titan_proto::capture::{CaptureChannel, ContentFile, InvalidRecord, RecordSplitter};
use titan_proto::files::{
    ContentSource, FileEntry, FileEntryDecoder, FileEntryKind, InvalidFileEntry, OutputPattern, is_in_git_dir,
    parent_dirs,
};
use titan_spec::paths::{DeclaredOutput, printable_path};

use super::companions::is_log_of_output;

use super::TaskFiles;

/// Maximum number of output files per task, because each one uses memory on the local machine. The same limit applies
/// separately to the inputs that the task changed or deleted.
const MAX_FILES: usize = 2_000_000;

/// Maximum total length of a task's output paths. Without this limit, long paths could use gigabytes.
const MAX_TOTAL_PATH_BYTES: usize = 512 << 20;

/// The reason why an attempt's outputs were rejected.
///
/// Only `LimitExceeded` is the task's fault. A correct agent never causes the other errors.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutputCheckError {
    #[error(
        "the task's outputs exceed a limit: there are more than {MAX_FILES} files, or the combined length of their paths is over {}",
        human_size(MAX_TOTAL_PATH_BYTES as u64)
    )]
    LimitExceeded,
    #[error(transparent)]
    MalformedRecord(#[from] InvalidRecord),
    #[error(transparent)]
    MalformedEntry(#[from] InvalidFileEntry),
    /// A path or symlink target escapes the task directory. Holds the message from [`FileEntry::validation_error`].
    #[error("{0}")]
    OutsideTaskDirectory(String),
    #[error("the host sent an incomplete file")]
    IncompleteFile,
    #[error("the host sent a file that is larger than its declared size")]
    OversizedFile,
    #[error("the host sent {} without its contents", printable_path(.0))]
    FileWithoutContents(Vec<u8>),
    #[error("the host sent {}, which is not among the task's declared outputs", printable_path(.0))]
    UndeclaredPath(Vec<u8>),
    #[error("the host did not send output {}", printable_path(.0))]
    MissingOutput(Vec<u8>),
}

/// Incrementally validates the output stream of one attempt.
#[derive(Debug)]
pub struct OutputCheck {
    outputs: Vec<DeclaredOutput>,
    record_splitter: RecordSplitter,
    entry_decoder: FileEntryDecoder,
    /// Number of content bytes still expected for the current file.
    remaining_content_bytes: u64,
    file_count: usize,
    /// Number of *removal* entries, each of which reports an input that the task changed or deleted.
    removal_count: usize,
    total_path_bytes: usize,
    /// For each element of `outputs`, whether it has been received or need not be sent.
    satisfied_outputs: Vec<bool>,
    /// Whether the stream has reached its last section, which holds cache directories such as `target/`. Those are
    /// passed to dependent tasks, but not written to the project.
    is_in_cache_section: bool,
    /// The path of the previous entry, if that entry was an undeclared directory. A host may send one only to report
    /// the mode of an output's parent, such as `a` for the output `a/b`, so the next entry must lie inside it.
    pending_undeclared_dir: Option<Vec<u8>>,
    has_content_files: bool,
    first_error: Option<OutputCheckError>,
}

impl std::io::Write for OutputCheck {
    fn write(&mut self, data: &[u8]) -> std::io::Result<usize> {
        self.push(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl OutputCheck {
    /// Returns `None` if the task has no output files.
    pub fn new(files: &TaskFiles) -> Option<Self> {
        if files.outputs.is_empty() {
            return None;
        }
        Some(Self {
            outputs: files.outputs.clone(),
            record_splitter: RecordSplitter::default(),
            entry_decoder: FileEntryDecoder::default(),
            remaining_content_bytes: 0,
            file_count: 0,
            removal_count: 0,
            total_path_bytes: 0,
            // A `--sync` task does not send unchanged outputs, so none of its outputs can be missing.
            satisfied_outputs: files.outputs.iter().map(|output| files.is_synced() || output.is_optional).collect(),
            is_in_cache_section: false,
            pending_undeclared_dir: None,
            has_content_files: false,
            first_error: None,
        })
    }

    /// Checks the next bytes of the stream.
    pub fn push(&mut self, data: &[u8]) {
        if self.first_error.is_some() {
            return;
        }
        let mut splitter = std::mem::take(&mut self.record_splitter);
        let result = splitter.push(data, |channel, payload| {
            if self.first_error.is_none() {
                self.first_error = self.check_record(channel, payload).err();
            }
        });
        self.record_splitter = splitter;
        if let Err(error) = result {
            self.first_error.get_or_insert(error.into());
        }
    }

    /// Returns `true` if the stream refers to files in the spool, which only a local agent may do.
    pub fn has_content_files(&self) -> bool {
        self.has_content_files
    }

    /// Finishes the check at the end of the stream. Fails if the stream was invalid, or if a declared output is
    /// missing.
    pub fn finish(self) -> Result<(), OutputCheckError> {
        if let Some(error) = self.first_error {
            return Err(error);
        }
        if self.remaining_content_bytes > 0 {
            return Err(OutputCheckError::IncompleteFile);
        }
        if let Some(undeclared_dir) = self.pending_undeclared_dir {
            return Err(OutputCheckError::UndeclaredPath(undeclared_dir));
        }
        match self.satisfied_outputs.iter().position(|is_satisfied| !is_satisfied) {
            Some(index) => Err(OutputCheckError::MissingOutput(self.outputs[index].pattern.text.clone())),
            None => Ok(()),
        }
    }

    fn check_record(&mut self, channel: CaptureChannel, payload: &[u8]) -> Result<(), OutputCheckError> {
        match channel {
            CaptureChannel::Stdout | CaptureChannel::Stderr | CaptureChannel::Kept => Ok(()),
            CaptureChannel::Content => {
                self.remaining_content_bytes = self
                    .remaining_content_bytes
                    .checked_sub(payload.len() as u64)
                    .ok_or(OutputCheckError::OversizedFile)?;
                Ok(())
            }
            CaptureChannel::ContentFile => {
                self.has_content_files = true;
                let size_bytes = ContentFile::decode(payload)?.size_bytes;
                if std::mem::take(&mut self.remaining_content_bytes) != size_bytes {
                    return Err(OutputCheckError::IncompleteFile);
                }
                Ok(())
            }
            CaptureChannel::Entry => {
                for entry in &self.entry_decoder.push(payload)? {
                    self.check_entry(entry)?;
                    self.count_toward_limits(entry)?;
                }
                Ok(())
            }
        }
    }

    fn count_toward_limits(&mut self, entry: &FileEntry) -> Result<(), OutputCheckError> {
        if entry.kind == FileEntryKind::Directory {
            return Ok(());
        }
        self.total_path_bytes += entry.path.len();
        let count = if entry.removed_path().is_some() { &mut self.removal_count } else { &mut self.file_count };
        *count += 1;
        if *count > MAX_FILES || self.total_path_bytes > MAX_TOTAL_PATH_BYTES {
            return Err(OutputCheckError::LimitExceeded);
        }
        Ok(())
    }

    fn check_entry(&mut self, entry: &FileEntry) -> Result<(), OutputCheckError> {
        if self.remaining_content_bytes > 0 {
            return Err(OutputCheckError::IncompleteFile);
        }
        if let Some(undeclared_dir) = self.pending_undeclared_dir.take()
            && (entry.is_annotation() || !parent_dirs(&entry.path).any(|parent| parent == undeclared_dir))
        {
            return Err(OutputCheckError::UndeclaredPath(undeclared_dir));
        }
        // A removal entry writes nothing locally: it only reports the original state of an input that the task changed
        // or deleted. Accept it if its path is declared, or if it reports the original mode of a directory.
        let is_declared = |task_path| self.outputs.iter().any(|output| output.pattern.covers(task_path));
        if entry
            .removed_path()
            .is_some_and(|task_path| entry.kind == FileEntryKind::Directory || is_declared(task_path))
        {
            return Ok(());
        }
        if let Some(reason) = entry.validation_error() {
            return Err(OutputCheckError::OutsideTaskDirectory(reason));
        }
        self.is_in_cache_section |= entry.annotated_cache().is_some();
        // Reject paths in `.git` that match only the catch-all pattern, because a host could install a git hook that
        // runs on this machine. The cache section is exempt, because it is not written to the project.
        let is_forbidden_git_path = |output: &DeclaredOutput| {
            !self.is_in_cache_section && is_in_git_dir(&entry.path) && output.pattern == OutputPattern::everything()
        };
        let includes_entry =
            |output: &DeclaredOutput| output.pattern.covers(&entry.path) || is_log_of_output(entry, output);
        if !self.outputs.iter().any(|output| includes_entry(output) && !is_forbidden_git_path(output)) {
            if entry.kind != FileEntryKind::Directory {
                return Err(OutputCheckError::UndeclaredPath(entry.path.clone()));
            }
            self.pending_undeclared_dir = Some(entry.path.clone());
        }
        match &entry.kind {
            FileEntryKind::File { size_bytes, content: ContentSource::Inline | ContentSource::InlineUnchanged } => {
                self.remaining_content_bytes = *size_bytes;
            }
            FileEntryKind::File { .. } => return Err(OutputCheckError::FileWithoutContents(entry.path.clone())),
            FileEntryKind::Directory | FileEntryKind::Symlink { .. } => {}
        }
        for (is_satisfied, output) in self.satisfied_outputs.iter_mut().zip(&self.outputs) {
            *is_satisfied |= output.pattern.covers(&entry.path);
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

    fn encode_record(channel: CaptureChannel, payload: &[u8]) -> Vec<u8> {
        [&encode_header(channel, payload.len() as u32)[..], payload].concat()
    }

    fn file_record(task_path: &str, size_bytes: u64) -> Vec<u8> {
        entry_record(task_path, FileEntryKind::File { size_bytes, content: ContentSource::Inline })
    }

    fn entry_record(task_path: &str, kind: FileEntryKind) -> Vec<u8> {
        let entry = FileEntry { path: task_path.into(), mode: 0o644, mtime_ns: 0, kind };
        encode_record(CaptureChannel::Entry, &encode_entry(&entry).unwrap())
    }

    /// Checks `stream` against the declared `outputs`, three bytes at a time. The pattern `**` stands for `--sync`.
    fn check_stream(outputs: &[&str], stream: &[Vec<u8>]) -> Result<(), OutputCheckError> {
        let reads = Vec::from_iter((outputs == ["**"]).then_some(titan_spec::batch::Read::Project));
        let outputs =
            outputs.iter().map(|text| DeclaredOutput::new(text.as_bytes(), text.contains('*')).unwrap()).collect();
        let mut output_check = OutputCheck::new(&TaskFiles { reads, outputs, ..TaskFiles::default() }).unwrap();
        for chunk in stream.concat().chunks(3) {
            output_check.push(chunk);
        }
        output_check.finish()
    }

    #[test]
    fn accepts_declared_outputs() {
        let stream = [
            encode_record(CaptureChannel::Stdout, b"hi"),
            file_record("out/a", 2),
            encode_record(CaptureChannel::Content, b"ab"),
            file_record("x.png", 0),
            encode_record(CaptureChannel::Kept, &file_record("undeclared", 0)),
        ];
        assert_eq!(check_stream(&["out", "*.png"], &stream), Ok(()));
    }

    #[test]
    fn only_transaction_logs_may_accompany_declared_output() {
        let check_with = |record| check_stream(&["a.db"], &[file_record("a.db", 0), record]);
        assert_eq!(check_with(file_record("a.db-wal", 0)), Ok(()));
        for path in ["b.db-wal", "a.db-wal/x", "a.db-wal-wal", "a.db.sh"] {
            assert_eq!(check_with(file_record(path, 0)), Err(OutputCheckError::UndeclaredPath(path.into())));
        }
        assert!(check_with(entry_record("a.db-wal", FileEntryKind::Symlink { target: "x".into() })).is_err());
    }

    #[test]
    fn rejects_invalid_output_streams() {
        let symlink_record =
            |task_path: &str, target: &str| entry_record(task_path, FileEntryKind::Symlink { target: target.into() });
        let local_file =
            FileEntryKind::File { size_bytes: 1, content: ContentSource::LocalFile(b"/etc/passwd".to_vec()) };
        for (stream, expected) in [
            (vec![file_record("../a", 0)], "path '../a' is not inside the task directory"),
            (vec![file_record("/a", 0)], "path '/a' is not inside the task directory"),
            (vec![file_record("other", 0)], "the host sent other, which is not among the task's declared outputs"),
            (
                vec![symlink_record("out/l", "../../x")],
                "symlink 'out/l' points to '../../x', outside the task directory",
            ),
            (vec![entry_record("out/a", local_file)], "the host sent out/a without its contents"),
            (
                vec![file_record("out/a", 2), encode_record(CaptureChannel::Content, b"abc")],
                "the host sent a file that is larger than its declared size",
            ),
            (
                vec![file_record("out/a", 2), encode_record(CaptureChannel::Content, b"a")],
                "the host sent an incomplete file",
            ),
            (vec![encode_record(CaptureChannel::Entry, &[255; 9])], "the list of the task's outputs is malformed"),
            (vec![], "the host did not send output out"),
        ] {
            assert_eq!(check_stream(&["out"], &stream).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn undeclared_directory_must_be_parent_of_next_output() {
        let directory_record = |task_path| entry_record(task_path, FileEntryKind::Directory);
        assert_eq!(
            check_stream(&["a/b/c"], &[directory_record("a"), directory_record("a/b"), file_record("a/b/c", 0)]),
            Ok(())
        );
        for stream in
            [[directory_record("a/x"), file_record("a/b/c", 0)], [file_record("a/b/c", 0), directory_record("a/x")]]
        {
            assert_eq!(check_stream(&["a/b/c"], &stream), Err(OutputCheckError::UndeclaredPath(b"a/x".to_vec())));
        }
        assert!(check_stream(&["**"], &[directory_record(".git"), directory_record(".git/hooks")]).is_err());
    }

    #[test]
    fn synced_task_may_send_any_path_outside_git_dir() {
        assert_eq!(check_stream(&["**"], &[]), Ok(()));
        assert_eq!(check_stream(&["**"], &[file_record(".hidden/deep/a", 0), file_record("!b", 0)]), Ok(()));
        assert!(matches!(
            check_stream(&["**"], &[file_record("sub/.git/hooks/pre-commit", 0)]),
            Err(OutputCheckError::UndeclaredPath(_))
        ));
    }
}
