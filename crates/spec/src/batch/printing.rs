//! How the output of a batch is printed and kept.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::pattern::Pattern;

/// Rules for printing and keeping the output of tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredPrinting", into = "StoredPrinting")]
pub struct Printing {
    pub tasks: TaskOutput,
    /// True if the summary is printed as a JSON object.
    pub json: bool,
    /// Folder for the output of each task, and a table of all of them.
    pub results: Option<PathBuf>,
    /// Log of the tasks, with GNU parallel's columns.
    pub joblog: Option<PathBuf>,
    /// File for a page that tells how the batch went.
    pub report: Option<PathBuf>,
    /// File for figures that a monitoring system reads.
    pub metrics: Option<PathBuf>,
    /// Shell command that gets the JSON summary when the batch finishes.
    pub on_finish: Option<String>,
    pub progress: ProgressMode,
    pub verbosity: Verbosity,
}

/// What is printed of each task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskOutput {
    /// Its whole output, when it has finished.
    Grouped { order: Order, tag: Tag, destination: Destination },
    /// The lines of every attempt, as they arrive.
    Lines { tag: Tag },
    /// A JSON object, when it has finished. The object is printed even with `--no-output`, which `is_mute` records.
    Json { order: Order, is_mute: bool },
}

/// The order in which finished tasks are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Completion,
    Input,
}

/// The prefix of each line of output. A tab follows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tag {
    None,
    Values,
    Pattern(Pattern),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// Titan's stdout and stderr.
    Console,
    /// Stdout is saved in a file in this directory, and the file's path is printed instead.
    Files(PathBuf),
    Nowhere,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verbosity {
    /// Only errors are shown.
    Quiet,
    /// The number of `-v`.
    Level(u8),
}

/// Way in which progress is shown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgressMode {
    /// Bars on a terminal, lines elsewhere.
    #[default]
    Auto,
    /// Bars.
    Bar,
    /// Lines, at growing distances.
    Plain,
    /// Events, one JSON object a line.
    Json,
    /// Nothing.
    None,
}

impl Default for TaskOutput {
    fn default() -> Self {
        Self::grouped(Order::Completion, Tag::None)
    }
}

impl TaskOutput {
    /// Returns grouped output on the console.
    pub fn grouped(order: Order, tag: Tag) -> Self {
        Self::Grouped { order, tag, destination: Destination::Console }
    }

    pub fn is_live(&self) -> bool {
        matches!(self, Self::Lines { .. })
    }

    pub fn keeps_order(&self) -> bool {
        matches!(self, Self::Grouped { order: Order::Input, .. } | Self::Json { order: Order::Input, .. })
    }

    pub fn is_json(&self) -> bool {
        matches!(self, Self::Json { .. })
    }

    /// True if nothing that tasks write is printed.
    pub fn is_mute(&self) -> bool {
        matches!(self, Self::Grouped { destination: Destination::Nowhere, .. } | Self::Json { is_mute: true, .. })
    }

    pub fn tag(&self) -> &Tag {
        match self {
            Self::Grouped { tag, .. } | Self::Lines { tag } => tag,
            Self::Json { .. } => &Tag::None,
        }
    }

    pub fn stdout_directory(&self) -> Option<&PathBuf> {
        if let Self::Grouped { destination: Destination::Files(directory), .. } = self { Some(directory) } else { None }
    }

    pub fn mute(&mut self) {
        match self {
            Self::Grouped { destination, .. } => *destination = Destination::Nowhere,
            Self::Json { is_mute, .. } => *is_mute = true,
            Self::Lines { tag } => {
                *self = Self::Grouped { order: Order::Completion, tag: tag.clone(), destination: Destination::Nowhere };
            }
        }
    }
}

impl Default for Verbosity {
    fn default() -> Self {
        Self::Level(0)
    }
}

impl Verbosity {
    /// Combines `-q` and `-v`. Both can be given if a subcommand separates them.
    pub fn new(is_quiet: bool, level: u8) -> Self {
        if is_quiet { Self::Quiet } else { Self::Level(level) }
    }

    pub fn is_quiet(self) -> bool {
        self == Self::Quiet
    }

    pub fn level(self) -> u8 {
        if let Self::Level(level) = self { level } else { 0 }
    }
}

/// The stored form of [`Printing`], which earlier releases read and write.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredPrinting {
    keeps_order: bool,
    tags: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tag_pattern: Option<Pattern>,
    is_mute: bool,
    json_tasks: bool,
    json: bool,
    is_live: bool,
    #[serde(with = "as_text")]
    results: Option<PathBuf>,
    #[serde(with = "as_text", skip_serializing_if = "Option::is_none")]
    stdout_directory: Option<PathBuf>,
    #[serde(with = "as_text")]
    joblog: Option<PathBuf>,
    #[serde(with = "as_text")]
    report: Option<PathBuf>,
    #[serde(with = "as_text")]
    metrics: Option<PathBuf>,
    on_finish: Option<String>,
    progress: ProgressMode,
    is_quiet: bool,
    verbose: u8,
}

impl From<StoredPrinting> for Printing {
    fn from(stored: StoredPrinting) -> Self {
        let order = if stored.keeps_order { Order::Input } else { Order::Completion };
        let tag = if stored.tags { stored.tag_pattern.map_or(Tag::Values, Tag::Pattern) } else { Tag::None };
        let tasks = match stored.stdout_directory {
            _ if stored.json_tasks => TaskOutput::Json { order, is_mute: stored.is_mute },
            _ if stored.is_mute => TaskOutput::Grouped { order, tag, destination: Destination::Nowhere },
            _ if stored.is_live => TaskOutput::Lines { tag },
            path => {
                TaskOutput::Grouped { order, tag, destination: path.map_or(Destination::Console, Destination::Files) }
            }
        };
        let verbosity = Verbosity::new(stored.is_quiet, stored.verbose);
        let StoredPrinting { json, results, joblog, report, metrics, on_finish, progress, .. } = stored;
        Self { tasks, json, results, joblog, report, metrics, on_finish, progress, verbosity }
    }
}

impl From<Printing> for StoredPrinting {
    fn from(printing: Printing) -> Self {
        let Printing { tasks, json, results, joblog, report, metrics, on_finish, progress, verbosity } = printing;
        Self {
            keeps_order: tasks.keeps_order(),
            tags: *tasks.tag() != Tag::None,
            tag_pattern: if let Tag::Pattern(pattern) = tasks.tag() { Some(pattern.clone()) } else { None },
            is_mute: tasks.is_mute(),
            json_tasks: tasks.is_json(),
            json,
            is_live: tasks.is_live(),
            results,
            stdout_directory: tasks.stdout_directory().cloned(),
            joblog,
            report,
            metrics,
            on_finish,
            progress,
            is_quiet: verbosity.is_quiet(),
            verbose: verbosity.level(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_combination_that_a_release_could_store_is_written_back_unchanged() {
        let pattern = format!(r#""tag_pattern":{},"#, serde_json::to_string(&Pattern::from(&b"x"[..])).unwrap());
        let mut tested = 0;
        for bits in 0..1 << 11 {
            let [order, tags, has_pattern, mute, json_tasks, json, live, files, quiet, low, high] =
                std::array::from_fn(|bit| bits >> bit & 1 == 1);
            let verbose = u8::from(low) + 2 * u8::from(high);
            // The command line has always refused these.
            if (live && (order || mute || json_tasks || files))
                || (files && (mute || json_tasks))
                || (json_tasks && (tags || !json))
                || (has_pattern && !tags)
                || (quiet && verbose > 0)
            {
                continue;
            }
            let pattern = if has_pattern { &pattern } else { "" };
            let directory = if files { r#""stdout_directory":"/tmp","# } else { "" };
            let stored = format!(
                r#"{{"keeps_order":{order},"tags":{tags},{pattern}"is_mute":{mute},"json_tasks":{json_tasks},"json":{json},
                "is_live":{live},"results":"r",{directory}"joblog":"j","report":"p","metrics":"m","on_finish":"f",
                "progress":"bar","is_quiet":{quiet},"verbose":{verbose}}}"#
            );
            let printing: Printing = serde_json::from_str(&stored).unwrap();
            assert_eq!(serde_json::to_string(&printing).unwrap(), stored.replace(char::is_whitespace, ""));
            tested += 1;
        }
        assert_eq!(tested, 230);
    }

    #[test]
    fn missing_keys_have_their_defaults_and_quiet_overrides_verbose() {
        let printing: Printing = serde_json::from_str(r#"{"is_quiet":true,"verbose":1}"#).unwrap();
        assert_eq!(printing, Printing { verbosity: Verbosity::Quiet, ..Printing::default() });
    }
}
