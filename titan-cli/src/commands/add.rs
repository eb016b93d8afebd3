//! `titan add`: adds values, and thereby tasks, to a running *map* (a batch that was started with `titan map`).

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::Args;
use titan_config::Error;
use titan_config::text::{pluralize, printable};
use titan_config::units::human_size;
use titan_config::values::combine::ValueRow;
use titan_config::values::header::TableHeader;
use titan_spec::batch::{Batch, Job, JobValues, ListSource, ListSourceKind, ValueLists};
use titan_store::request::{MAX_REQUEST_BYTES, encoded_row_bytes};
use titan_store::saved_pipe::SavedPipe;
use titan_store::{StoredBatch, values};

use super::control::TargetBatchArgs;
use super::map::{lists, sources};
use crate::exit::CliError;
use crate::stdio::warning_handler;

/// Maximum number of tasks that one `titan add` command may add.
const MAX_ADDED_TASKS: usize = 1_000_000;
/// Maximum total size of the values that one `titan add` command may add.
const MAX_ADDED_BYTES: usize = 256 << 20;
/// Describes the operation in error messages, as in "cannot add values to batch k3f9".
const OPERATION: &str = "add values to";

/// Add values to a running map
#[derive(Debug, Args)]
#[command(after_help = ADD_EXAMPLES)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    target: TargetBatchArgs,
    /// Read values from a file, one per line ('-' is stdin)
    #[arg(short, long = "arg-file", value_name = "FILE")]
    arg_files: Vec<PathBuf>,
    /// Values, or sources after ::: and :::: as for 'titan map' [default: stdin]
    #[arg(value_name = "VALUE", allow_negative_numbers = true)]
    values: Vec<OsString>,
}

const ADD_EXAMPLES: &str = "\
Examples:
  titan add k3f9 d.log e.log           Add two tasks
  find new -type f | titan add k3f9    Add a task for each line
  titan add k3f9 ::: 0.1 0.2 ::: 64    Add combinations to a map with two sources

The values are read with the map's options, such as --csv, -N and -0, and run after its own.
Put -- before values that start with a dash.";

pub(super) fn run(args: &AddArgs) -> Result<u8, CliError> {
    let handle = args.target.find_batch()?;
    let batch = handle.partial_specification()?.batch;
    let add_error_context =
        |error: Error| error.map_message(|message| format!("cannot {OPERATION} batch {}: {message}", handle.stored.id));
    let existing_lists = value_lists_of_map(&batch).map_err(add_error_context)?;
    let sources = parse_sources(args, &handle.stored, existing_lists).map_err(add_error_context)?;
    let mut lists = ValueLists { sources, ..existing_lists.clone() };
    // Another file has the same first line as the map's, but values that the user types or pipes in do not.
    lists.read_options.skips_first_line &=
        matches!(&lists.sources[0].kind, ListSourceKind::File(path) if path.is_file());
    let (lists, pipe) = lists::open_pipes(lists, MAX_ADDED_BYTES as u64)?;
    let rows = read_rows(&lists, pipe.as_ref()).map_err(add_error_context)?;
    if rows.is_empty() {
        return Err(add_error_context(Error::usage("the input has no values")).into());
    }
    for (row_number, values) in (1..).zip(&rows) {
        batch.jobs[0].limits.for_row(values, row_number).map_err(|error| add_error_context(error.into()))?;
    }
    handle.add_values(OPERATION, &batch, &rows)?;
    args.target.print_confirmation(&handle, "add", &format!("added {}", pluralize(rows.len() as u64, "task")))
}

/// Returns the batch's value lists. Fails unless the batch is a map that takes its values from lists.
fn value_lists_of_map(batch: &Batch) -> Result<&ValueLists, Error> {
    match &batch.jobs[..] {
        [Job { values: JobValues::Lists(lists), .. }] if lists.split_rules.is_none() => Ok(lists),
        _ => Err(Error::usage("it is not a map over values").with_hint(
            "start another batch; 'titan add' does not work with batch files, 'titan run', --pipe, --pipepart or \
             --each-host",
        )),
    }
}

/// Returns the value sources given on the command line. Fails if the map has a different number of sources.
fn parse_sources(args: &AddArgs, batch: &StoredBatch, existing_lists: &ValueLists) -> Result<Vec<ListSource>, Error> {
    let unlinked_source = |kind| ListSource { kind, is_linked: false };
    let (positional_values, sources_after_separators) = sources::split_command(&args.values, OsStr::new(":::"), None);
    let mut new_sources: Vec<ListSource> =
        args.arg_files.iter().map(|path| unlinked_source(ListSourceKind::File(path.clone()))).collect();
    if !positional_values.is_empty() {
        new_sources.push(unlinked_source(ListSourceKind::Values(
            positional_values.into_iter().map(OsString::into_encoded_bytes).collect(),
        )));
    }
    new_sources.extend(sources_after_separators);
    if new_sources.is_empty() {
        new_sources.push(unlinked_source(ListSourceKind::File("-".into())));
    }
    if existing_lists.read_options.skips_empty_values {
        sources::remove_empty_values(&mut new_sources);
    }
    let expected_count = existing_lists.sources.len();
    if new_sources.len() != expected_count {
        let expected_phrase = pluralize(expected_count as u64, "input source");
        let actual_count = new_sources.len();
        let hint =
            format!("pass the values of each source: {}{}", batch.command("add"), " ::: VALUE…".repeat(expected_count));
        return Err(Error::usage(format!("the map has {expected_phrase}, not {actual_count}")).with_hint(hint));
    }
    // Linked sources are zipped instead of combined in every way. Keep the links that the map's sources have.
    for (source, existing_source) in new_sources.iter_mut().zip(&existing_lists.sources) {
        source.is_linked |= existing_source.is_linked;
    }
    Ok(new_sources)
}

/// Reads and validates every row up front, so that no task is added if any value is invalid.
fn read_rows(lists: &ValueLists, pipe: Option<&SavedPipe>) -> Result<Vec<ValueRow>, Error> {
    // This command reads the pipe only once, so the pipe does not need to buffer its input for a new batch.
    if let Some(pipe) = pipe {
        pipe.set_dry_run();
    }
    let task_inputs = values::open(lists, Path::new(""), pipe, &warning_handler(/* is_enabled */ true))?;
    check_header(lists, &task_inputs.headers)?;
    let mut rows = Vec::new();
    let mut total_bytes = 0;
    for row in task_inputs.early_error.map(Err).into_iter().chain(task_inputs.values) {
        let row = row?;
        if encoded_row_bytes(&row) > MAX_REQUEST_BYTES {
            let task_number = rows.len() + 1;
            return Err(Error::usage(format!(
                "the values of added task {task_number} are too long for a command line"
            )));
        }
        total_bytes += encoded_row_bytes(&row);
        if rows.len() == MAX_ADDED_TASKS || total_bytes > MAX_ADDED_BYTES {
            let message =
                format!("the values exceed {MAX_ADDED_TASKS} tasks or {}", human_size(MAX_ADDED_BYTES as u64));
            return Err(Error::usage(message).with_hint("add them in parts, or start another batch"));
        }
        rows.push(row);
    }
    Ok(rows)
}

/// Checks that the new values have the same header as the map.
///
/// The map's command refers to columns by position, so renamed or reordered columns would run the wrong commands.
fn check_header(lists: &ValueLists, headers: &[TableHeader]) -> Result<(), Error> {
    let names: Vec<Vec<u8>> = headers.iter().flat_map(TableHeader::names).cloned().collect();
    if lists.column_names.is_empty() || names.is_empty() || names == lists.column_names {
        return Ok(());
    }
    let [expected, actual] =
        [&lists.column_names, &names].map(|names| printable(&String::from_utf8_lossy(&names.join(&b", "[..]))));
    let error = Error::usage(format!("the header has the columns '{actual}', but the map has '{expected}'"));
    Err(error.with_hint("start the values with the same header as the map's"))
}
