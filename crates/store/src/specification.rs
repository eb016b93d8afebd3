//! The stored specification of a batch: a heading for listings, and the batch itself. It is written once, before any
//! task starts.
//!
//! The file is a magic number, whose last byte is the version of the second part, followed by two parts. Each is
//! preceded by its length (u64, little-endian) and its CRC-32. The batch is JSON; new keys have defaults, so that files
//! from earlier releases still open.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::SystemTime;

use kernels::Kernel;
use kernels::mandelbrot::zoom::Zoom;
use kernels::mandelbrot::{FORMAT_2, Mandelbrot};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::paths::named;
use titan_config::pattern::Pattern;
use titan_proto::codec;
use titan_spec::batch::{Batch, FileMark, Kind, Run};

/// Name of the file in a batch's directory.
pub const FILE: &str = "specification";
/// First bytes of the file. The version follows.
const MAGIC: &[u8] = b"TITANSP";
/// Version of the part that holds the batch.
const VERSION: u8 = 2;
/// Format of the stored batch as a whole, including its task results.
const FORMAT: u8 = 4;
/// Bytes before each part, for its length and its CRC-32.
const FRONT_BYTES: usize = 12;
/// Longest heading, in bytes.
const MAX_HEADING_BYTES: usize = 64 << 10;

/// Short description of a batch, for lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heading {
    /// Name of the batch, for people.
    pub name: String,
    /// Command that was typed, in one line.
    pub shown: String,
    /// Version of the titan that has begun the batch.
    pub version: String,
    /// Time at which the batch was begun, in ms since 1970.
    pub began_ms: u64,
}

/// All that is known of a batch when it begins.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Specification {
    pub heading: Heading,
    /// Random secret that nobody else can guess.
    pub secret: u64,
    pub batch: Batch,
}

/// The second part of the file.
#[derive(Serialize, Deserialize)]
struct Body<B> {
    /// Absent in format 2.
    format: Option<u8>,
    secret: u64,
    batch: B,
}

/// The second part of a file that an earlier titan has written.
#[derive(Debug)]
pub struct Earlier<'s> {
    pub version: u8,
    pub heading: Heading,
    pub body: &'s [u8],
    /// The directory of the batch.
    pub directory: &'s Path,
}

/// Converts what an earlier titan has written.
pub type Convert<'c> = &'c dyn Fn(&Earlier<'_>) -> Result<Specification, Error>;

/// Refuses what an earlier titan has written.
///
/// # Errors
/// Always.
pub fn refuse(earlier: &Earlier<'_>) -> Result<Specification, Error> {
    let problem = format!("the batch was started by an older version of Titan ({})", earlier.heading.version);
    Err(Error::local(problem).with_hint("resume it from the command line: titan resume"))
}

impl Specification {
    /// Writes the specification into a batch's directory. It is on the disk when this returns.
    ///
    /// # Errors
    /// If the file can't be written.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let path = directory.join(FILE);
        // The file gets its name when it is complete: a batch without it was never begun.
        let temporary = directory.join(format!("{FILE}.new"));
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
            file.write_all(&self.encode()?)?;
            titan_platform::fs::sync(&file)?;
            std::fs::rename(&temporary, &path)
        };
        write().map_err(|error| named(&path, &error))
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let heading = codec::encode(&self.heading).map_err(io::Error::other)?;
        let body = serde_json::to_vec(&Body { format: Some(FORMAT), secret: self.secret, batch: &self.batch })?;
        let mut bytes = [MAGIC, &[VERSION]].concat();
        for part in [heading, body] {
            bytes.extend((part.len() as u64).to_le_bytes());
            bytes.extend(crc32fast::hash(&part).to_le_bytes());
            bytes.extend(part);
        }
        Ok(bytes)
    }

    /// Reads the specification of a batch.
    ///
    /// # Errors
    /// If the file can't be read, isn't what was written, or can't be converted.
    pub(super) fn read(directory: &Path, convert: Convert<'_>) -> Result<Self, Error> {
        let path = directory.join(FILE);
        let bytes = std::fs::read(&path).map_err(|error| named(&path, &error))?;
        let damaged = || {
            Error::local(format!(
                "{}: the file is corrupt or was written by an incompatible version of Titan",
                path.display()
            ))
        };
        let (version, heading, body) = parts(&bytes).ok_or_else(damaged)?;
        if version < VERSION {
            let mut converted = convert(&Earlier { version, heading, body, directory })?;
            migrate_from_format_2(&mut converted.batch);
            return Ok(converted);
        }
        Self::decode(heading, body).ok_or_else(damaged)
    }

    fn decode(heading: Heading, body: &[u8]) -> Option<Self> {
        let Body { format, secret, mut batch } = serde_json::from_slice(body).ok()?;
        match format {
            None => migrate_from_format_2(&mut batch),
            // Format 4 only adds kinds of log entries.
            Some(3 | FORMAT) => {}
            Some(_) => return None,
        }
        Some(Self { heading, secret, batch })
    }

    /// Reads the specification from the bytes of its file.
    pub fn of_bytes(bytes: &[u8]) -> Option<Self> {
        let (_, heading, body) = parts(bytes)?;
        Self::decode(heading, body)
    }
}

/// Returns the format in which a batch was started, given the bytes of its specification.
pub fn format_of(bytes: &[u8]) -> Option<u8> {
    Some(serde_json::from_slice::<Body<IgnoredAny>>(parts(bytes)?.2).ok()?.format.unwrap_or(2))
}

/// Format 3 changes the arithmetic, defaults and colors of renders, and the frame encoding of videos. Earlier batches keep theirs.
fn migrate_from_format_2(batch: &mut Batch) {
    let is_render = |kernel: &str| [Mandelbrot.name(), Zoom.name()].contains(&kernel);
    for job in &mut batch.jobs {
        match &mut job.run {
            Run::Kernel(run) if is_render(&run.kernel) => {
                run.options.insert(FORMAT_2.to_owned(), String::new());
            }
            Run::Kernels { kernel, options } if is_render(kernel) => {
                options.push((FORMAT_2.to_owned(), Pattern::default()));
            }
            _ => {}
        }
    }
}

/// Returns the file that a batch was made of, if it was made of one. `convert` does that for a batch of an earlier titan.
pub(super) fn file_of(directory: &Path, convert: impl Fn(&[u8]) -> Option<FileMark>) -> Option<FileMark> {
    #[derive(Deserialize)]
    struct Made {
        kind: Kind,
    }
    let bytes = std::fs::read(directory.join(FILE)).ok()?;
    let (version, _, body) = parts(&bytes)?;
    if version < VERSION {
        return convert(body);
    }
    match serde_json::from_slice::<Body<Made>>(body).ok()?.batch.kind {
        Kind::File(mark) => Some(mark),
        Kind::Kernel | Kind::Command => None,
    }
}

/// Returns the version of the file, its heading, and the bytes of its second part.
fn parts(bytes: &[u8]) -> Option<(u8, Heading, &[u8])> {
    let (version, rest) = bytes.strip_prefix(MAGIC)?.split_first()?;
    let (heading, rest) = part(rest)?;
    let (body, rest) = part(rest)?;
    let is_known = (1..=VERSION).contains(version) && rest.is_empty();
    is_known.then(|| Some((*version, codec::decode_long(heading).ok()?, body)))?
}

/// Takes a part off the bytes. Returns it, and the bytes that follow it.
fn part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (front, rest) = bytes.split_at_checked(FRONT_BYTES)?;
    let (length, crc) = front.split_first_chunk::<8>()?;
    let (part, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    (crc32fast::hash(part).to_le_bytes() == *crc).then_some((part, rest))
}

impl Heading {
    /// Returns the time at which a batch's heading was written, and the heading, if it can be read. None: there is no
    /// specification.
    pub(super) fn read(directory: &Path) -> Option<(SystemTime, Option<Self>)> {
        let file = File::open(directory.join(FILE)).ok()?;
        let written = file.metadata().ok()?.modified().ok()?;
        let mut bytes = Vec::new();
        let read = file.take((MAGIC.len() + 1 + FRONT_BYTES + MAX_HEADING_BYTES) as u64).read_to_end(&mut bytes);
        let heading = read.ok().and_then(|_| codec::decode_long(part(bytes.strip_prefix(MAGIC)?.get(1..)?)?.0).ok());
        Some((written, heading))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use titan_spec::batch::Job;

    fn specification(word: &[u8]) -> Specification {
        let job = Job { run: Run::Command(vec![word.into()]), ..Job::default() };
        Specification {
            heading: Heading { name: "film".into(), shown: "titan batch film.toml".into(), ..Heading::default() },
            secret: u64::MAX,
            batch: Batch { jobs: vec![job], ..Batch::default() },
        }
    }

    #[test]
    fn what_was_written_is_read_however_long_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let long = specification(&vec![0xff; 2 << 20]);
        long.write(folder.path()).unwrap();
        assert_eq!(Specification::read(folder.path(), &refuse).unwrap(), long);
        let (_, heading) = Heading::read(folder.path()).unwrap();
        assert_eq!(heading, Some(long.heading));
        assert!(Heading::read(&folder.path().join("none")).is_none());
    }

    #[test]
    fn a_specification_that_is_cut_or_changed_is_none() {
        let small = specification(b"echo");
        let whole = small.encode().unwrap();
        assert_eq!(Specification::of_bytes(&whole), Some(small));
        for place in 0..whole.len() {
            assert_eq!(Specification::of_bytes(&whole[..place]), None, "cut at {place}");
            for bit in 0..8 {
                let mut damaged = whole.clone();
                damaged[place] ^= 1 << bit;
                assert_eq!(Specification::of_bytes(&damaged), None, "bit {bit} of {place}");
            }
        }
    }
}
