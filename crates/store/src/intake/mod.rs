//! Keeps what a pipe gives on the disk as it comes. It is read at once, whether tasks can begin or not. However the
//! batch was interrupted, it can be resumed, and the input is then read as any other list.
//!
//! A pipe's end isn't always the end of its list: Ctrl-C also ends the program that writes into it. So the file gets
//! another name once all of the list is known to be there.
//!
//! A pipe that is split into chunks is saved in the same way, but as a sparse file: `retention` frees what has been
//! processed.

mod retention;

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use titan_agent::faults::checkpoint;
use titan_config::paths::named;
use titan_config::text::{counted, cut, printable};
use titan_config::values::records::Skip;
use titan_config::values::split::Chunk;
use titan_platform::sync::lock;

use crate::ending;
use retention::Retention;
pub use retention::has_discarded;

/// File in a batch's directory with what was read of a pipe so far.
const PART: &str = "input.part";
/// Name of the same file when nothing is missing.
const WHOLE: &str = "input";
/// File in a batch's directory from which tasks get their stdin. For a split pipe it has the data, and the two files
/// above are empty markers: agents open it by its path, so it cannot be renamed.
pub const STDIN: &str = "stdin";
/// Most bytes that are read ahead of those that tasks were made of: a million paths. Beyond that the writer has to wait.
const MAX_AHEAD_BYTES: u64 = 64 << 20;
/// Bytes read at once.
const READ_BYTES: usize = 256 << 10;
/// Time after a pipe's end in which a signal may still tell that the end came of it.
const DOUBT_SPAN: Duration = Duration::from_millis(250);
/// Characters of a line that are shown.
const MAX_SHOWN_CHARS: usize = 80;

/// A pipe, and what it has given. Clones share both.
#[derive(Debug, Clone)]
pub struct Intake(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Name of the pipe, for people.
    name: String,
    framing: Framing,
    inner: Mutex<Inner>,
    changed: Condvar,
    /// Whether the user has been told where to continue the pipe. It is locked while the file is appended to.
    is_sealed: Mutex<bool>,
    retention: Mutex<Retention>,
}

/// What a pipe consists of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// Values that end with this byte.
    Lines { end: u8 },
    /// Data to split. If it ends with `final_byte`, its last record is certainly complete.
    Chunks { final_byte: Option<u8> },
}

impl Framing {
    fn is_complete_after(self, last: u8) -> bool {
        self == Self::Lines { end: last } || self == Self::Chunks { final_byte: Some(last) }
    }

    /// Opens the file with the data. `marker` is [`PART`] or [`WHOLE`].
    fn open(self, directory: &Path, marker: &str) -> io::Result<File> {
        let file = open(&directory.join(marker))?;
        if matches!(self, Self::Chunks { .. }) { open(&directory.join(STDIN)) } else { Ok(file) }
    }
}

#[derive(Debug, Default)]
struct Inner {
    /// The pipe, until a thread reads it.
    source: Option<File>,
    /// Bytes that were read of the pipe before that.
    early: Vec<u8>,
    /// True if the input will never be kept.
    is_dry_run: bool,
    /// File that keeps the input from then on.
    kept: Option<Copied>,
    /// Number of bytes that the pipe has given.
    given: u64,
    /// Number of these bytes that tasks were made of.
    used: u64,
    end: Option<End>,
}

#[derive(Debug, Clone)]
struct Copied {
    directory: PathBuf,
    file: Arc<File>,
}

/// Reason why nothing more comes.
#[derive(Debug, Clone)]
enum End {
    Reached,
    /// An earlier titan has read a part, and the rest is gone.
    Gone,
    Failed(Arc<io::Error>),
}

/// Tells people that there may be more lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missing {
    pub problem: String,
    /// Commands to type.
    pub remedy: String,
}

/// Reads what a pipe gives.
pub struct Reader {
    intake: Intake,
    at: u64,
}

impl Intake {
    /// Begins to read a pipe of that name. It is read directly until there is a directory for what it gives.
    pub fn begin(name: &str, framing: Framing, source: File) -> Self {
        Self::new(name, framing, Inner { source: Some(source), ..Inner::default() })
    }

    /// Continues with what an earlier titan has kept in a batch's directory, and then with what `more` gives.
    pub(crate) fn go_on(name: &str, framing: Framing, directory: &Path, more: Option<File>) -> io::Result<Self> {
        let is_whole = directory.join(WHOLE).exists();
        let file = framing.open(directory, if is_whole { WHOLE } else { PART })?;
        if let (Framing::Lines { end: line_end }, false) = (framing, is_whole) {
            // The program that wrote the last line may have been ended in the middle of it.
            file.set_len(last_line(&file, line_end)?.end)?;
        }
        let given = file.metadata()?.len();
        let end = match more {
            None if is_whole => Some(End::Reached),
            None => Some(End::Gone),
            Some(_) => None,
        };
        let kept = Copied { directory: directory.to_owned(), file: Arc::new(file) };
        let intake = Self::new(name, framing, Inner { kept: Some(kept.clone()), given, end, ..Inner::default() });
        more.map_or(Ok(()), |more| intake.start(kept, more))?;
        Ok(intake)
    }

    /// True if an earlier titan has kept input of a pipe that may not have been all.
    pub fn is_part(directory: &Path) -> bool {
        directory.join(PART).exists()
    }

    /// True if an earlier titan has kept input of a pipe.
    pub fn is_kept(directory: &Path) -> bool {
        Self::is_part(directory) || directory.join(WHOLE).exists()
    }

    /// Deletes the kept input of a batch that has no use for it any more.
    pub(crate) fn remove(directory: &Path) {
        [PART, WHOLE].into_iter().for_each(|name| drop(fs::remove_file(directory.join(name))));
    }

    fn new(name: &str, framing: Framing, inner: Inner) -> Self {
        Self(Arc::new(Shared {
            name: name.to_owned(),
            framing,
            inner: Mutex::new(inner),
            changed: Condvar::new(),
            is_sealed: Mutex::new(false),
            retention: Mutex::default(),
        }))
    }

    /// Stops holding the input in memory, because no batch will be created for it.
    pub fn set_dry_run(&self) {
        self.lock().is_dry_run = true;
    }

    /// Keeps a new chunk's data until it is released.
    pub(crate) fn retain(&self, chunk: &Chunk) {
        if !self.lock().is_dry_run {
            lock(&self.0.retention).add(chunk);
        }
    }

    /// Keeps the data of the chunks that a log shows as not completed. `last` is the last chunk in that log.
    pub fn restore_chunks(&self, last: Option<&Chunk>, unfinished: impl Iterator<Item = Chunk>) {
        *lock(&self.0.retention) = Retention::restore(last, unfinished);
    }

    /// Frees the disk space of a chunk whose task has completed or failed.
    pub fn release(&self, chunk: &Chunk, has_failed: bool) {
        let free = lock(&self.0.retention).finish(&chunk.body, has_failed);
        let kept = self.lock().kept.clone();
        if let Some(kept) = kept.filter(|_| !free.is_empty()) {
            // On a file system without holes, the space is freed when the batch finishes.
            let _ = titan_platform::fs::punch_hole(&kept.file, free.start, free.end - free.start);
        }
    }

    pub fn reader(&self) -> Reader {
        Reader { intake: self.clone(), at: 0 }
    }

    /// Keeps all input in a batch's directory from now on.
    pub(crate) fn keep_in(&self, directory: &Path) -> io::Result<()> {
        let mut inner = self.lock();
        let Some(source) = inner.source.take() else { return Ok(()) };
        let file = self.0.framing.open(directory, PART)?;
        (&file).write_all(&std::mem::take(&mut inner.early))?;
        let kept = Copied { directory: directory.to_owned(), file: Arc::new(file) };
        inner.kept = Some(kept.clone());
        match inner.end {
            None => self.start(kept, source),
            Some(_) => {
                // No signal has caused the pipe's end, since it would have ended titan, too.
                drop(inner);
                self.confirm();
                Ok(())
            }
        }
    }

    fn start(&self, kept: Copied, source: File) -> io::Result<()> {
        let intake = self.clone();
        let take = move || intake.take(&kept, source);
        thread::Builder::new().name("intake".to_owned()).spawn(take).map(drop)
    }

    /// Reads all that comes. Runs on a thread of its own.
    fn take(&self, kept: &Copied, mut source: File) {
        let mut buffer = vec![0; READ_BYTES];
        let mut last = None;
        titan_platform::fs::enlarge_pipe(source.as_fd(), READ_BYTES);
        let end = loop {
            checkpoint();
            let mut inner = self.lock();
            while inner.given.saturating_sub(inner.used) >= MAX_AHEAD_BYTES {
                inner = self.wait(inner);
            }
            drop(inner);
            let taken = match source.read(&mut buffer) {
                Ok(0) => break End::Reached,
                Ok(length) => match lock(&self.0.is_sealed) {
                    is_sealed if *is_sealed => return,
                    _unsealed => (&*kept.file).write_all(&buffer[..length]).map(|()| length),
                },
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => Err(error),
            };
            match taken {
                Ok(length) => {
                    last = Some(buffer[length - 1]);
                    self.lock().given += length as u64;
                    self.0.changed.notify_all();
                }
                Err(error) => break End::Failed(Arc::new(error)),
            }
        };
        let is_file = source.metadata().is_ok_and(|data| data.is_file());
        // A last line without its end may be half of one. Nothing is made of it before that is known.
        if is_file || last.is_none_or(|last| self.0.framing.is_complete_after(last)) {
            self.end(end.clone());
        }
        if !is_file {
            thread::sleep(DOUBT_SPAN);
        }
        if is_file || !ending::signal_came() {
            self.end(end);
            self.confirm();
        }
    }

    fn end(&self, end: End) {
        self.lock().end.get_or_insert(end);
        self.0.changed.notify_all();
    }

    /// Marks the input as complete, since no signal has come since the pipe's end.
    pub(crate) fn confirm(&self) {
        let inner = self.lock();
        if let (Some(Copied { directory, .. }), Some(End::Reached)) = (&inner.kept, &inner.end) {
            // If this fails, a person is asked for lines that don't exist.
            let _ = fs::rename(directory.join(PART), directory.join(WHOLE));
        }
    }

    /// After an error, returns true if more input would not help, because the saved input cannot be split.
    pub fn is_unsplittable(&self) -> bool {
        matches!(self.0.framing, Framing::Chunks { .. }) && !matches!(self.lock().end, Some(End::Gone))
    }

    /// Tells what may be missing. `resume` is the command that resumes the batch.
    pub fn missing(&self, resume: &str) -> Option<Missing> {
        let Copied { directory, file } = self.lock().kept.clone()?;
        if !directory.join(PART).exists() {
            return None;
        }
        let Shared { name, framing, is_sealed, retention, .. } = &*self.0;
        *lock(is_sealed) = true;
        let Framing::Lines { end: line_end } = framing else {
            let saved_bytes = file.metadata().ok()?.len();
            let unprocessed = lock(retention).unprocessed();
            return Some(Missing {
                problem: format!(
                    "{name} was not read to the end: Titan read {}; not processed: {unprocessed}",
                    counted(saved_bytes, "byte")
                ),
                remedy: format!(
                    "to continue, pass the unread input: tail -c +{} INPUT | {resume} -a -; if there is none, run: \
                     {resume} -a /dev/null",
                    saved_bytes + 1
                ),
            });
        };
        let LastLine { number, text, .. } = last_line(&file, *line_end).ok()?;
        let text = cut(&printable(&String::from_utf8_lossy(&text)), MAX_SHOWN_CHARS);
        let last = if number > 0 { format!(", ending with '{text}'") } else { String::new() };
        let rest = if *line_end == b'\n' { format!("tail -n +{} LIST | ", number + 1) } else { "… | ".to_owned() };
        Some(Missing {
            problem: format!("{name} was not read to the end: Titan read {}{last}", counted(number, "line")),
            remedy: format!(
                "to run the remaining values: {rest}{resume} -a -; if no values remain, run: {resume} -a /dev/null"
            ),
        })
    }

    /// Waits until the pipe has given this many bytes, or has reached its end.
    fn wait_for<'i>(&self, mut inner: MutexGuard<'i, Inner>, bytes: u64) -> io::Result<MutexGuard<'i, Inner>> {
        while inner.given < bytes {
            match &inner.end {
                None => inner = self.wait(inner),
                Some(End::Reached) => break,
                Some(End::Gone) => {
                    let problem = "the input was not read to the end, and the rest is no longer available";
                    return Err(io::Error::other(problem));
                }
                Some(End::Failed(error)) => return Err(io::Error::other(Arc::clone(error))),
            }
        }
        Ok(inner)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0.inner)
    }

    fn wait<'i>(&self, inner: MutexGuard<'i, Inner>) -> MutexGuard<'i, Inner> {
        self.0.changed.wait(inner).unwrap_or_else(PoisonError::into_inner)
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut inner = self.intake.lock();
        if let Inner { source: Some(source), early, is_dry_run, given, end, .. } = &mut *inner {
            let length = source.read(buffer)?;
            if !*is_dry_run {
                early.extend(&buffer[..length]);
            }
            *given += length as u64;
            if length == 0 {
                *end = Some(End::Reached);
            }
            self.at = *given;
            inner.used = self.at;
            return Ok(length);
        }
        let inner = self.intake.wait_for(inner, self.at + 1)?;
        let there = usize::try_from(inner.given.saturating_sub(self.at)).unwrap_or(usize::MAX).min(buffer.len());
        let file = inner.kept.as_ref().map(|kept| Arc::clone(&kept.file)).expect("what has no source is kept");
        drop(inner);
        let length = file.read_at(&mut buffer[..there], self.at)?;
        self.at += length as u64;
        self.intake.lock().used = self.at;
        self.intake.0.changed.notify_all();
        Ok(length)
    }
}

impl Skip for Reader {
    fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        let mut inner = self.intake.lock();
        if inner.source.is_some() {
            drop(inner);
            return io::copy(&mut self.take(bytes), &mut io::sink());
        }
        let wanted = self.at.saturating_add(bytes);
        inner.used = wanted;
        self.intake.0.changed.notify_all();
        let skipped = self.intake.wait_for(inner, wanted)?.given.min(wanted).saturating_sub(self.at);
        self.at += skipped;
        Ok(skipped)
    }
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600).open(path).map_err(|error| named(path, &error))
}

/// The last line that is complete.
#[derive(Debug, Default, PartialEq, Eq)]
struct LastLine {
    /// Number of complete lines.
    number: u64,
    text: Vec<u8>,
    /// Offset of the line's end in the file.
    end: u64,
}

fn last_line(mut file: &File, line_end: u8) -> io::Result<LastLine> {
    file.seek(SeekFrom::Start(0))?;
    let mut lines = BufReader::with_capacity(READ_BYTES, file);
    let mut last = LastLine::default();
    let mut line = Vec::new();
    while lines.read_until(line_end, &mut line)? > 0 && line.last() == Some(&line_end) {
        last.number += 1;
        last.end += line.len() as u64;
        line.pop();
        std::mem::swap(&mut last.text, &mut line);
        line.clear();
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    const LINES: Framing = Framing::Lines { end: b'\n' };

    fn all_of(intake: &Intake) -> io::Result<String> {
        let mut text = String::new();
        intake.reader().read_to_string(&mut text).map(|_| text)
    }

    fn text(text: &str) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.rewind().unwrap();
        file
    }

    #[test]
    fn what_was_read_before_there_was_a_directory_is_kept_too() {
        let folder = tempfile::tempdir().unwrap();
        let intake = Intake::begin("stdin", LINES, text("head\n1\n2\n"));
        let mut reader = intake.reader();
        let mut head = [0; 5];
        reader.read_exact(&mut head).unwrap();
        intake.keep_in(folder.path()).unwrap();
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        assert_eq!((&head, &rest[..]), (b"head\n", "1\n2\n"));
        intake.confirm();
        assert_eq!(intake.missing("titan resume x"), None);
        assert_eq!(all_of(&Intake::go_on("stdin", LINES, folder.path(), None).unwrap()).unwrap(), "head\n1\n2\n");
    }

    #[test]
    fn what_was_interrupted_is_told_and_goes_on_with_the_other_lines() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, pipe) = UnixStream::pair().unwrap();
        let intake = Intake::begin("stdin", LINES, File::from(OwnedFd::from(pipe)));
        intake.keep_in(folder.path()).unwrap();
        writer.write_all(b"1\n2\nhal").unwrap();
        intake.reader().read_exact(&mut [0; 7]).unwrap();
        let missing = intake.missing("titan resume x").unwrap();
        assert_eq!(missing.problem, "stdin was not read to the end: Titan read 2 lines, ending with '2'");
        assert!(missing.remedy.contains("tail -n +3 LIST | titan resume x -a -;"), "{}", missing.remedy);
        // A killed titan leaves its directory like this.
        let alone = Intake::go_on("stdin", LINES, folder.path(), None).unwrap();
        assert!(all_of(&alone).unwrap_err().to_string().contains("the rest is no longer available"));
        let more = Intake::go_on("stdin", LINES, folder.path(), Some(text("half\n4"))).unwrap();
        assert_eq!(all_of(&more).unwrap(), "1\n2\nhalf\n4");
        more.confirm();
        assert!(!Intake::is_part(folder.path()));
    }
}
