//! `titan add`: adds values to a running map.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::Args;
use titan_config::Error;
use titan_config::text::{counted, printable};
use titan_config::units::human_size;
use titan_config::values::combine::Values;
use titan_config::values::header::Header;
use titan_spec::batch::{Batch, Job, Lists, Source, SourceKind, Values as JobValues};
use titan_store::intake::Intake;
use titan_store::request::{MAX_REQUEST_BYTES, added_bytes};
use titan_store::values;

use super::control::Target;
use super::map::{lists, sources};
use crate::exit::Failure;
use crate::tell::warnings;

/// Limits on what one command adds.
const MAX_TASKS: usize = 1_000_000;
const MAX_BYTES: usize = 256 << 20;
const ATTEMPT: &str = "add values to";

/// Add values to a running map
#[derive(Debug, Args)]
#[command(after_help = ADD_EXAMPLES)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    target: Target,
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

pub(super) fn run(args: &AddArgs) -> Result<u8, Failure> {
    let handle = args.target.find()?;
    let batch = handle.partial_specification()?.batch;
    let in_context = |error: Error| Error {
        problem: format!("cannot {ATTEMPT} batch {}: {}", handle.stored.id, error.problem),
        ..error
    };
    let original = map_of(&batch).map_err(in_context)?;
    let sources = sources(args, original).map_err(in_context)?;
    let (lists, intake) = lists::open_pipes(Lists { sources, ..original.clone() }, MAX_BYTES as u64)?;
    let values = read(&lists, intake.as_ref()).map_err(in_context)?;
    if values.is_empty() {
        return Err(in_context(Error::usage("the input has no values")).into());
    }
    handle.add_values(ATTEMPT, &batch, &values)?;
    args.target.confirm(&handle, "add", &format!("added {}", counted(values.len() as u64, "task")))
}

fn map_of(batch: &Batch) -> Result<&Lists, Error> {
    match &batch.jobs[..] {
        [Job { values: JobValues::Lists(lists), .. }] if lists.splitting.is_none() => Ok(lists),
        _ => Err(Error::usage("it is not a map over values").with_hint(
            "start another batch; 'titan add' does not work with batch files, 'titan run', --pipe, --pipepart or \
             --each-host",
        )),
    }
}

/// Returns the sources on the command line, which must be as many as the map has.
fn sources(args: &AddArgs, original: &Lists) -> Result<Vec<Source>, Error> {
    let source = |kind| Source { kind, is_linked: false };
    let (plain, separated) = sources::split(&args.values, OsStr::new(":::"), None);
    let mut all: Vec<Source> = args.arg_files.iter().map(|name| source(SourceKind::File(name.clone()))).collect();
    if !plain.is_empty() {
        all.push(source(SourceKind::Values(plain.into_iter().map(OsString::into_encoded_bytes).collect())));
    }
    all.extend(separated);
    if all.is_empty() {
        all.push(source(SourceKind::File("-".into())));
    }
    if original.reading.skips_empty {
        sources::remove_empty(&mut all);
    }
    let wanted = original.sources.len();
    if all.len() != wanted {
        let has = counted(wanted as u64, "input source");
        let given = all.len();
        let hint = format!("pass the values of each source: titan add BATCH{}", " ::: VALUE…".repeat(wanted));
        return Err(Error::usage(format!("the map has {has}, not {given}")).with_hint(hint));
    }
    all.iter_mut().zip(&original.sources).for_each(|(source, own)| source.is_linked |= own.is_linked);
    Ok(all)
}

/// Reads the values of all tasks, so that a bad one adds none.
fn read(lists: &Lists, pipe: Option<&Intake>) -> Result<Vec<Values>, Error> {
    pipe.into_iter().for_each(Intake::set_dry_run);
    let tasks = values::open(lists, Path::new(""), pipe, &warnings(true))?;
    check_header(lists, &tasks.headers)?;
    let mut all = Vec::new();
    let mut bytes = 0;
    for values in tasks.problem.map(Err).into_iter().chain(tasks.values) {
        let values = values?;
        if added_bytes(&values) > MAX_REQUEST_BYTES {
            let number = all.len() + 1;
            return Err(Error::usage(format!("the values of added task {number} are too long for a command line")));
        }
        bytes += added_bytes(&values);
        if all.len() == MAX_TASKS || bytes > MAX_BYTES {
            let problem = format!("the values exceed {MAX_TASKS} tasks or {}", human_size(MAX_BYTES as u64));
            return Err(Error::usage(problem).with_hint("add them in parts, or start another batch"));
        }
        all.push(values);
    }
    Ok(all)
}

/// The command refers to columns by position, so other names or another order would run the wrong commands.
fn check_header(lists: &Lists, headers: &[Header]) -> Result<(), Error> {
    let names: Vec<Vec<u8>> = headers.iter().flat_map(Header::names).cloned().collect();
    if lists.names.is_empty() || names.is_empty() || names == lists.names {
        return Ok(());
    }
    let [wanted, found] =
        [&lists.names, &names].map(|names| printable(&String::from_utf8_lossy(&names.join(&b", "[..]))));
    let error = Error::usage(format!("the header has the columns '{found}', but the map has '{wanted}'"));
    Err(error.with_hint("start the values with the same header as the map's"))
}
