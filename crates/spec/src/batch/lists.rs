//! Lists and tables that values are read from while a batch runs.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::pattern::packing::Packing;
use titan_config::values::combine::{Reading, Tasks};
use titan_config::values::split::Splitting;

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
}
