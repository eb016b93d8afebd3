//! `--pipe` and `--pipepart`: the options that split an input into chunks, one for the stdin of each task.

use std::ffi::OsString;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::{ArgGroup, Args};
use titan_config::text::printable;
use titan_config::units::{UnitError, parse_size};
use titan_config::values::lines::End;
use titan_config::values::records::Records;
use titan_config::values::split::{HeaderRule, Splitting};
use titan_spec::batch::{Source, SourceKind, Stdin};
use titan_spec::paths::FileVersion;

use crate::exit::{self, Failure};

/// The default size of a chunk is in this range. Large ones start fewer tasks, but are repeated whole after a failure.
const DEFAULT_BLOCK_BYTES: RangeInclusive<u64> = (1 << 20)..=(64 << 20);
/// Default number of chunks of a file for each slot: enough to balance hosts of different speeds.
const CHUNKS_PER_SLOT: u64 = 10;

#[derive(Debug, Args)]
#[command(next_help_heading = "Splitting input")]
#[command(group = ArgGroup::new("split").conflicts_with_all([
    "stdin", "each_host", "shuf", "link", "trc", "eof", "trim", "xargs", "multiple", "context_replace"
]))]
pub(crate) struct SplitOptions {
    /// Split stdin into chunks of whole records, and pass each chunk to the stdin of one task
    #[arg(long, alias = "spreadstdin", group = "split")]
    pipe: bool,
    /// Like --pipe, but split the file given with -a; this is faster and needs no temporary copy
    #[arg(long, alias = "pipe-part", group = "split")]
    pipepart: bool,
    /// Size of a chunk, extended to the end of its last record; -N sets a number of records instead [default: 1M; with
    /// --pipepart, up to 64M, for ten chunks per slot]
    #[arg(long, aliases = ["block-size", "blocksize"], value_name = "SIZE", requires = "split")]
    #[arg(value_parser = parse_block, allow_hyphen_values = true)]
    block: Option<u64>,
    /// Number of lines that form one record
    #[arg(short = 'L', long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_lines: Option<u32>,
    /// Text that starts a record, such as '>'
    #[arg(long, value_name = "STR", requires = "split", conflicts_with = "csv", allow_hyphen_values = true)]
    recstart: Option<String>,
    /// Text that ends a record, with the escapes of --delimiter [default: '\n', or none with --recstart]
    #[arg(long, value_name = "STR", requires = "split", allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["csv", "nul", "delimiter"])]
    recend: Option<String>,
}

/// The options for values that also apply to chunks.
pub(super) struct Shared<'a> {
    pub(super) records_per_task: Option<u32>,
    pub(super) header: Option<&'a str>,
    pub(super) is_csv: bool,
    pub(super) separator: Option<&'a OsString>,
    pub(super) end: End,
    /// Size of the input for each slot, or 0 if it is not known.
    pub(super) bytes_per_slot: u64,
}

#[derive(Debug, thiserror::Error)]
enum BlockError {
    #[error("a number of chunks per slot is not supported: specify a size")]
    Negative,
    #[error("the size must be at least one byte")]
    Zero,
    #[error(transparent)]
    Size(#[from] UnitError),
}

fn parse_block(text: &str) -> Result<u64, BlockError> {
    // As in GNU parallel, a lowercase prefix alone is a power of 1000.
    let unit = if text.ends_with(['k', 'm', 'g', 't']) { "B" } else { "" };
    match parse_size(&format!("{text}{unit}")) {
        _ if text.starts_with('-') => Err(BlockError::Negative),
        Ok(0) => Err(BlockError::Zero),
        parsed => Ok(parsed?),
    }
}

impl SplitOptions {
    pub(super) fn is_active(&self) -> bool {
        self.pipe || self.pipepart
    }

    /// Returns the rules for splitting, or `None` if the input is a list of values.
    pub(super) fn rules(&self, shared: &Shared<'_>) -> Result<Option<Splitting>, Failure> {
        if !self.is_active() {
            if self.max_lines.is_some() {
                return Err(usage("-L requires --pipe or --pipepart", "use -n N to pass N values to each task"));
            }
            if shared.header.is_some_and(|header| header != ":") {
                return Err(usage("--header must be ':' without --pipe or --pipepart", "use --header :"));
            }
            return Ok(None);
        }
        let header = match shared.header {
            None => HeaderRule::Lines(shared.is_csv.into()),
            Some(text) => HeaderRule::parse(text).map_err(|problem| {
                let problem = format!("invalid --header '{}': {problem}", printable(text));
                usage(problem, "use ':' for one line, a number of lines, or a regular expression")
            })?,
        };
        let min_bytes = match (shared.records_per_task, self.block) {
            (Some(0), _) => return Err(usage("-N must be at least 1 when splitting input", "use -N1")),
            (Some(_), _) => 0,
            (None, Some(block)) => block,
            (None, None) => (shared.bytes_per_slot / CHUNKS_PER_SLOT)
                .clamp(*DEFAULT_BLOCK_BYTES.start(), *DEFAULT_BLOCK_BYTES.end()),
        };
        let multiple = u64::from(shared.records_per_task.unwrap_or(1)) * u64::from(self.max_lines.unwrap_or(1));
        Ok(Some(Splitting { records: self.records(shared)?, header, min_bytes, multiple }))
    }

    fn records(&self, shared: &Shared<'_>) -> Result<Records, Failure> {
        match (shared.is_csv, shared.separator.map(|separator| separator.as_bytes())) {
            (true, None) => return Ok(Records::csv(None)),
            (true, Some(b"\\t")) => return Ok(Records::csv(Some(b'\t'))),
            (true, Some([separator] | [b'\\', separator])) => return Ok(Records::csv(Some(*separator))),
            (true, Some(_)) => return Err(usage("--colsep must be one character with --csv", "as in --colsep ';'")),
            (false, Some(_)) => {
                return Err(usage("--colsep has no effect on chunks without --csv", "add --csv, or remove --colsep"));
            }
            (false, None) => {}
        }
        let end = match (&self.recend, &shared.end) {
            (Some(text), _) => unescaped("--recend", text)?,
            (None, End::Text(delimiter)) => delimiter.clone(),
            (None, _) if self.recstart.is_some() => Vec::new(),
            (None, _) => b"\n".to_vec(),
        };
        Ok(Records::Delimited { end, start: unescaped("--recstart", self.recstart.as_deref().unwrap_or_default())? })
    }

    /// Checks the sources, and returns the stdin of the tasks. `None` if the input is a list of values.
    pub(super) fn stdin(&self, sources: &[Source]) -> Result<Option<Stdin>, Failure> {
        let file = match sources {
            _ if !self.is_active() => return Ok(None),
            [Source { kind: SourceKind::File(path), .. }] => Some(path),
            _ => None,
        };
        match file {
            Some(path) if self.pipe && path.as_os_str() == "-" => Ok(Some(Stdin::PipeChunk)),
            _ if self.pipe => {
                Err(usage("--pipe reads stdin, and takes no values", "to split a file, use --pipepart -a FILE"))
            }
            Some(path) if path.as_os_str() != "-" => {
                Ok(Some(Stdin::FileChunk { path: path.clone(), version: version_of(path)? }))
            }
            _ => Err(usage("--pipepart needs exactly one file", "use --pipepart -a FILE, or --pipe to split stdin")),
        }
    }
}

fn version_of(path: &Path) -> Result<FileVersion, Failure> {
    let name = printable(&path.to_string_lossy());
    let metadata =
        fs::metadata(path).map_err(|error| Failure::plain(exit::USAGE, format!("cannot read {name}: {error}")))?;
    // Files in /proc report a size of 0, and /dev/fd paths mean nothing to an agent.
    if !metadata.is_file() || path.starts_with("/dev/fd") || path.starts_with("/dev/stdin") || path.starts_with("/proc")
    {
        return Err(usage(format!("--pipepart: {name} is not a regular file"), "use --pipe to split a stream"));
    }
    Ok(FileVersion::of(&metadata))
}

fn unescaped(option: &str, text: &str) -> Result<Vec<u8>, Failure> {
    End::unescaped(text).ok_or_else(|| {
        let problem = format!("invalid {option} '{}'", printable(text));
        usage(problem, "use literal characters or the escapes \\n, \\r, \\t, \\0 and \\x1e")
    })
}

fn usage(problem: impl std::fmt::Display, hint: &str) -> Failure {
    Failure::hinted(exit::USAGE, problem.to_string(), hint)
}
