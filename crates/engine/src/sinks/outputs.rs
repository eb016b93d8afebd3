//! The output files of kernels. They are written under temporary names beside their destinations until they are committed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{Access, OFlags};
use rustix::io::Errno;
use titan_collections::SortedMap;
use titan_config::paths::{at, folder_of, named, temporary_beside};
use titan_manager::journal::{NoteKind, Remark};
use titan_platform::sync::lock;
use titan_project::commit::{ChangeSet, Declared, NewFile, follow_symlink};
use titan_project::files::contents::content_at;
use titan_proto::files::escape_glob;
use titan_spec::batch::job::Target;
use titan_spec::paths::bytes_of;
use titan_store::steady::Steady;
use titan_store::temporaries::Temporaries;

use super::video::Encoder;
use crate::image_format::Format;

/// Bytes gathered before a write.
const BUFFER_BYTES: usize = 256 << 10;
/// Time between two looks whether a pipe is read.
const READER_SPAN: Duration = Duration::from_millis(20);

/// The outputs of a batch. Clones share the same outputs.
#[derive(Clone)]
pub struct Outputs {
    targets: SortedMap<String, Target>,
    /// Folder that their paths are relative to.
    folder: PathBuf,
    batch: String,
    temporaries: Temporaries,
    written: Arc<Mutex<Vec<Written>>>,
    /// Place of what isn't to be a file, until it is taken.
    stdout: Arc<Mutex<Option<Box<dyn Write + Send>>>>,
}

struct Written {
    temporary: PathBuf,
    target: PathBuf,
    /// The target as a person named it.
    named_as: PathBuf,
    /// The program that writes the file.
    encoder: Option<Encoder>,
}

impl Outputs {
    /// Takes the targets by the name of their option.
    pub(crate) fn new(
        targets: SortedMap<String, Target>,
        folder: PathBuf,
        batch: String,
        temporaries: Temporaries,
        stdout: Option<Box<dyn Write + Send>>,
    ) -> Self {
        Self { targets, folder, batch, temporaries, written: Arc::default(), stdout: Arc::new(Mutex::new(stdout)) }
    }

    /// Completes the files for a commit. See [`titan_manager::journal::PlacedFile`] for `anchor`.
    pub(crate) fn finish(&self, anchor: u32) -> io::Result<ChangeSet> {
        let mut changes = ChangeSet::default();
        for Written { temporary, target, named_as, encoder } in std::mem::take(&mut *lock(&self.written)) {
            let convert = |()| Format::of(&named_as).map_or(Ok(()), |format| format.convert(&temporary));
            let content =
                encoder.map_or(Ok(()), Encoder::finish).and_then(convert).and_then(|()| content_at(&temporary));
            let content = content.map_err(|error| named(&named_as, &error))?;
            let declared = Declared::ByName;
            changes.files.push(NewFile { temporary, path: named_as, destination: target, anchor, content, declared });
        }
        for target in self.targets.values() {
            if let Target::Folder(directory) = target {
                let pattern = escape_glob(bytes_of(directory.components().as_path()));
                changes.notes.push((pattern, NoteKind::Remark(Remark::Collection)));
            }
        }
        Ok(changes)
    }

    /// Deletes what was written, without giving it a place.
    pub(crate) fn abandon(&self) {
        for file in std::mem::take(&mut *lock(&self.written)) {
            if let Some(encoder) = file.encoder {
                encoder.abandon();
            }
            let _ = fs::remove_file(&file.temporary);
            self.temporaries.forget(&file.temporary);
        }
    }

    /// Makes a film's file, and starts its encoder.
    fn create_film(&self, named_as: &Path) -> io::Result<Box<dyn Write + Send>> {
        drop(self.create_file(named_as)?);
        let mut written = lock(&self.written);
        let file = written.last_mut().expect("it was made just now");
        let (encoder, frames) = Encoder::start(named_as, &file.temporary).map_err(|error| named(named_as, &error))?;
        file.encoder = Some(encoder);
        Ok(Box::new(BufWriter::with_capacity(BUFFER_BYTES, frames)))
    }

    fn create_file(&self, named_as: &Path) -> io::Result<Box<dyn Write + Send>> {
        let target = follow_symlink(&at(&self.folder, named_as));
        // Two processes may download the same batch concurrently.
        let number = lock(&self.written).len();
        let process = std::process::id();
        let temporary = temporary_beside(&target, &self.batch, &format!("-{number}-{process}"));
        let make = || OpenOptions::new().write(true).create_new(true).open(&temporary);
        let file = self.temporaries.make(&temporary, make).map_err(|error| named(named_as, &error))?;
        if let Ok(before) = fs::metadata(&target) {
            file.set_permissions(before.permissions()).map_err(|error| named(named_as, &error))?;
        }
        let folder = folder_of(&target).to_owned();
        lock(&self.written).push(Written { temporary, target, named_as: named_as.to_owned(), encoder: None });
        Ok(Box::new(BufWriter::with_capacity(BUFFER_BYTES, Steady::new(file, folder, 0))))
    }
}

impl kernels::Outputs for Outputs {
    fn create(&mut self, output: &str, file: Option<&str>) -> io::Result<Box<dyn Write + Send>> {
        let target =
            self.targets.get(output).ok_or_else(|| io::Error::other(format!("output option --{output} is not set")))?;
        match (target, file) {
            (Target::Stdout, None) => {
                let stdout = lock(&self.stdout).take();
                let stdout = stdout
                    .ok_or_else(|| io::Error::other(format!("the output for --{output} has already been written")))?;
                Ok(Box::new(BufWriter::with_capacity(BUFFER_BYTES, stdout)))
            }
            (Target::File(path), None) if is_special(&at(&self.folder, path)) => {
                Ok(Special::at(&at(&self.folder, path)))
            }
            (Target::File(path), None) => self.create_file(path),
            (Target::Film(path), None) => self.create_film(path),
            (Target::Folder(folder), Some(name)) => {
                if folder.is_relative() {
                    titan_config::paths::check_project(&self.folder)?;
                }
                fs::create_dir_all(at(&self.folder, folder)).map_err(|error| named(folder, &error))?;
                self.create_file(&folder.join(name))
            }
            _ => Err(io::Error::other(format!("--{output} does not support this type of output"))),
        }
    }
}

/// Writes a small file beside a batch's outputs, whole or not at all. If the path is a link, the file that it leads to is replaced. The reader of
/// a pipe is waited for as long as `patience` lasts, and again after each part that it takes.
pub fn write_whole(path: &Path, batch: &str, bytes: &[u8], patience: Duration) -> io::Result<()> {
    if is_special(path) {
        return write_patiently(path, bytes, patience).map_err(|error| named(path, &error));
    }
    let place = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let temporary = temporary_beside(&place, batch, &format!("-0-{}", std::process::id()));
    let written = fs::write(&temporary, bytes).and_then(|()| fs::rename(&temporary, &place));
    written.map_err(|error| {
        let _ = fs::remove_file(&temporary);
        named(path, &error)
    })
}

/// Writes into a device or a pipe, which may have no reader, or one that reads nothing.
fn write_patiently(path: &Path, bytes: &[u8], patience: Duration) -> io::Result<()> {
    let is_pipe = fs::metadata(path)?.file_type().is_fifo();
    let wait = |error: io::Error, since: Instant| {
        // Nobody has opened the pipe for reading, or it is full.
        let is_unread = is_pipe && error.raw_os_error() == Some(Errno::NXIO.raw_os_error());
        match error.kind() {
            io::ErrorKind::Interrupted => return Ok(()),
            io::ErrorKind::WouldBlock => {}
            _ if is_unread => {}
            _ => return Err(error),
        }
        if since.elapsed() >= patience {
            return Err(io::Error::other("timed out waiting for a process to read from the pipe"));
        }
        thread::sleep(READER_SPAN);
        Ok(())
    };
    let mut options = OpenOptions::new();
    options.write(true).custom_flags((OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed());
    let mut since = Instant::now();
    let mut file = loop {
        match options.open(path) {
            Ok(file) => break file,
            Err(error) => wait(error, since)?,
        }
    };
    let mut rest = bytes;
    while !rest.is_empty() {
        match file.write(rest) {
            Ok(length) => (since, rest) = (Instant::now(), &rest[length..]),
            Err(error) => wait(error, since)?,
        }
    }
    Ok(())
}

/// True for something at which a reader has to wait: a pipe or a socket.
pub fn is_stream(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|data| data.file_type().is_fifo() || data.file_type().is_socket())
}

/// True for a device or a pipe. These are written as they are, never replaced.
fn is_special(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|data| !data.is_file() && !data.is_dir())
}

/// A device or a pipe. It is opened at the first write, since opening a pipe waits for its reader.
struct Special {
    path: PathBuf,
    file: Option<File>,
}

impl Special {
    fn at(path: &Path) -> Box<dyn Write + Send> {
        Box::new(BufWriter::with_capacity(BUFFER_BYTES, Self { path: path.to_owned(), file: None }))
    }
}

impl Write for Special {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.file.is_none() {
            let opened = OpenOptions::new().write(true).open(&self.path);
            self.file = Some(opened.map_err(|error| named(&self.path, &error))?);
        }
        self.file.as_mut().map_or(Ok(0), |file| file.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Why an output cannot be written to its target.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("the {kind} name is empty")]
    EmptyName { kind: &'static str },
    #[error("'{0}' is not a valid file name")]
    InvalidName(PathBuf),
    #[error("{0} is a directory: specify a file name")]
    IsDirectory(PathBuf),
    #[error("{0} is not a directory")]
    NotDirectory(PathBuf),
    #[error("directory {0} does not exist; create it with: mkdir -p {0}")]
    MissingDirectory(PathBuf),
    #[error("directory {path} is not writable: {source}")]
    NotWritable { path: PathBuf, source: Errno },
}

/// Checks that an output could be written there, before anything is done for it. Its path is relative to `folder`.
pub fn check(target: &Target, folder: &Path) -> Result<(), TargetError> {
    let Some(path) = target.path() else { return Ok(()) };
    let place = folder.join(path);
    match target {
        Target::Folder(_) if path.as_os_str().is_empty() => Err(TargetError::EmptyName { kind: "directory" }),
        _ if path.as_os_str().is_empty() => Err(TargetError::EmptyName { kind: "file" }),
        Target::Folder(_) if place.exists() => check_writable(&place, path),
        Target::File(_) if is_special(&place) => Ok(()),
        Target::File(_) | Target::Film(_) if place.is_dir() => Err(TargetError::IsDirectory(path.into())),
        Target::File(_) | Target::Film(_) if path.file_name().is_none() => Err(TargetError::InvalidName(path.into())),
        _ => check_writable(folder_of(&place), folder_of(path)),
    }
}

/// Returns the same path for all ways to write it, whether something exists there or not.
pub fn place_of(path: &Path) -> PathBuf {
    let folder = fs::canonicalize(folder_of(path)).unwrap_or_else(|_| folder_of(path).to_owned());
    fs::canonicalize(path).unwrap_or_else(|_| folder.join(path.file_name().unwrap_or_default()))
}

/// Checks that files can be made in a folder, which messages call `shown`.
fn check_writable(folder: &Path, shown: &Path) -> Result<(), TargetError> {
    match fs::metadata(folder) {
        Ok(metadata) if metadata.is_dir() => rustix::fs::access(folder, Access::WRITE_OK | Access::EXEC_OK)
            .map_err(|source| TargetError::NotWritable { path: shown.into(), source }),
        Ok(_) => Err(TargetError::NotDirectory(shown.into())),
        Err(_) => Err(TargetError::MissingDirectory(shown.into())),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_pipe_gets_all_if_somebody_reads_it_and_is_given_up_otherwise() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let problem = write_whole(&pipe, "k3f9", b"x", Duration::ZERO).unwrap_err();
        assert!(problem.to_string().ends_with("timed out waiting for a process to read from the pipe"), "{problem}");
        // More than a pipe holds.
        let bytes = vec![7; 1 << 20];
        let reader = {
            let pipe = pipe.clone();
            thread::spawn(move || {
                let mut read = Vec::new();
                File::open(pipe).unwrap().read_to_end(&mut read).map(|_| read)
            })
        };
        write_whole(&pipe, "k3f9", &bytes, Duration::MAX).unwrap();
        assert_eq!(reader.join().unwrap().unwrap(), bytes);
        assert!(is_stream(&pipe) && !is_stream(folder.path()));
    }
}
