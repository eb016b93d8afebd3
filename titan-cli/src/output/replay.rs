//! Copies the output that a background process has saved to the streams of `titan attach`.
//!
//! A viewer that is stopped leaves a cursor, from which the next one continues. After a viewer that has reached the end, the
//! next one starts from the beginning. So do viewers on a terminal and concurrent viewers, which leave no cursor.

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use titan_config::paths::named;
use titan_lifecycle::output_files::{PRINTED, SAID};
use titan_store::cursors::CursorFile;

use super::kernel_stream;
use super::streams::{REPETITION_WARNING, Stream};

const CURSOR_FILE: &str = "attach";
const READ_BYTES: usize = 64 << 10;

/// Arrays of two have stdout, then stderr.
pub(crate) struct Replay {
    /// The saved files with their destinations. A quiet viewer has only the first.
    streams: Vec<(PathBuf, Stream)>,
    start: [u64; 2],
    offsets: [u64; 2],
    cursor: Option<CursorFile>,
    /// The device and inode of stdout.
    destination: [u64; 2],
}

impl Replay {
    /// Also returns messages for the user.
    pub(crate) fn open(batch: &Path, is_quiet: bool) -> io::Result<(Self, Vec<String>)> {
        let mut streams = vec![(batch.join(PRINTED), Stream::new(io::stdout().as_fd())?)];
        if !is_quiet {
            streams.push((batch.join(SAID), Stream::new(io::stderr().as_fd())?));
        }
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?).metadata()?;
        let destination = [stdout.dev(), stdout.ino()];
        let mut replay = Self { streams, start: [0; 2], offsets: [0; 2], cursor: None, destination };
        let mut messages = Vec::new();
        let is_discarded = fs::metadata("/dev/null").is_ok_and(|null| [null.dev(), null.ino()] == destination);
        if io::stdout().is_terminal() || is_discarded {
            return Ok((replay, messages));
        }
        // Saved output can be read from a full or read-only disk too.
        let cursor = CursorFile::open(batch, CURSOR_FILE).ok().filter(CursorFile::try_lock);
        let Some(((slots, was_killed), cursor)) = cursor.and_then(|mut cursor| Some((cursor.load().ok()?, cursor)))
        else {
            return Ok((replay, messages));
        };
        let [printed, said, device, inode, ..] = slots.first().copied().flatten().unwrap_or_default();
        let is_overwritten = stdout.is_file() && stdout.len() == 0 && [device, inode] == destination;
        if let Some(written) = kernel_stream::written_bytes(batch, &stdout) {
            replay.offsets = [written, said];
        } else if !is_overwritten {
            replay.start = [printed, said];
            replay.offsets = [printed, said];
            messages.extend((printed > 0).then(|| {
                format!(
                    "titan: continuing after the {printed} bytes that an interrupted 'titan attach' printed; to print \
                     everything, attach again afterwards"
                )
            }));
            messages.extend(was_killed.then(|| REPETITION_WARNING.to_owned()));
        }
        replay.cursor = Some(cursor);
        Ok((replay, messages))
    }

    /// Returns how much of each file is no longer waited for.
    pub(crate) fn consumed_bytes(&self) -> [u64; 2] {
        std::array::from_fn(|index| if index < self.streams.len() { self.offsets[index] } else { u64::MAX })
    }

    pub(crate) fn has_more(&self) -> bool {
        let mut files = self.streams.iter().zip(self.offsets);
        files.any(|((path, _), offset)| fs::metadata(path).is_ok_and(|data| data.len() > offset))
    }

    /// Copies everything that was saved, for as long as `continues`, which is called often, returns true.
    pub(crate) fn copy(&mut self, continues: &mut dyn FnMut(&Self) -> bool) -> io::Result<()> {
        let mut buffer = vec![0; READ_BYTES];
        for index in 0..self.streams.len() {
            let path = self.streams[index].0.clone();
            let file = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(|error| named(&path, &error))?,
            };
            while continues(self) {
                match file.read_at(&mut buffer, self.offsets[index]).map_err(|error| named(&path, &error))? {
                    0 => break,
                    length => self.write(index, &buffer[..length])?,
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, index: usize, bytes: &[u8]) -> io::Result<()> {
        self.cursor.as_mut().map_or(Ok(()), |cursor| cursor.set_writing(true))?;
        let (_, stream) = &self.streams[index];
        match stream.write(bytes) {
            Ok(written) => self.offsets[index] += written as u64,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => stream.wait(),
            Err(error) => {
                if error.kind() == io::ErrorKind::BrokenPipe {
                    // A reader such as `head` has dropped some of what it was given.
                    self.offsets = self.start;
                }
                return Err(error);
            }
        }
        self.save()
    }

    fn save(&self) -> io::Result<()> {
        let [printed, said] = self.offsets;
        let [device, inode] = self.destination;
        self.cursor.as_ref().map_or(Ok(()), |cursor| cursor.store(1, Some([printed, said, device, inode, 0, 0])))
    }

    /// Makes the next viewer start from the beginning.
    pub(crate) fn rewind(&mut self) {
        self.offsets = [0; 2];
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        // After a failure, the next viewer warns.
        if let (Ok(()), Some(cursor)) = (self.save(), &mut self.cursor) {
            let _ = cursor.set_writing(false);
        }
    }
}
