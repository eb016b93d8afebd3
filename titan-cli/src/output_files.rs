//! The files that hold the output of a batch that runs without a terminal, and a reader that follows them.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use crate::exit::{self, Failure};
use crate::tell;

/// File in a batch's directory that holds the stdout of the background process.
pub(crate) const PRINTED: &str = "printed";
/// File in a batch's directory that holds the stderr of the background process.
pub(crate) const SAID: &str = "said";
/// Marker file that exists if part of the output went to a terminal instead of [`PRINTED`].
pub(crate) const ELSEWHERE: &str = "printed-elsewhere";

const READ_BYTES: usize = 64 << 10;

/// Follows a file that a background process appends to.
pub(crate) struct FileTail {
    path: PathBuf,
    file: Option<File>,
    bytes: u64,
}

impl FileTail {
    /// Starts at the offset `bytes`. The file need not exist yet.
    pub(crate) fn from(path: &Path, bytes: u64) -> Self {
        Self { path: path.to_owned(), file: None, bytes }
    }

    /// Copies everything that was appended since the last call.
    pub(crate) fn pass_on(&mut self, to: &mut dyn Write) -> Result<(), Failure> {
        if self.file.is_none() {
            self.file =
                File::open(&self.path).and_then(|mut file| file.seek(SeekFrom::Start(self.bytes)).map(|_| file)).ok();
        }
        let Some(file) = &mut self.file else { return Ok(()) };
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = file.read(&mut buffer).map_err(|error| {
                Failure::plain(exit::CANNOT_WRITE, format!("cannot read {}: {error}", self.path.display()))
            })?;
            if length == 0 {
                return to.flush().map_err(|error| tell::failure(&error));
            }
            self.bytes += length as u64;
            to.write_all(&buffer[..length]).map_err(|error| tell::failure(&error))?;
        }
    }
}
