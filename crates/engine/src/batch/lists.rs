//! Lists and tables that values are read from while a batch runs.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::files::contents::cannot;
use crate::intake::{Framing, Intake};
use titan_config::pattern::packing::Packing;
use titan_config::text::printable;
use titan_config::values::Warn;
use titan_config::values::columns::Columns;
use titan_config::values::combine::{Opened, Reading, Rows, Tasks, Values, combine};
use titan_config::values::records::Skip;
use titan_config::values::split::{Chunk, Splitting};
use titan_config::{Error, as_text, saved};

/// Maximum number of combinations that are packed ahead, in order to count the tasks.
const MAX_COUNTED_VALUES: u64 = 1_000_000;

/// Sources of values, and the rules for making tasks of them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Lists {
    /// The sources, in order.
    pub sources: Vec<Source>,
    /// Rule that makes values of their text.
    pub reading: Reading,
    /// Seed of the random order in which tasks run. None: they run in the order of the values.
    pub shuffle: Option<u64>,
    /// Set for a batch that titan 0.1.0 began, whose values stay the same when it is resumed.
    #[serde(default)]
    pub earlier: Option<Earlier>,
    /// If set, the only source is split into chunks, and a task's values are the position of its chunk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub splitting: Option<Splitting>,
    /// If set, each task gets as many values as fit on its command line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packing: Option<Packing>,
    /// The column names in the headers of the sources. Added values must have the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "as_text")]
    pub names: Vec<Vec<u8>>,
}

/// Rules of titan 0.1.0: a byte-order mark is a part of the first value, and values are cut last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Earlier {
    /// Text between two columns.
    #[serde(with = "as_text")]
    pub separator: Option<Vec<u8>>,
}

/// A source of values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub kind: SourceKind,
    /// True if the source is taken in step with the one before, not multiplied by it.
    pub is_linked: bool,
}

/// The kinds of sources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceKind {
    /// These values.
    Values(#[serde(with = "as_text")] Vec<Vec<u8>>),
    /// The lines of a file.
    File(#[serde(with = "as_text")] PathBuf),
    /// The lines of a pipe that was read to its end before the batch began.
    Text {
        /// Name of the pipe, for people.
        name: String,
        #[serde(with = "as_text")]
        text: Vec<u8>,
    },
    /// The lines of a pipe that is read while the batch runs, and kept in the batch's directory.
    Pipe {
        /// Name of the pipe, for people.
        name: String,
    },
}

impl Lists {
    /// Returns the name of the pipe that all values come from, if they come from one.
    pub fn pipe(&self) -> Option<&str> {
        self.sources.iter().find_map(|source| match &source.kind {
            SourceKind::Pipe { name } => Some(&name[..]),
            _ => None,
        })
    }

    /// True if values are read as tasks are needed, so that nobody knows before how many there are.
    pub fn is_read_slowly(&self) -> bool {
        let is_read = |source: &Source| !matches!(source.kind, SourceKind::Values(_));
        self.shuffle.is_none() && self.sources.len() == 1 && self.sources.iter().any(is_read)
    }

    /// Opens all sources. `intake` is the pipe among them.
    ///
    /// # Errors
    /// A source can't be read, or the sources don't go together.
    pub fn open(&self, folder: &Path, intake: Option<&Intake>, warn: &Warn) -> Result<Tasks, Error> {
        if self.splitting.is_some() {
            let values = self.chunks(folder, intake, None)?;
            return Ok(Tasks { total: None, width: Some(0), headers: Vec::new(), problem: None, values });
        }
        let open = |source: &Source| Ok((self.open_one(&source.kind, folder, intake)?, source.is_linked));
        let opened = self.sources.iter().map(open).collect::<Result<_, Error>>()?;
        let mut tasks = combine(opened, &self.reading, warn).map_err(Error::asked)?;
        if let Some(separator) = self.earlier.as_ref().and_then(|earlier| earlier.separator.clone()) {
            let columns = Columns::text(separator);
            let split = move |values: Values| values.iter().flat_map(|value| columns.split(value)).collect();
            tasks.values = Box::new(tasks.values.map(move |values| values.map(&split)));
        }
        if let Some(seed) = self.shuffle.filter(|_| tasks.problem.is_none()) {
            let values = shuffled(tasks.values, seed)?;
            (tasks.total, tasks.values) = (Some(values.len() as u64), Box::new(values.into_iter().map(Ok)));
        }
        Ok(self.packed(tasks))
    }

    /// Applies the packing, if there is one.
    pub fn packed(&self, tasks: Tasks) -> Tasks {
        let Some(packing) = &self.packing else { return tasks };
        let values = packing.pack(tasks.values);
        // Values that are known are in memory already, so their tasks can be counted.
        if self.is_read_slowly() || tasks.total.is_none_or(|total| total > MAX_COUNTED_VALUES) {
            return Tasks { total: None, values, ..tasks };
        }
        let all: Vec<_> = values.collect();
        Tasks { total: Some(all.len() as u64), values: Box::new(all.into_iter()), ..tasks }
    }

    /// Returns how the pipe among the sources is saved.
    pub fn framing(&self) -> Framing {
        match &self.splitting {
            Some(splitting) => Framing::Chunks { final_byte: splitting.final_byte() },
            None => Framing::Lines { end: self.reading.end.last_byte() },
        }
    }

    /// Returns the chunks of a split source that come after the given one.
    pub(crate) fn chunks(&self, folder: &Path, intake: Option<&Intake>, after: Option<Chunk>) -> Result<Rows, Error> {
        let source = self.sources.first().map(|source| &source.kind);
        let (splitting, name, input): (_, _, Box<dyn Skip + Send>) = match (&self.splitting, source, intake) {
            (Some(splitting), Some(SourceKind::Pipe { name }), Some(intake)) => {
                (splitting, name.clone(), Box::new(intake.reader()))
            }
            (Some(splitting), Some(SourceKind::File(path)), _) => {
                let file = File::open(folder.join(path)).map_err(|error| Error::asked(cannot(path, &error)))?;
                (splitting, printable(&path.to_string_lossy()), Box::new(file))
            }
            _ => return Err(Error::asked("the saved input of the batch is missing")),
        };
        let intake = intake.cloned();
        Ok(Box::new(splitting.chunks(input, after).map(move |chunk| {
            let chunk = chunk.map_err(|error| format!("cannot split {name}: {error}"))?;
            intake.iter().for_each(|intake| intake.retain(&chunk));
            Ok(chunk.to_values())
        })))
    }

    fn open_one(&self, kind: &SourceKind, folder: &Path, intake: Option<&Intake>) -> Result<Opened, Error> {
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
        let reader = if self.earlier.is_some() { reader } else { Box::new(saved::Reader::new(reader)) };
        Ok(Opened::Lines { name, reader, is_file })
    }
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
    let problem = Error::asked(format!("cannot read values from {name}: {error}"));
    match error.kind() {
        io::ErrorKind::NotFound => {
            problem.with_remedy("use ':::' before literal values and '::::' before files that contain values")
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

fn shuffled(values: Rows, seed: u64) -> Result<Vec<Values>, Error> {
    let mut all = values.collect::<Result<Vec<_>, _>>().map_err(Error::asked)?;
    let mut state = seed;
    for last in (1..all.len()).rev() {
        let other = next_random(&mut state) % (last as u64 + 1);
        all.swap(last, other as usize);
    }
    Ok(all)
}

/// Returns the next number of SplitMix64 (Steele, Lea, Flood 2014), which gives the same order for the same seed in every build.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
