//! Reads the values of a job from its lists, one of which may be the batch's saved pipe.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use titan_config::text::printable;
use titan_config::values::columns::Columns;
use titan_config::values::combine::{Opened, Rows, Tasks, Values, combine};
use titan_config::values::records::Skip;
use titan_config::values::split::Chunk;
use titan_config::values::{ValuesError, Warn};
use titan_config::{Error, saved};
use titan_spec::batch::{Lists, Source, SourceKind};
use titan_spec::paths::UnreadableInput;

use crate::intake::{Framing, Intake};

/// Opens all sources. `intake` is the pipe among them.
///
/// # Errors
/// A source can't be read, or the sources don't go together.
pub fn open(lists: &Lists, folder: &Path, intake: Option<&Intake>, warn: &Warn) -> Result<Tasks, Error> {
    if lists.splitting.is_some() {
        let values = chunks(lists, folder, intake, None)?;
        return Ok(Tasks { total: None, width: Some(0), headers: Vec::new(), problem: None, values });
    }
    let open = |source: &Source| Ok((open_one(lists, &source.kind, folder, intake)?, source.is_linked));
    let opened = lists.sources.iter().map(open).collect::<Result<_, Error>>()?;
    let mut tasks = combine(opened, &lists.reading, warn)?;
    if let Some(separator) = lists.earlier.as_ref().and_then(|earlier| earlier.separator.clone()) {
        let columns = Columns::text(separator);
        let split = move |values: Values| values.iter().flat_map(|value| columns.split(value)).collect();
        tasks.values = Box::new(tasks.values.map(move |values| values.map(&split)));
    }
    if let Some(seed) = lists.shuffle.filter(|_| tasks.problem.is_none()) {
        let values = shuffled(tasks.values, seed)?;
        tasks.total = Some(values.len() as u64);
        tasks.values = Box::new(values.into_iter().map(Ok));
    }
    Ok(lists.packed(tasks))
}

/// Returns how the pipe among the sources is saved.
pub fn framing(lists: &Lists) -> Framing {
    match &lists.splitting {
        Some(splitting) => Framing::Chunks { final_byte: splitting.final_byte() },
        None => Framing::Lines { end: lists.reading.end.last_byte() },
    }
}

/// Returns the chunks of a split source that come after the given one.
pub fn chunks(lists: &Lists, folder: &Path, intake: Option<&Intake>, after: Option<Chunk>) -> Result<Rows, Error> {
    let source = lists.sources.first().map(|source| &source.kind);
    let (splitting, name, input): (_, _, Box<dyn Skip + Send>) = match (&lists.splitting, source, intake) {
        (Some(splitting), Some(SourceKind::Pipe { name }), Some(intake)) => {
            (splitting, name.clone(), Box::new(intake.reader()))
        }
        (Some(splitting), Some(SourceKind::File(path)), _) => {
            let file =
                File::open(folder.join(path)).map_err(|source| UnreadableInput { path: path.clone(), source })?;
            (splitting, printable(&path.to_string_lossy()), Box::new(file))
        }
        _ => return Err(Error::usage("the saved input of the batch is missing")),
    };
    let intake = intake.cloned();
    Ok(Box::new(splitting.chunks(input, after).map(move |chunk| {
        let chunk = chunk.map_err(|source| ValuesError::Split { name: name.clone(), source })?;
        intake.iter().for_each(|intake| intake.retain(&chunk));
        Ok(chunk.to_values())
    })))
}

fn open_one(lists: &Lists, kind: &SourceKind, folder: &Path, intake: Option<&Intake>) -> Result<Opened, Error> {
    let (name, is_file, reader): (String, bool, Box<dyn BufRead + Send>) = match kind {
        SourceKind::Values(values) => return Ok(Opened::Known(values.clone())),
        SourceKind::File(path) => {
            let reader = open_file(folder, path).map_err(|error| unread(&path.display().to_string(), &error))?;
            (printable(&path.to_string_lossy()), true, Box::new(reader))
        }
        SourceKind::Text { name, text } => (name.clone(), false, Box::new(Cursor::new(text.clone()))),
        SourceKind::Pipe { name } => match intake {
            Some(intake) => (name.clone(), false, Box::new(BufReader::new(intake.reader()))),
            None => (name.clone(), false, Box::new(BufReader::new(Gone))),
        },
    };
    let reader = if lists.earlier.is_some() { reader } else { Box::new(saved::Reader::new(reader)) };
    Ok(Opened::Lines { name, reader, is_file })
}

fn open_file(folder: &Path, path: &Path) -> io::Result<BufReader<File>> {
    let file = File::open(folder.join(path))?;
    match file.metadata().is_ok_and(|data| data.is_dir()) {
        true => Err(io::ErrorKind::IsADirectory.into()),
        false => Ok(BufReader::new(file)),
    }
}

/// Makes the error for a source that can't be read.
pub fn unread(name: &str, error: &io::Error) -> Error {
    let problem = Error::usage(format!("cannot read values from {name}: {error}"));
    match error.kind() {
        io::ErrorKind::NotFound => {
            problem.with_hint("use ':::' before literal values and '::::' before files that contain values")
        }
        _ => problem,
    }
}

/// Stands for the rest of a pipe that was read and not kept. Reading it is an error.
struct Gone;

impl Read for Gone {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        let problem = "an older version of Titan read only part of the input and did not save the rest; run the \
             remaining values as a new batch";
        Err(io::Error::other(problem))
    }
}

/// The order for a seed must never change, because a resumed batch shuffles its values again.
fn shuffled(values: Rows, seed: u64) -> Result<Vec<Values>, Error> {
    let mut all = values.collect::<Result<Vec<_>, _>>()?;
    let mut random = SplitMix64::seed_from_u64(seed);
    for last in (1..all.len()).rev() {
        let other = random.next_u64() % (last as u64 + 1);
        all.swap(last, other as usize);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_order_of_earlier_releases() {
        for (seed, order) in [(0, b"6329814705"), (42, b"0958647213"), (u64::MAX, b"3427508196")] {
            let digits = (b'0'..=b'9').map(|digit| Ok(vec![vec![digit]]));
            assert_eq!(shuffled(Box::new(digits), seed).unwrap().concat().concat(), order);
        }
    }
}
