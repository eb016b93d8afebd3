//! `--pipe` and `--pipepart`: split the input into chunks, each of which becomes the stdin of one task.

use std::ffi::OsString;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::{ArgGroup, Args};
use titan_config::text::printable;
use titan_config::units::{UnitError, parse_size};
use titan_config::values::lines::ValueDelimiter;
use titan_config::values::records::RecordFormat;
use titan_config::values::split::{HeaderRule, SplitRules};
use titan_spec::batch::{ListSource, ListSourceKind, StdinSpec};
use titan_spec::paths::FileVersion;

use crate::exit::{self, CliError};

/// Range of the default chunk size. Larger chunks need fewer tasks, but more work is repeated after a failure.
const DEFAULT_CHUNK_BYTES_RANGE: RangeInclusive<u64> = (1 << 20)..=(64 << 20);
/// Default number of chunks per slot when splitting a file. This is enough to balance hosts of different speeds.
const CHUNKS_PER_SLOT: u64 = 10;

/// Options that split the input into chunks.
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
    #[arg(value_parser = parse_block_size, allow_hyphen_values = true)]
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

/// The settings outside [`SplitOptions`] that affect how the input is split.
pub(super) struct SplitContext<'a> {
    /// The value of `-N`.
    pub(super) records_per_task: Option<u32>,
    /// The value of `--header`.
    pub(super) header: Option<&'a str>,
    pub(super) skips_first_line: bool,
    pub(super) is_csv: bool,
    pub(super) column_separator: Option<&'a OsString>,
    pub(super) delimiter: ValueDelimiter,
    /// Input size divided by the number of slots, or 0 if the size is unknown.
    pub(super) bytes_per_slot: u64,
}

/// An invalid value of `--block`, the option that sets the chunk size.
#[derive(Debug, thiserror::Error)]
enum BlockSizeError {
    /// GNU parallel interprets a negative size as a number of chunks per slot.
    #[error("a number of chunks per slot is not supported: specify a size")]
    Negative,
    #[error("the size must be at least one byte")]
    Zero,
    #[error(transparent)]
    Invalid(#[from] UnitError),
}

fn parse_block_size(text: &str) -> Result<u64, BlockSizeError> {
    // As in GNU parallel, a lowercase suffix such as `k` means a power of 1000. `parse_size` spells that unit `kB`.
    let decimal_unit_suffix = if text.ends_with(['k', 'm', 'g', 't']) { "B" } else { "" };
    match parse_size(&format!("{text}{decimal_unit_suffix}")) {
        _ if text.starts_with('-') => Err(BlockSizeError::Negative),
        Ok(0) => Err(BlockSizeError::Zero),
        result => Ok(result?),
    }
}

impl SplitOptions {
    pub(super) fn is_active(&self) -> bool {
        self.pipe || self.pipepart
    }

    /// Returns the rules for splitting, or `None` if the input is a list of values.
    pub(super) fn rules(&self, context: &SplitContext<'_>) -> Result<Option<SplitRules>, CliError> {
        if !self.is_active() {
            if self.max_lines.is_some() {
                return Err(usage_error("-L requires --pipe or --pipepart", "use -n N to pass N values to each task"));
            }
            if context.header.is_some_and(|header| header != ":") {
                return Err(usage_error("--header must be ':' without --pipe or --pipepart", "use --header :"));
            }
            return Ok(None);
        }
        let header = match context.header {
            None if context.skips_first_line => HeaderRule::SkippedLine,
            Some(_) if context.skips_first_line => {
                let hint = "remove the line first: tail -n +2 FILE | titan map --pipe …";
                return Err(usage_error("--skip-first-line cannot be used with --header when splitting input", hint));
            }
            None => HeaderRule::default_for(context.is_csv),
            Some(text) => HeaderRule::parse(text).map_err(|error| {
                let message = format!("invalid --header '{}': {error}", printable(text));
                usage_error(message, "use ':' for one line, a number of lines, or a regular expression")
            })?,
        };
        let min_chunk_bytes = match (context.records_per_task, self.block) {
            (Some(0), _) => return Err(usage_error("-N must be at least 1 when splitting input", "use -N1")),
            (Some(_), _) => 0,
            (None, Some(block)) => block,
            (None, None) => (context.bytes_per_slot / CHUNKS_PER_SLOT)
                .clamp(*DEFAULT_CHUNK_BYTES_RANGE.start(), *DEFAULT_CHUNK_BYTES_RANGE.end()),
        };
        // `-L` combines several lines into one record, but the splitter counts each line as a record.
        let record_multiple = u64::from(context.records_per_task.unwrap_or(1)) * u64::from(self.max_lines.unwrap_or(1));
        Ok(Some(SplitRules { record_format: self.record_format(context)?, header, min_chunk_bytes, record_multiple }))
    }

    fn record_format(&self, context: &SplitContext<'_>) -> Result<RecordFormat, CliError> {
        match (context.is_csv, context.column_separator.map(|separator| separator.as_bytes())) {
            (true, None) => return Ok(RecordFormat::csv(None)),
            (true, Some(b"\\t")) => return Ok(RecordFormat::csv(Some(b'\t'))),
            (true, Some([separator] | [b'\\', separator])) => return Ok(RecordFormat::csv(Some(*separator))),
            (true, Some(_)) => {
                return Err(usage_error("--colsep must be one character with --csv", "as in --colsep ';'"));
            }
            (false, Some(_)) => {
                return Err(usage_error(
                    "--colsep has no effect on chunks without --csv",
                    "add --csv, or remove --colsep",
                ));
            }
            (false, None) => {}
        }
        let end_marker = match (&self.recend, &context.delimiter) {
            (Some(text), _) => unescape("--recend", text)?,
            (None, ValueDelimiter::Text(delimiter)) => delimiter.clone(),
            (None, _) if self.recstart.is_some() => Vec::new(),
            (None, _) => b"\n".to_vec(),
        };
        Ok(RecordFormat::Delimited {
            end_marker,
            start_marker: unescape("--recstart", self.recstart.as_deref().unwrap_or_default())?,
        })
    }

    /// Validates the sources, and returns the stdin of the tasks. Returns `None` if the input is a list of values.
    pub(super) fn chunk_stdin(&self, sources: &[ListSource]) -> Result<Option<StdinSpec>, CliError> {
        let file_path = match sources {
            _ if !self.is_active() => return Ok(None),
            [ListSource { kind: ListSourceKind::File(path), .. }] => Some(path),
            _ => None,
        };
        match file_path {
            Some(path) if self.pipe && path.as_os_str() == "-" => Ok(Some(StdinSpec::PipeChunk)),
            _ if self.pipe => {
                Err(usage_error("--pipe reads stdin, and takes no values", "to split a file, use --pipepart -a FILE"))
            }
            Some(path) if path.as_os_str() != "-" => {
                Ok(Some(StdinSpec::FileChunk { path: path.clone(), version: read_file_version(path)? }))
            }
            _ => Err(usage_error(
                "--pipepart needs exactly one file",
                "use --pipepart -a FILE, or --pipe to split stdin",
            )),
        }
    }
}

fn read_file_version(path: &Path) -> Result<FileVersion, CliError> {
    let name = printable(&path.to_string_lossy());
    let metadata =
        fs::metadata(path).map_err(|error| CliError::new(exit::USAGE, format!("cannot read {name}: {error}")))?;
    // Files in `/proc` report a size of 0, and an agent cannot open this process's `/dev/fd` paths.
    if !metadata.is_file() || path.starts_with("/dev/fd") || path.starts_with("/dev/stdin") || path.starts_with("/proc")
    {
        return Err(usage_error(format!("--pipepart: {name} is not a regular file"), "use --pipe to split a stream"));
    }
    Ok(FileVersion::from_metadata(&metadata))
}

fn unescape(option: &str, text: &str) -> Result<Vec<u8>, CliError> {
    ValueDelimiter::unescape(text).ok_or_else(|| {
        let message = format!("invalid {option} '{}'", printable(text));
        usage_error(message, "use literal characters or the escapes \\n, \\r, \\t, \\0 and \\x1e")
    })
}

fn usage_error(message: impl std::fmt::Display, hint: &str) -> CliError {
    CliError::with_hint(exit::USAGE, message.to_string(), hint)
}
