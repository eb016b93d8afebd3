//! Checks that a host sends only what its task declared. A host is trusted with nothing: whatever it says, only
//! declared paths below the task's own folder are taken.

use titan_config::units::human_size;
use titan_proto::capture::{Channel, NoRecord, Splitter};
use titan_proto::files::{Content, Entry, EntryKind, EntryReader, NoEntry, OutputPattern, is_in_repository, parents};
use titan_spec::paths::{Output, shown};

use super::TaskFiles;

/// Most files that one task may leave, since each takes some memory here.
const MAX_FILES: usize = 2_000_000;

/// Most bytes of these files' paths: a long path for each file would take gigabytes.
const MAX_PATHS_BYTES: usize = 512 << 20;

/// Why an attempt's files are refused. Only `LimitExceeded` is the task's fault: no correct agent causes the others.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error(
        "the task's outputs exceed a limit: there are more than {MAX_FILES} files, or the combined length of their paths is over {}",
        human_size(MAX_PATHS_BYTES as u64)
    )]
    LimitExceeded,
    #[error(transparent)]
    MalformedStream(#[from] NoRecord),
    #[error(transparent)]
    MalformedEntry(#[from] NoEntry),
    /// See [`Entry::problem`].
    #[error("{0}")]
    OutsidePath(String),
    #[error("the host sent an incomplete file")]
    Incomplete,
    #[error("the host sent a file that is larger than its declared size")]
    Oversized,
    #[error("the host sent {} without its contents", shown(.0))]
    NoContents(Vec<u8>),
    #[error("the host sent {}, which is not among the task's declared outputs", shown(.0))]
    Undeclared(Vec<u8>),
    #[error("the host did not send output {}", shown(.0))]
    Missing(Vec<u8>),
}

/// Checks the stream of one attempt.
#[derive(Debug)]
pub struct OutputCheck {
    outputs: Vec<Output>,
    splitter: Splitter,
    reader: EntryReader,
    /// Bytes of the last file that are still to come.
    left: u64,
    /// Number of files that came, and of removals.
    files: usize,
    removals: usize,
    /// Bytes of their paths.
    paths_bytes: usize,
    /// For each declared output, whether it has come.
    seen: Vec<bool>,
    /// True from the first cache on. Those entries are not written to the project.
    is_in_caches: bool,
    /// An undeclared directory, sent for its mode. The next entry must be below it.
    parent: Option<Vec<u8>>,
    /// The first problem, once there is one.
    problem: Option<Refused>,
}

impl OutputCheck {
    /// Returns `None` if the task has no output files.
    pub fn new(files: &TaskFiles) -> Option<Self> {
        // An output of a synced task is not sent if it is unchanged.
        let outputs = files.outputs.clone();
        let seen = vec![files.is_synced; files.outputs.len()];
        let splitter = Splitter::default();
        let reader = EntryReader::default();
        (!outputs.is_empty()).then_some(Self {
            outputs,
            splitter,
            reader,
            left: 0,
            files: 0,
            removals: 0,
            paths_bytes: 0,
            seen,
            is_in_caches: false,
            parent: None,
            problem: None,
        })
    }

    /// Checks the next bytes of the stream.
    pub fn push(&mut self, data: &[u8]) {
        if self.problem.is_some() {
            return;
        }
        let mut splitter = std::mem::take(&mut self.splitter);
        let split = splitter.push(data, |channel, bytes| {
            if self.problem.is_none() {
                self.problem = self.take(channel, bytes).err();
            }
        });
        self.splitter = splitter;
        if let Err(error) = split {
            self.problem.get_or_insert(error.into());
        }
    }

    /// Ends the check. All that was declared must have come, and nothing else.
    pub fn finish(self) -> Result<(), Refused> {
        if let Some(problem) = self.problem {
            return Err(problem);
        }
        if self.left > 0 {
            return Err(Refused::Incomplete);
        }
        if let Some(parent) = self.parent {
            return Err(Refused::Undeclared(parent));
        }
        match self.seen.iter().position(|seen| !seen) {
            Some(missing) => Err(Refused::Missing(self.outputs[missing].pattern.text.clone())),
            None => Ok(()),
        }
    }

    fn take(&mut self, channel: Channel, bytes: &[u8]) -> Result<(), Refused> {
        match channel {
            Channel::Stdout | Channel::Stderr => Ok(()),
            Channel::Content => {
                self.left = self.left.checked_sub(bytes.len() as u64).ok_or(Refused::Oversized)?;
                Ok(())
            }
            Channel::Entry => self.reader.push(bytes)?.iter().try_for_each(|entry| {
                self.admit(entry)?;
                self.note(entry)
            }),
        }
    }

    fn note(&mut self, entry: &Entry) -> Result<(), Refused> {
        if entry.kind == EntryKind::Folder {
            return Ok(());
        }
        self.paths_bytes += entry.place.len();
        let count = if entry.removed_place().is_some() { &mut self.removals } else { &mut self.files };
        *count += 1;
        if *count > MAX_FILES || self.paths_bytes > MAX_PATHS_BYTES {
            return Err(Refused::LimitExceeded);
        }
        Ok(())
    }

    /// Checks an entry.
    fn admit(&mut self, entry: &Entry) -> Result<(), Refused> {
        if self.left > 0 {
            return Err(Refused::Incomplete);
        }
        if let Some(parent) = self.parent.take()
            && (entry.is_annotation() || !parents(&entry.place).any(|above| above == parent))
        {
            return Err(Refused::Undeclared(parent));
        }
        // Nothing is written for a removal. That of an undeclared directory has the mode that the task was given.
        let is_declared = |place| self.outputs.iter().any(|output| output.pattern.covers(place));
        if entry.removed_place().is_some_and(|place| entry.kind == EntryKind::Folder || is_declared(place)) {
            return Ok(());
        }
        if let Some(problem) = entry.problem() {
            return Err(Refused::OutsidePath(problem));
        }
        self.is_in_caches |= entry.marked_cache().is_some();
        let is_refused = |output: &Output| {
            !self.is_in_caches && is_in_repository(&entry.place) && output.pattern == OutputPattern::everything()
        };
        if !self.outputs.iter().any(|output| output.pattern.covers(&entry.place) && !is_refused(output)) {
            if entry.kind != EntryKind::Folder {
                return Err(Refused::Undeclared(entry.place.clone()));
            }
            self.parent = Some(entry.place.clone());
        }
        match &entry.kind {
            EntryKind::File { bytes, content: Content::Follows | Content::FollowsUnchanged } => self.left = *bytes,
            EntryKind::File { .. } => return Err(Refused::NoContents(entry.place.clone())),
            EntryKind::Folder | EntryKind::Link { .. } => {}
        }
        for (seen, output) in self.seen.iter_mut().zip(&self.outputs) {
            *seen |= output.pattern.covers(&entry.place);
        }
        Ok(())
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use titan_proto::capture::header;
    use titan_proto::files::encode_entry;

    use super::*;

    fn record(channel: Channel, bytes: &[u8]) -> Vec<u8> {
        [&header(channel, bytes.len() as u32)[..], bytes].concat()
    }

    fn file(place: &str, bytes: u64) -> Vec<u8> {
        entry(place, EntryKind::File { bytes, content: Content::Follows })
    }

    fn entry(place: &str, kind: EntryKind) -> Vec<u8> {
        let entry = Entry { place: place.into(), mode: 0o644, mtime_ns: 0, kind };
        record(Channel::Entry, &encode_entry(&entry).unwrap())
    }

    fn check(outputs: &[&str], stream: &[Vec<u8>]) -> Result<(), Refused> {
        let is_synced = outputs == ["**"];
        let outputs = outputs.iter().map(|text| Output::new(text.as_bytes(), text.contains('*')).unwrap()).collect();
        let mut check = OutputCheck::new(&TaskFiles { outputs, is_synced, ..TaskFiles::default() }).unwrap();
        stream.concat().chunks(3).for_each(|piece| check.push(piece));
        check.finish()
    }

    #[test]
    fn declared_outputs_are_taken() {
        let stream =
            [record(Channel::Stdout, b"hi"), file("out/a", 2), record(Channel::Content, b"ab"), file("x.png", 0)];
        assert_eq!(check(&["out", "*.png"], &stream), Ok(()));
    }

    #[test]
    fn what_a_host_may_not_send_is_refused() {
        let link = |place: &str, target: &str| entry(place, EntryKind::Link { target: target.into() });
        let here = EntryKind::File { bytes: 1, content: Content::Here(b"/etc/passwd".to_vec()) };
        for (stream, expected) in [
            (vec![file("../a", 0)], "path '../a' is not inside the task directory"),
            (vec![file("/a", 0)], "path '/a' is not inside the task directory"),
            (vec![file("other", 0)], "the host sent other, which is not among the task's declared outputs"),
            (vec![link("out/l", "../../x")], "symlink 'out/l' points to '../../x', outside the task directory"),
            (vec![entry("out/a", here)], "the host sent out/a without its contents"),
            (
                vec![file("out/a", 2), record(Channel::Content, b"abc")],
                "the host sent a file that is larger than its declared size",
            ),
            (vec![file("out/a", 2), record(Channel::Content, b"a")], "the host sent an incomplete file"),
            (vec![record(Channel::Entry, &[255; 9])], "the list of the task's outputs is malformed"),
            (vec![], "the host did not send output out"),
        ] {
            assert_eq!(check(&["out"], &stream).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn an_undeclared_directory_is_accepted_only_above_the_next_output() {
        let directory = |place| entry(place, EntryKind::Folder);
        assert_eq!(check(&["a/b/c"], &[directory("a"), directory("a/b"), file("a/b/c", 0)]), Ok(()));
        for stream in [[directory("a/x"), file("a/b/c", 0)], [file("a/b/c", 0), directory("a/x")]] {
            assert_eq!(check(&["a/b/c"], &stream), Err(Refused::Undeclared(b"a/x".to_vec())));
        }
        assert!(check(&["**"], &[directory(".git"), directory(".git/hooks")]).is_err());
    }

    #[test]
    fn a_synced_task_may_send_nothing_or_anything_outside_the_repository() {
        assert_eq!(check(&["**"], &[]), Ok(()));
        assert_eq!(check(&["**"], &[file(".hidden/deep/a", 0), file("!b", 0)]), Ok(()));
        assert!(matches!(check(&["**"], &[file("sub/.git/hooks/pre-commit", 0)]), Err(Refused::Undeclared(_))));
    }
}
