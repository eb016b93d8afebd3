//! Turns sources and options into lists of values, and opens the pipe among them.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use titan_config::text::printable;
use titan_config::units::human_size;
use titan_config::values::columns::{Columns, NoSeparator};
use titan_config::values::combine::{Filter, Reading};
use titan_config::values::lines::End;
use titan_spec::batch::{Lists, Source, SourceKind};
use titan_store::intake::Intake;
use titan_store::values;
use titan_store::values::unread;

use super::args::{MapArgs, ValueOptions};
use super::split::Shared;
use crate::exit::{self, Failure};

/// Makes the lists of a new batch, and returns the pipe that is read while it runs.
pub(super) fn of(args: &MapArgs, sources: Vec<Source>, slots: usize) -> Result<(Lists, Option<Intake>), Failure> {
    let options = &args.values;
    let reading = reading(options)?;
    check(&sources, args)?;
    let file_bytes = match sources.first().map(|source| &source.kind) {
        Some(SourceKind::File(path)) if path != "-" => fs::metadata(path).map_or(0, |metadata| metadata.len()),
        _ => 0,
    };
    let splitting = args.split.rules(&Shared {
        records_per_task: options.max_args,
        header: options.header.as_deref(),
        is_csv: options.csv,
        separator: options.colsep.as_ref(),
        end: reading.end.clone(),
        bytes_per_slot: file_bytes / slots.max(1) as u64,
    })?;
    let shuffle = options.shuf.then(seed);
    let lists = Lists { sources, reading, shuffle, earlier: None, splitting, packing: None, names: Vec::new() };
    open_pipes(lists, u64::MAX)
}

/// Opens the pipes among the sources. If a pipe is the only source, it is returned unread. Otherwise the text of each pipe
/// becomes a part of the lists, and must not exceed `max_bytes`.
pub(crate) fn open_pipes(mut lists: Lists, max_bytes: u64) -> Result<(Lists, Option<Intake>), Failure> {
    while let Some(name) = read_once(&lists.sources) {
        let (shown, pipe) = open_pipe(&name)?;
        if lists.sources.len() == 1 && lists.shuffle.is_none() {
            let intake = Intake::begin(&shown, values::framing(&lists), pipe);
            lists.sources[0].kind = SourceKind::Pipe { name: shown };
            return Ok((lists, Some(intake)));
        }
        let mut text = Vec::new();
        pipe.take(max_bytes.saturating_add(1)).read_to_end(&mut text).map_err(|error| unread(&shown, &error))?;
        if text.len() as u64 > max_bytes {
            let problem = format!("the values from {shown} exceed {}", human_size(max_bytes));
            return Err(Failure::hinted(exit::USAGE, problem, "pass them in parts"));
        }
        for source in lists.sources.iter_mut().filter(|source| source.kind == SourceKind::File(name.clone())) {
            source.kind = SourceKind::Text { name: shown.clone(), text: text.clone() };
        }
    }
    Ok((lists, None))
}

/// Opens a pipe. Returns its name for people too.
fn open_pipe(name: &Path) -> Result<(String, File), Failure> {
    let is_stdin = name.as_os_str() == "-";
    let shown = if is_stdin { "stdin".to_owned() } else { printable(&name.to_string_lossy()) };
    if is_stdin && io::stdin().is_terminal() {
        crate::tell::to_stderr("titan: reading values from the terminal, one per line; press Ctrl-D to finish");
    }
    match crate::tell::open_values(name) {
        Ok(pipe) => Ok((shown, pipe)),
        Err(error) => Err(unread(&shown, &error).into()),
    }
}

/// Returns the source that can be read only once: stdin, or else the first other pipe.
pub(crate) fn read_once(sources: &[Source]) -> Option<PathBuf> {
    let names = sources.iter().filter_map(|source| match &source.kind {
        SourceKind::File(name) => Some(name),
        _ => None,
    });
    names.clone().find(|name| *name == "-").or_else(|| names.clone().find(|name| is_read_once(name))).cloned()
}

/// Checks whether a file gives its bytes only once, as a pipe does, and may not have them yet.
fn is_read_once(name: &Path) -> bool {
    name.as_os_str().as_bytes().starts_with(b"/dev/fd/")
        || fs::metadata(name).is_ok_and(|data| !data.is_file() && !data.is_dir())
}

/// Refuses stdin as more than one source, or as a source and the stdin of tasks.
fn check(sources: &[Source], args: &MapArgs) -> Result<(), Failure> {
    let of_stdin = sources.iter().filter(|source| source.kind == SourceKind::File("-".into())).count();
    if of_stdin > 1 {
        return Err(Failure::plain(exit::USAGE, "stdin cannot be used for more than one source"));
    }
    let of_tasks = args.process.stdin.as_deref().map(OsStrExt::as_bytes).unwrap_or_default();
    if of_tasks.starts_with(b"/dev/fd/") || of_tasks.starts_with(b"/proc/self/fd/") {
        let hint = "pipe the data to Titan instead, and every task will receive a copy: … | titan map --stdin - …";
        return Err(Failure::hinted(
            exit::USAGE,
            "--stdin: tasks cannot read this pipe, because only the local titan process can access it",
            hint,
        ));
    }
    if of_stdin == 1 && args.process.stdin.as_deref() == Some(OsStr::new("-")) {
        let hint = "pass the values as arguments (::: a b c) or in a file (:::: FILE)";
        return Err(Failure::hinted(exit::USAGE, "stdin cannot be used for both the values and --stdin", hint));
    }
    Ok(())
}

pub(crate) fn reading(options: &ValueOptions) -> Result<Reading, Failure> {
    let columns = columns(options)?;
    Ok(Reading {
        end: end(options, columns.is_some())?,
        skips_empty: options.no_run_if_empty,
        columns,
        has_header: options.header.is_some(),
        at_once: options.max_args.filter(|_| !options.is_packed()).map_or(1, |count| count.max(1) as usize),
        links_all: options.link,
        filter: Filter {
            trims_start: options.trim.as_ref().is_some_and(|sides| sides.contains('l')),
            trims_end: options.trim.as_ref().is_some_and(|sides| sides.contains('r')),
            end_marker: options.eof.clone(),
        },
    })
}

/// Returns the end of a value, or of a row if there are columns.
pub(crate) fn end(options: &ValueOptions, has_columns: bool) -> Result<End, Failure> {
    Ok(match options.delimiter.as_deref() {
        _ if options.nul => End::Text(vec![0]),
        None | Some("\\n") if has_columns => End::Line,
        None => End::Newline,
        Some(text) => End::typed(text).ok_or_else(|| {
            let problem = format!("invalid --delimiter '{}'", printable(text));
            Failure::hinted(exit::USAGE, problem, "use literal characters or the escapes \\n, \\r, \\t, \\0 and \\x1e")
        })?,
    })
}

fn columns(options: &ValueOptions) -> Result<Option<Columns>, Failure> {
    if options.colsep.is_none() && !options.csv {
        return Ok(options.header.is_some().then(Columns::tabs));
    }
    let separator = options.colsep.as_deref().map(OsStrExt::as_bytes);
    let refuse = |NoSeparator { problem, hint }| Failure::hinted(exit::USAGE, problem, hint);
    Columns::typed(separator, options.csv).map(Some).map_err(refuse)
}

/// Returns a random seed for the order of `--shuf`.
fn seed() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(0)
}
