//! Builds a job's [`ValueLists`]: the sources of its values (`:::` lists, files or pipes) and the options for reading
//! them. Also opens the sources that are pipes.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use titan_config::Error;
use titan_config::text::printable;
use titan_config::units::human_size;
use titan_config::values::ValuesError;
use titan_config::values::columns::{ColumnFormat, SeparatorError};
use titan_config::values::combine::{RowFilter, ValueReadOptions};
use titan_config::values::lines::ValueDelimiter;
use titan_spec::batch::{ListSource, ListSourceKind, ValueLists};
use titan_store::saved_pipe::SavedPipe;
use titan_store::values;
use titan_store::values::read_error;

use super::args::{MapArgs, ValueOptions};
use super::split::SplitContext;
use crate::exit::{self, CliError};

/// Maximum size of a pipe that is shuffled or combined with other sources, which requires holding it in memory.
const MAX_BUFFERED_PIPE_BYTES: u64 = 1 << 30;

/// Builds the value lists of a new batch. Also returns the pipe to read while the batch runs, if any.
pub(super) fn build(
    args: &MapArgs,
    sources: Vec<ListSource>,
    slot_count: usize,
) -> Result<(ValueLists, Option<SavedPipe>), CliError> {
    let options = &args.values;
    let read_options = ValueReadOptions {
        detects_preamble: true,
        accepts_crlf: true,
        rejects_short_rows: true,
        shuffle_seed: options.shuf.then(random_seed),
        ..parse_read_options(options)?
    };
    check_stdin_use(&sources, args)?;
    let first_file_size_bytes = match sources.first().map(|source| &source.kind) {
        Some(ListSourceKind::File(path)) if path != "-" => fs::metadata(path).map_or(0, |metadata| metadata.len()),
        _ => 0,
    };
    let split_rules = args.split.rules(&SplitContext {
        records_per_task: options.max_args,
        header: options.header.as_deref(),
        skips_first_line: options.skip_first_line,
        is_csv: options.csv,
        column_separator: options.colsep.as_ref(),
        delimiter: read_options.delimiter.clone(),
        bytes_per_slot: first_file_size_bytes / slot_count.max(1) as u64,
    })?;
    let lists = ValueLists {
        sources,
        read_options,
        legacy_shuffle_seed: None,
        legacy_options: None,
        split_rules,
        packing: None,
        column_names: Vec::new(),
    };
    check_split_file(&lists)?;
    open_pipes(lists, MAX_BUFFERED_PIPE_BYTES)
}

/// Reports a problem with the header of a file that is split, before the batch is created.
fn check_split_file(lists: &ValueLists) -> Result<(), Error> {
    // A file that cannot be opened is reported when the values are.
    if let (Some(rules), [ListSource { kind: ListSourceKind::File(path), .. }]) =
        (&lists.split_rules, &lists.sources[..])
        && find_pipe(&lists.sources).is_none()
        && let Ok(file) = File::open(path)
    {
        rules
            .check_header(file)
            .map_err(|source| ValuesError::Split { name: printable(&path.to_string_lossy()), source })?;
    }
    Ok(())
}

/// Opens the sources that are pipes.
///
/// If a pipe is the only source and is not shuffled, it is returned unread, as a [`SavedPipe`] that saves the input as
/// it arrives. Otherwise, each pipe is read completely and stored in the lists, and must not exceed `max_bytes`.
pub(crate) fn open_pipes(mut lists: ValueLists, max_bytes: u64) -> Result<(ValueLists, Option<SavedPipe>), CliError> {
    while let Some(path) = find_pipe(&lists.sources) {
        let (display_name, pipe) = open_pipe(&path)?;
        if lists.sources.len() == 1 && !lists.is_shuffled() {
            let saved_pipe = SavedPipe::new(&display_name, values::pipe_framing(&lists), pipe);
            lists.sources[0].kind = ListSourceKind::Pipe { name: display_name };
            return Ok((lists, Some(saved_pipe)));
        }
        let mut text = Vec::new();
        pipe.take(max_bytes.saturating_add(1))
            .read_to_end(&mut text)
            .map_err(|error| read_error(&display_name, &error))?;
        if text.len() as u64 > max_bytes {
            let message = format!("the values from {display_name} exceed {}", human_size(max_bytes));
            return Err(CliError::with_hint(exit::USAGE, message, "pass them in parts"));
        }
        for source in lists.sources.iter_mut().filter(|source| source.kind == ListSourceKind::File(path.clone())) {
            source.kind = ListSourceKind::BufferedPipe { name: display_name.clone(), text: text.clone() };
        }
    }
    Ok((lists, None))
}

/// Opens a pipe, and returns it with its display name.
fn open_pipe(path: &Path) -> Result<(String, File), CliError> {
    let is_stdin = path.as_os_str() == "-";
    let display_name = if is_stdin { "stdin".to_owned() } else { printable(&path.to_string_lossy()) };
    if is_stdin && io::stdin().is_terminal() {
        crate::stdio::print_stderr("titan: reading values from the terminal, one per line; press Ctrl-D to finish");
    }
    match crate::stdio::open_values(path) {
        Ok(pipe) => Ok((display_name, pipe)),
        Err(error) => Err(read_error(&display_name, &error).into()),
    }
}

/// Returns the path of a source that can be read only once: stdin if it is a source, or else the first pipe.
pub(crate) fn find_pipe(sources: &[ListSource]) -> Option<PathBuf> {
    let paths = sources.iter().filter_map(|source| match &source.kind {
        ListSourceKind::File(path) => Some(path),
        _ => None,
    });
    paths.clone().find(|path| *path == "-").or_else(|| paths.clone().find(|path| is_pipe(path))).cloned()
}

/// Returns `true` if the file must be treated as a pipe: it can be read only once, and reading may block.
fn is_pipe(path: &Path) -> bool {
    path.as_os_str().as_bytes().starts_with(b"/dev/fd/")
        || fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Rejects using stdin twice, and a `--stdin` path that is a file descriptor of this process.
fn check_stdin_use(sources: &[ListSource], args: &MapArgs) -> Result<(), CliError> {
    let stdin_source_count = sources.iter().filter(|source| source.kind == ListSourceKind::File("-".into())).count();
    if stdin_source_count > 1 {
        return Err(CliError::new(exit::USAGE, "stdin cannot be used for more than one source"));
    }
    let task_stdin = args.process.stdin.as_deref().map(OsStrExt::as_bytes).unwrap_or_default();
    if task_stdin.starts_with(b"/dev/fd/") || task_stdin.starts_with(b"/proc/self/fd/") {
        let hint = "pipe the data to Titan instead, and every task will receive a copy: … | titan map --stdin - …";
        return Err(CliError::with_hint(
            exit::USAGE,
            "--stdin: tasks cannot read this pipe, because only the local titan process can access it",
            hint,
        ));
    }
    if stdin_source_count == 1 && args.process.stdin.as_deref() == Some(OsStr::new("-")) {
        let hint = "pass the values as arguments (::: a b c) or in a file (:::: FILE)";
        return Err(CliError::with_hint(exit::USAGE, "stdin cannot be used for both the values and --stdin", hint));
    }
    Ok(())
}

pub(crate) fn parse_read_options(options: &ValueOptions) -> Result<ValueReadOptions, CliError> {
    let column_format = parse_column_format(options)?;
    let rows_per_task = match options.max_args {
        Some(count) if !options.is_packed() => count.max(1) as usize,
        _ => 1,
    };
    Ok(ValueReadOptions {
        delimiter: parse_delimiter(options, column_format.is_some())?,
        skips_empty_values: options.no_run_if_empty,
        column_format,
        has_header: options.header.is_some(),
        rows_per_task,
        links_all_sources: options.link,
        filter: RowFilter {
            trims_start: options.trim.as_ref().is_some_and(|sides| sides.contains('l')),
            trims_end: options.trim.as_ref().is_some_and(|sides| sides.contains('r')),
            end_marker: options.eof.clone(),
        },
        skips_first_line: options.skip_first_line,
        ..ValueReadOptions::default()
    })
}

/// Returns the delimiter between values, or between rows if there are columns.
pub(crate) fn parse_delimiter(options: &ValueOptions, has_columns: bool) -> Result<ValueDelimiter, CliError> {
    Ok(match options.delimiter.as_deref() {
        _ if options.nul => ValueDelimiter::Text(vec![0]),
        None | Some("\\n") if has_columns => ValueDelimiter::AnyLineEnding,
        None => ValueDelimiter::Newline,
        Some(text) => ValueDelimiter::parse(text).ok_or_else(|| {
            let message = format!("invalid --delimiter '{}'", printable(text));
            CliError::with_hint(
                exit::USAGE,
                message,
                "use literal characters or the escapes \\n, \\r, \\t, \\0 and \\x1e",
            )
        })?,
    })
}

fn parse_column_format(options: &ValueOptions) -> Result<Option<ColumnFormat>, CliError> {
    if options.colsep.is_none() && !options.csv {
        return Ok(options.header.is_some().then(ColumnFormat::tab_separated));
    }
    let separator = options.colsep.as_deref().map(OsStrExt::as_bytes);
    let usage_error = |SeparatorError { message, hint }| CliError::with_hint(exit::USAGE, message, hint);
    ColumnFormat::from_options(separator, options.csv).map(Some).map_err(usage_error)
}

/// Returns a random seed for the order of `--shuf`.
fn random_seed() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(0)
}
