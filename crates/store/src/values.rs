//! Reads a job's values from its sources: literal values, files or piped input. At most one source is a [`SavedPipe`],
//! which is saved to disk while it is read.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use titan_config::text::printable;
use titan_config::values::columns::ColumnFormat;
use titan_config::values::combine::{OpenedSource, TaskInputs, ValueRow, ValueRows, combine};
use titan_config::values::records::SkipRead;
use titan_config::values::split::InputChunk;
use titan_config::values::{ValuesError, WarningHandler};
use titan_config::{Error, encoding};
use titan_spec::batch::{ListSource, ListSourceKind, ValueLists};
use titan_spec::paths::UnreadableInput;

use crate::saved_pipe::{PipeFraming, SavedPipe};

/// Opens all value sources and combines them into task inputs. `saved_pipe` backs the pipe source, if there is one.
///
/// Fails if a source is unreadable or the sources cannot be combined.
pub fn open(
    lists: &ValueLists,
    base_dir: &Path,
    saved_pipe: Option<&SavedPipe>,
    warn: &WarningHandler,
) -> Result<TaskInputs, Error> {
    if lists.split_rules.is_some() {
        let values = read_chunks(lists, base_dir, saved_pipe, None)?;
        return Ok(TaskInputs {
            task_count: None,
            values_per_task: Some(0),
            headers: Vec::new(),
            early_error: None,
            values,
        });
    }
    // A linked source is paired with the previous source value by value, instead of forming all combinations.
    let open_with_link_flag =
        |source: &ListSource| Ok((open_source(lists, &source.kind, base_dir, saved_pipe)?, source.is_linked));
    let sources = lists.sources.iter().map(open_with_link_flag).collect::<Result<_, Error>>()?;
    let mut task_inputs = combine(sources, &lists.read_options, warn)?;
    // Titan 0.1.0 split values into columns only after combining the sources.
    if let Some(separator) = lists.legacy_options.as_ref().and_then(|legacy| legacy.separator.clone()) {
        let column_format = ColumnFormat::literal(separator);
        let split_into_columns =
            move |values: ValueRow| values.iter().flat_map(|value| column_format.split(value)).collect();
        task_inputs.values = Box::new(task_inputs.values.map(move |values| values.map(&split_into_columns)));
    }
    if task_inputs.early_error.is_none()
        && let Some(seed) = lists.legacy_shuffle_seed
    {
        let values = shuffle_rows(task_inputs.values, seed)?;
        task_inputs.task_count = Some(values.len() as u64);
        task_inputs.values = Box::new(values.into_iter().map(Ok));
    }
    Ok(lists.apply_packing(task_inputs))
}

/// Returns how the data of the pipe source is delimited.
pub fn pipe_framing(lists: &ValueLists) -> PipeFraming {
    match &lists.split_rules {
        Some(split_rules) => PipeFraming::Chunks { final_byte: split_rules.terminator_byte() },
        None => PipeFraming::Lines { terminator: lists.read_options.delimiter.last_byte() },
    }
}

/// Splits the job's only source into chunks, one per task. Starts after `previous_chunk` if it is given.
pub fn read_chunks(
    lists: &ValueLists,
    base_dir: &Path,
    saved_pipe: Option<&SavedPipe>,
    previous_chunk: Option<InputChunk>,
) -> Result<ValueRows, Error> {
    let source = lists.sources.first().map(|source| &source.kind);
    let (split_rules, name, input): (_, _, Box<dyn SkipRead + Send>) = match (&lists.split_rules, source, saved_pipe) {
        (Some(split_rules), Some(ListSourceKind::Pipe { name }), Some(saved_pipe)) => {
            (split_rules, name.clone(), Box::new(saved_pipe.reader()))
        }
        (Some(split_rules), Some(ListSourceKind::File(path)), _) => {
            let file =
                File::open(base_dir.join(path)).map_err(|source| UnreadableInput { path: path.clone(), source })?;
            (split_rules, printable(&path.to_string_lossy()), Box::new(file))
        }
        _ => return Err(Error::usage("the saved input of the batch is missing")),
    };
    let saved_pipe = saved_pipe.cloned();
    Ok(Box::new(split_rules.chunks(input, previous_chunk).map(move |chunk| {
        let chunk = chunk.map_err(|source| ValuesError::Split { name: name.clone(), source })?;
        if let Some(saved_pipe) = &saved_pipe {
            saved_pipe.retain_chunk(&chunk);
        }
        Ok(chunk.to_values())
    })))
}

fn open_source(
    lists: &ValueLists,
    kind: &ListSourceKind,
    base_dir: &Path,
    saved_pipe: Option<&SavedPipe>,
) -> Result<OpenedSource, Error> {
    let (name, is_file, reader): (String, bool, Box<dyn BufRead + Send>) = match kind {
        ListSourceKind::Values(values) => return Ok(OpenedSource::Literal(values.clone())),
        ListSourceKind::File(path) => {
            let reader = open_file(base_dir, path).map_err(|error| read_error(&path.display().to_string(), &error))?;
            (printable(&path.to_string_lossy()), true, Box::new(reader))
        }
        ListSourceKind::BufferedPipe { name, text } => (name.clone(), false, Box::new(Cursor::new(text.clone()))),
        ListSourceKind::Pipe { name } => match saved_pipe {
            Some(saved_pipe) => (name.clone(), false, Box::new(BufReader::new(saved_pipe.reader()))),
            None => (name.clone(), false, Box::new(BufReader::new(UnsavedPipe))),
        },
    };
    let reader = if lists.legacy_options.is_some() { reader } else { Box::new(encoding::BomReader::new(reader)) };
    Ok(OpenedSource::Reader { name, reader, is_file })
}

fn open_file(base_dir: &Path, path: &Path) -> io::Result<BufReader<File>> {
    let file = File::open(base_dir.join(path))?;
    if file.metadata().is_ok_and(|metadata| metadata.is_dir()) {
        Err(io::ErrorKind::IsADirectory.into())
    } else {
        Ok(BufReader::new(file))
    }
}

/// Builds the error for a source that cannot be read.
pub fn read_error(name: &str, error: &io::Error) -> Error {
    let usage_error = Error::usage(format!("cannot read values from {name}: {error}"));
    match error.kind() {
        io::ErrorKind::NotFound => {
            usage_error.with_hint("use ':::' before literal values and '::::' before files that contain values")
        }
        _ => usage_error,
    }
}

/// Placeholder for a pipe whose input was not saved. Every read fails.
struct UnsavedPipe;

impl Read for UnsavedPipe {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        let message = "an older version of Titan read only part of the input and did not save the rest; run the \
             remaining values as a new batch";
        Err(io::Error::other(message))
    }
}

/// Shuffles the rows as the releases before format 5 did, because a resumed batch shuffles its values again.
fn shuffle_rows(rows: ValueRows, seed: u64) -> Result<Vec<ValueRow>, Error> {
    let mut rows = rows.collect::<Result<Vec<_>, _>>()?;
    let mut rng = SplitMix64::seed_from_u64(seed);
    for i in (1..rows.len()).rev() {
        let j = rng.next_u64() % (i as u64 + 1);
        rows.swap(i, j as usize);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shuffle_order_is_stable_across_releases() {
        for (seed, expected_order) in [(0, b"6329814705"), (42, b"0958647213"), (u64::MAX, b"3427508196")] {
            let digits = (b'0'..=b'9').map(|digit| Ok(vec![vec![digit]]));
            assert_eq!(shuffle_rows(Box::new(digits), seed).unwrap().concat().concat(), expected_order);
        }
    }
}
