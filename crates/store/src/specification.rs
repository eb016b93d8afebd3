//! The stored specification of a batch. It is written before any task starts, and only its task limits can change.
//!
//! The file consists of a magic number, a version byte and two sections: a header for listings, and a body with the
//! batch itself. Each section is prefixed with its length (u64, little-endian) and its CRC-32. The body is JSON. New
//! keys have defaults, so files from earlier releases remain readable.
//!
//! There are two separate version numbers. The *body version* (the version byte) identifies the body's encoding. The
//! *batch format* (a key in the body) covers all of the batch's stored data, including its task results.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::SystemTime;

use kernels::Kernel;
use kernels::mandelbrot::zoom::{FORMAT_6, Zoom};
use kernels::mandelbrot::{FORMAT_2, FORMAT_3, Mandelbrot};
use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::templates::Template;
use titan_fs::error_with_path;
use titan_proto::codec;
use titan_spec::batch::{Batch, BatchFileInfo, BatchKind, RunSpec};

pub const SPECIFICATION_FILE: &str = "specification";
/// The first bytes of the file, followed by the version byte.
const MAGIC: &[u8] = b"TITANSP";
/// The current body version.
const BODY_VERSION: u8 = 2;
/// The current batch format.
const BATCH_FORMAT: u8 = 7;
/// Size of the length and CRC-32 that precede each section.
const SECTION_PREFIX_BYTES: usize = 12;
const MAX_HEADER_BYTES: usize = 64 << 10;

/// A short description of a batch, for listings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchHeader {
    /// The batch's display name.
    pub name: String,
    /// The command that started the batch, on one line.
    pub command_line: String,
    /// The Titan version that started the batch.
    pub version: String,
    /// When the batch was started, in Unix milliseconds.
    pub started_at_ms: u64,
}

/// Everything that is known about a batch when it starts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BatchSpecification {
    pub header: BatchHeader,
    /// The random number from which the batch's tokens and keys are derived.
    pub secret: u64,
    pub batch: Batch,
}

/// The second section of the file. `B` is the batch, or the part of it that a reader needs.
#[derive(Serialize, Deserialize)]
struct SpecificationBody<B> {
    /// The batch format. `None` means format 2, which did not have this key.
    format: Option<u8>,
    secret: u64,
    batch: B,
}

/// A specification written by an older Titan release, with its body still encoded.
#[derive(Debug)]
pub struct LegacySpecification<'s> {
    pub header: BatchHeader,
    pub body: &'s [u8],
    pub batch_dir: &'s Path,
}

/// Converts a legacy specification to the current format.
pub type LegacyConverter<'c> = &'c dyn Fn(&LegacySpecification<'_>) -> Result<BatchSpecification, Error>;

/// A [`LegacyConverter`] that always fails, for callers that cannot convert legacy batches.
pub fn reject_legacy(legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
    let message = format!("the batch was started by an older version of Titan ({})", legacy.header.version);
    let hint = format!("resume it from the command line: {}", crate::hints::batch_command(legacy.batch_dir, "resume"));
    Err(Error::local(message).with_hint(hint))
}

impl BatchSpecification {
    /// Writes the specification to the batch directory and syncs it.
    pub fn write(&self, batch_dir: &Path) -> io::Result<()> {
        // The file must appear complete. A directory without it counts as a batch that never started.
        titan_fs::replace_and_sync(&batch_dir.join(SPECIFICATION_FILE), &self.encode()?)
    }

    /// Replaces the stored specification. Keeps its modification time, by which batches are sorted.
    pub fn rewrite(&self, batch_dir: &Path) -> io::Result<()> {
        let path = batch_dir.join(SPECIFICATION_FILE);
        let created_at = path.metadata()?.modified()?;
        self.write(batch_dir)?;
        File::open(&path)?.set_modified(created_at)
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let header = codec::encode(&self.header).map_err(io::Error::other)?;
        let body = serde_json::to_vec(&SpecificationBody {
            format: Some(BATCH_FORMAT),
            secret: self.secret,
            batch: &self.batch,
        })?;
        let mut bytes = [MAGIC, &[BODY_VERSION]].concat();
        for section in [header, body] {
            bytes.extend((section.len() as u64).to_le_bytes());
            bytes.extend(crc32fast::hash(&section).to_le_bytes());
            bytes.extend(section);
        }
        Ok(bytes)
    }

    /// Reads the specification of a batch. Fails if the file is unreadable or corrupt, or if `convert` fails.
    pub(super) fn read(batch_dir: &Path, convert: LegacyConverter<'_>) -> Result<Self, Error> {
        let path = batch_dir.join(SPECIFICATION_FILE);
        let bytes = std::fs::read(&path).map_err(|error| error_with_path(&path, &error))?;
        let corrupt_error = || {
            Error::local(format!(
                "{}: the file is corrupt or was written by an incompatible version of Titan",
                path.display()
            ))
        };
        let (body_version, header, body) = parse_sections(&bytes).ok_or_else(corrupt_error)?;
        if body_version < BODY_VERSION {
            let mut specification = convert(&LegacySpecification { header, body, batch_dir })?;
            keep_rendering_behavior(&mut specification.batch, &[FORMAT_2, FORMAT_3]);
            specification.batch.settings.keeps_old_files = true;
            return Ok(specification);
        }
        Self::decode(header, body).ok_or_else(corrupt_error)
    }

    fn decode(header: BatchHeader, body: &[u8]) -> Option<Self> {
        let SpecificationBody { format, secret, mut batch } = serde_json::from_slice(body).ok()?;
        match format {
            None => keep_rendering_behavior(&mut batch, &[FORMAT_2, FORMAT_3, FORMAT_6]),
            Some(3) => keep_rendering_behavior(&mut batch, &[FORMAT_3, FORMAT_6]),
            // Later formats otherwise only add journal entries, and keys whose defaults suit earlier batches.
            Some(4..=6) => keep_rendering_behavior(&mut batch, &[FORMAT_6]),
            Some(BATCH_FORMAT) => {}
            Some(_) => return None,
        }
        batch.settings.keeps_old_files |= format != Some(BATCH_FORMAT);
        Some(Self { header, secret, batch })
    }

    /// Parses the contents of a specification file. Returns `None` if they are corrupt or incompatible.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (_, header, body) = parse_sections(bytes)?;
        Self::decode(header, body)
    }
}

/// Makes a batch of an earlier release render as that release did, by setting `format_options` for its rendering
/// kernels. Formats 3 and 4 each changed their arithmetic, defaults and colors, and format 7 the names of speeds.
fn keep_rendering_behavior(batch: &mut Batch, format_options: &[&str]) {
    let is_render_kernel = |kernel: &str| [Mandelbrot.name(), Zoom.name()].contains(&kernel);
    for job in &mut batch.jobs {
        match &mut job.run {
            RunSpec::Kernel(run) if is_render_kernel(&run.kernel) => {
                run.options.extend(format_options.iter().map(|&name| (name.to_owned(), String::new())));
            }
            RunSpec::KernelPerTask { kernel, options } if is_render_kernel(kernel) => {
                options.extend(format_options.iter().map(|&name| (name.to_owned(), Template::default())));
            }
            _ => {}
        }
    }
}

/// Describes the batch file (the input of `titan batch`) that the batch was created from, if any. `convert` extracts
/// that information from a legacy body.
pub(super) fn read_batch_file_info(
    batch_dir: &Path,
    convert: impl Fn(&[u8]) -> Option<BatchFileInfo>,
) -> Option<BatchFileInfo> {
    #[derive(Deserialize)]
    struct BatchKindOnly {
        kind: BatchKind,
    }
    let bytes = std::fs::read(batch_dir.join(SPECIFICATION_FILE)).ok()?;
    let (body_version, _, body) = parse_sections(&bytes)?;
    if body_version < BODY_VERSION {
        return convert(body);
    }
    match serde_json::from_slice::<SpecificationBody<BatchKindOnly>>(body).ok()?.batch.kind {
        BatchKind::File(info) => Some(info),
        BatchKind::Kernel | BatchKind::Command => None,
    }
}

/// Splits a specification file into its body version, its decoded header and its encoded body.
fn parse_sections(bytes: &[u8]) -> Option<(u8, BatchHeader, &[u8])> {
    let (body_version, rest) = bytes.strip_prefix(MAGIC)?.split_first()?;
    let (header, rest) = split_section(rest)?;
    let (body, rest) = split_section(rest)?;
    let is_valid = (1..=BODY_VERSION).contains(body_version) && rest.is_empty();
    if !is_valid {
        return None;
    }
    Some((*body_version, codec::decode_large(header).ok()?, body))
}

/// Splits off the first section and verifies its checksum. Returns the section and the remaining bytes.
fn split_section(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (prefix, rest) = bytes.split_at_checked(SECTION_PREFIX_BYTES)?;
    let (length, crc) = prefix.split_first_chunk::<8>()?;
    let (section, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    (crc32fast::hash(section).to_le_bytes() == *crc).then_some((section, rest))
}

impl BatchHeader {
    /// Returns the modification time of a batch's specification file, and the header if it is readable. Returns `None`
    /// if the file does not exist.
    pub(super) fn read(batch_dir: &Path) -> Option<(SystemTime, Option<Self>)> {
        let file = File::open(batch_dir.join(SPECIFICATION_FILE)).ok()?;
        let modified_at = file.metadata().ok()?.modified().ok()?;
        let mut bytes = Vec::new();
        let read_result =
            file.take((MAGIC.len() + 1 + SECTION_PREFIX_BYTES + MAX_HEADER_BYTES) as u64).read_to_end(&mut bytes);
        let header = read_result
            .ok()
            .and_then(|_| codec::decode_large(split_section(bytes.strip_prefix(MAGIC)?.get(1..)?)?.0).ok());
        Some((modified_at, header))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use titan_spec::batch::Job;

    fn specification_with_arg(arg: &[u8]) -> BatchSpecification {
        let job = Job { run: RunSpec::Command(vec![arg.into()]), ..Job::default() };
        BatchSpecification {
            header: BatchHeader {
                name: "film".into(),
                command_line: "titan batch film.toml".into(),
                ..BatchHeader::default()
            },
            secret: u64::MAX,
            batch: Batch { jobs: vec![job], ..Batch::default() },
        }
    }

    #[test]
    fn large_specification_round_trips() {
        let temp_dir = tempfile::tempdir().unwrap();
        let specification = specification_with_arg(&vec![0xff; 2 << 20]);
        specification.write(temp_dir.path()).unwrap();
        assert_eq!(BatchSpecification::read(temp_dir.path(), &reject_legacy).unwrap(), specification);
        let (_, header) = BatchHeader::read(temp_dir.path()).unwrap();
        assert_eq!(header, Some(specification.header));
        assert!(BatchHeader::read(&temp_dir.path().join("none")).is_none());
    }

    #[test]
    fn truncated_or_corrupt_specification_is_rejected() {
        let specification = specification_with_arg(b"echo");
        let encoded = specification.encode().unwrap();
        assert_eq!(BatchSpecification::from_bytes(&encoded), Some(specification));
        for offset in 0..encoded.len() {
            assert_eq!(BatchSpecification::from_bytes(&encoded[..offset]), None, "truncated at {offset}");
            for bit in 0..8 {
                let mut corrupt_bytes = encoded.clone();
                corrupt_bytes[offset] ^= 1 << bit;
                assert_eq!(BatchSpecification::from_bytes(&corrupt_bytes), None, "bit {bit} of {offset}");
            }
        }
    }
}
