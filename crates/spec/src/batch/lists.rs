//! Lists and tables from which a job's values are read while the batch runs.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::templates::packing::PackingLimits;
use titan_config::values::combine::{TaskInputs, ValueReadOptions};
use titan_config::values::split::SplitRules;

/// Maximum number of tasks that [`ValueLists::apply_packing`] merges up front, in order to count the merged tasks.
const MAX_EAGERLY_PACKED_TASKS: u64 = 1_000_000;

/// The sources of a job's values, and the options for turning them into tasks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ValueLists {
    pub sources: Vec<ListSource>,
    /// How the text of a source is parsed into values.
    #[serde(rename = "reading")]
    pub read_options: ValueReadOptions,
    /// Takes the place of [`ValueReadOptions::shuffle_seed`] in batches before format 5, which shuffled in memory.
    #[serde(rename = "shuffle")]
    pub legacy_shuffle_seed: Option<u64>,
    /// Set only for batches that were started by Titan 0.1.0, so that resuming them yields the same values.
    #[serde(rename = "earlier")]
    pub legacy_options: Option<LegacyListOptions>,
    /// If set, the single source is split into chunks, and a task's values hold the position of its chunk.
    #[serde(rename = "splitting")]
    pub split_rules: Option<SplitRules>,
    /// If set, values are *packed*: each task gets as many values as fit on its command line.
    pub packing: Option<PackingLimits>,
    /// The column names from the sources' headers. Values that are added later must have the same columns.
    #[serde(default, with = "as_text")]
    #[serde(rename = "names")]
    pub column_names: Vec<Vec<u8>>,
}

/// Reproduces how Titan 0.1.0 read lists.
///
/// That version kept a byte order mark as part of the first value, and split values into columns only after combining
/// the sources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyListOptions {
    /// The column separator.
    #[serde(with = "as_text")]
    pub separator: Option<Vec<u8>>,
}

/// One source of values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSource {
    pub kind: ListSourceKind,
    /// Whether this source is zipped with the previous one, instead of forming a Cartesian product with it.
    pub is_linked: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ListSourceKind {
    /// Literal values.
    Values(#[serde(with = "as_text")] Vec<Vec<u8>>),
    /// The lines of a file.
    File(#[serde(with = "as_text")] PathBuf),
    /// The lines of a pipe that was read to EOF before the batch started.
    #[serde(rename = "text")]
    BufferedPipe {
        /// Display name of the pipe.
        name: String,
        #[serde(with = "as_text")]
        text: Vec<u8>,
    },
    /// The lines of a pipe that is read while the batch runs, and saved in the batch directory.
    Pipe {
        /// Display name of the pipe.
        name: String,
    },
}

impl ValueLists {
    /// Returns the name of the pipe that is read while the batch runs, if any.
    pub fn pipe_name(&self) -> Option<&str> {
        self.sources.iter().find_map(|source| match &source.kind {
            ListSourceKind::Pipe { name } => Some(&name[..]),
            _ => None,
        })
    }

    pub fn is_shuffled(&self) -> bool {
        self.read_options.shuffle_seed.or(self.legacy_shuffle_seed).is_some()
    }

    /// Returns `true` if values are read on demand, so that the task count is not known in advance.
    ///
    /// Only a single file or pipe can be streamed: shuffling values or combining several sources requires reading them
    /// first.
    pub fn is_streamed(&self) -> bool {
        let is_file_or_pipe = |source: &ListSource| !matches!(source.kind, ListSourceKind::Values(_));
        !self.is_shuffled() && self.sources.len() == 1 && self.sources.iter().any(is_file_or_pipe)
    }

    /// Returns `true` if the only source is a file that two readers can read independently. On macOS, those of
    /// `/dev/stdin` share their offset.
    pub fn is_one_regular_file(&self) -> bool {
        matches!(&self.sources[..], [ListSource { kind: ListSourceKind::File(path), .. }] if !path.starts_with("/dev/stdin"))
    }

    /// Merges consecutive tasks so that each gets as many values as fit, if packing is enabled.
    pub fn apply_packing(&self, task_inputs: TaskInputs) -> TaskInputs {
        let Some(packing) = &self.packing else { return task_inputs };
        let values = packing.pack(task_inputs.values);
        // Unless they are streamed, the values are already in memory and can be packed eagerly to count the tasks.
        if self.is_streamed() || task_inputs.task_count.is_none_or(|task_count| task_count > MAX_EAGERLY_PACKED_TASKS) {
            return TaskInputs { task_count: None, values, ..task_inputs };
        }
        let packed_values: Vec<_> = values.collect();
        TaskInputs {
            task_count: Some(packed_values.len() as u64),
            values: Box::new(packed_values.into_iter()),
            ..task_inputs
        }
    }
}
