//! Settings for printing and saving the output of a batch.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::templates::Template;

/// How task output, progress and reports are printed and saved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredOutputSettings", into = "StoredOutputSettings")]
pub struct OutputSettings {
    pub mode: TaskOutputMode,
    /// Whether the batch's final summary is printed as a JSON object.
    pub json: bool,
    /// Directory in which to save each task's output, along with a table of all tasks.
    pub results_dir: Option<PathBuf>,
    /// Where to write a task log in the format of GNU parallel's `--joblog`.
    pub joblog_path: Option<PathBuf>,
    /// Where to write an HTML report of the batch.
    pub report_path: Option<PathBuf>,
    /// Where to write metrics for a monitoring system.
    pub metrics_path: Option<PathBuf>,
    /// Shell command that receives the JSON summary when the batch finishes.
    pub on_finish: Option<String>,
    pub progress: ProgressMode,
    pub verbosity: Verbosity,
}

/// How the output of each task is printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskOutputMode {
    /// Print a task's complete output when the task finishes.
    Grouped { order: OutputOrder, tag: LineTag, destination: OutputDestination },
    /// Print the lines of every attempt as they arrive.
    Lines { tag: LineTag },
    /// Print a JSON object when a task finishes. `is_muted` (`--no-output`) suppresses the task's stdout and stderr,
    /// but the object is still printed.
    Json { order: OutputOrder, is_muted: bool },
    /// Print the output of every attempt in JSON objects as it arrives, and another object when a task finishes. Since
    /// batch format 6.
    LiveJson,
}

/// The order in which finished tasks are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputOrder {
    /// The order in which the tasks finish.
    Completion,
    /// The order of the tasks' input values.
    Input,
}

/// The prefix of each output line, separated from the line by a tab.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LineTag {
    None,
    /// The task's parameter values.
    Values,
    Template(Template),
}

/// Where the stdout and stderr of a finished task go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutputDestination {
    /// Titan's stdout and stderr.
    Console,
    /// Each task's stdout is saved to a file in this directory, and the file's path is printed instead.
    Files(PathBuf),
    /// Only the batch directory, in full, because Titan's stdout is reserved for `--json`.
    Store,
    Discard,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verbosity {
    /// Only errors are shown.
    Quiet,
    /// The number of `-v` flags.
    Level(u8),
}

/// How progress is displayed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgressMode {
    /// Progress bars on a terminal, and plain lines otherwise.
    #[default]
    Auto,
    /// Progress bars.
    Bar,
    /// Plain lines, printed at increasing intervals.
    Plain,
    /// One JSON event per line.
    Json,
    /// No progress output.
    None,
}

impl Default for TaskOutputMode {
    fn default() -> Self {
        Self::grouped(OutputOrder::Completion, LineTag::None)
    }
}

impl TaskOutputMode {
    /// Returns the mode that prints grouped output to the console.
    pub fn grouped(order: OutputOrder, tag: LineTag) -> Self {
        Self::Grouped { order, tag, destination: OutputDestination::Console }
    }

    /// Returns `true` if output is printed while tasks are still running.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Lines { .. } | Self::LiveJson)
    }

    /// Returns `true` if tasks are reported in input order.
    pub fn keeps_order(&self) -> bool {
        matches!(self, Self::Grouped { order: OutputOrder::Input, .. } | Self::Json { order: OutputOrder::Input, .. })
    }

    pub fn is_json(&self) -> bool {
        matches!(self, Self::Json { .. } | Self::LiveJson)
    }

    /// Returns `true` if the stdout and stderr of tasks are not printed.
    pub fn is_muted(&self) -> bool {
        matches!(
            self,
            Self::Grouped { destination: OutputDestination::Store | OutputDestination::Discard, .. }
                | Self::Json { is_muted: true, .. }
        )
    }

    pub fn tag(&self) -> &LineTag {
        match self {
            Self::Grouped { tag, .. } | Self::Lines { tag } => tag,
            Self::Json { .. } | Self::LiveJson => &LineTag::None,
        }
    }

    pub fn stdout_dir(&self) -> Option<&PathBuf> {
        if let Self::Grouped { destination: OutputDestination::Files(dir), .. } = self { Some(dir) } else { None }
    }

    /// Returns `true` after [`Self::store_instead`].
    pub fn is_stored_instead(&self) -> bool {
        matches!(self, Self::Grouped { destination: OutputDestination::Store, .. })
    }

    /// Stops printing the stdout and stderr of tasks, and stores them in full instead.
    pub fn store_instead(&mut self) {
        let order = if self.keeps_order() { OutputOrder::Input } else { OutputOrder::Completion };
        *self = Self::Grouped { order, tag: self.tag().clone(), destination: OutputDestination::Store };
    }
}

impl Default for Verbosity {
    fn default() -> Self {
        Self::Level(0)
    }
}

impl Verbosity {
    /// Combines `-q` and `-v`, with `-q` taking precedence.
    ///
    /// The argument parser accepts both flags together if one comes before the subcommand and the other after it.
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

/// The serialized form of [`OutputSettings`], as every batch format since 2 has it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredOutputSettings {
    /// Whether tasks are reported in input order.
    keeps_order: bool,
    /// Whether output lines are tagged: with `tag_pattern` if it is set, and otherwise with the task's values.
    tags: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tag_pattern: Option<Template>,
    is_mute: bool,
    /// Whether each finished task is printed as a JSON object.
    json_tasks: bool,
    /// Whether the batch's final summary is printed as a JSON object.
    json: bool,
    /// Whether lines are printed as they arrive.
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
    /// The number of `-v` flags.
    verbose: u8,
}

impl From<StoredOutputSettings> for OutputSettings {
    fn from(stored: StoredOutputSettings) -> Self {
        let order = if stored.keeps_order { OutputOrder::Input } else { OutputOrder::Completion };
        let tag =
            if stored.tags { stored.tag_pattern.map_or(LineTag::Values, LineTag::Template) } else { LineTag::None };
        let mode = match stored.stdout_directory {
            _ if stored.json_tasks && stored.is_live => TaskOutputMode::LiveJson,
            _ if stored.json_tasks => TaskOutputMode::Json { order, is_muted: stored.is_mute },
            _ if stored.is_mute => {
                let destination = if stored.json { OutputDestination::Store } else { OutputDestination::Discard };
                TaskOutputMode::Grouped { order, tag, destination }
            }
            _ if stored.is_live => TaskOutputMode::Lines { tag },
            stdout_dir => TaskOutputMode::Grouped {
                order,
                tag,
                destination: stdout_dir.map_or(OutputDestination::Console, OutputDestination::Files),
            },
        };
        let verbosity = Verbosity::new(stored.is_quiet, stored.verbose);
        let StoredOutputSettings {
            json,
            results: results_dir,
            joblog: joblog_path,
            report: report_path,
            metrics: metrics_path,
            on_finish,
            progress,
            ..
        } = stored;
        Self { mode, json, results_dir, joblog_path, report_path, metrics_path, on_finish, progress, verbosity }
    }
}

impl From<OutputSettings> for StoredOutputSettings {
    fn from(settings: OutputSettings) -> Self {
        let OutputSettings { mode, json, on_finish, progress, verbosity, .. } = settings;
        Self {
            keeps_order: mode.keeps_order(),
            tags: *mode.tag() != LineTag::None,
            tag_pattern: if let LineTag::Template(template) = mode.tag() { Some(template.clone()) } else { None },
            is_mute: mode.is_muted(),
            json_tasks: mode.is_json(),
            json,
            is_live: mode.is_live(),
            results: settings.results_dir,
            stdout_directory: mode.stdout_dir().cloned(),
            joblog: settings.joblog_path,
            report: settings.report_path,
            metrics: settings.metrics_path,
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
    fn all_valid_stored_combinations_round_trip() {
        let tag_pattern_field =
            format!(r#""tag_pattern":{},"#, serde_json::to_string(&Template::from(&b"x"[..])).unwrap());
        let mut case_count = 0;
        // Try every combination of the 11 flags below, with one bit per flag.
        for bits in 0..1 << 11 {
            let [
                keeps_order,
                tags,
                has_tag_pattern,
                is_mute,
                json_tasks,
                json,
                is_live,
                has_stdout_dir,
                is_quiet,
                verbose_bit_0,
                verbose_bit_1,
            ] = std::array::from_fn(|bit| bits >> bit & 1 == 1);
            let verbose = u8::from(verbose_bit_0) + 2 * u8::from(verbose_bit_1);
            // The CLI has always rejected these combinations, so no release has stored them.
            let conflicts = [
                is_live && (keeps_order || is_mute || json_tasks || has_stdout_dir),
                has_stdout_dir && (is_mute || json_tasks),
                json_tasks && (tags || !json),
                has_tag_pattern && !tags,
                is_quiet && verbose > 0,
            ];
            if conflicts.contains(&true) {
                continue;
            }
            let tag_pattern_field = if has_tag_pattern { &tag_pattern_field } else { "" };
            let dir_field = if has_stdout_dir { r#""stdout_directory":"/tmp","# } else { "" };
            let stored_json = format!(
                r#"{{"keeps_order":{keeps_order},"tags":{tags},{tag_pattern_field}"is_mute":{is_mute},"json_tasks":{json_tasks},"json":{json},
                "is_live":{is_live},"results":"r",{dir_field}"joblog":"j","report":"p","metrics":"m","on_finish":"f",
                "progress":"bar","is_quiet":{is_quiet},"verbose":{verbose}}}"#
            );
            let settings: OutputSettings = serde_json::from_str(&stored_json).unwrap();
            assert_eq!(serde_json::to_string(&settings).unwrap(), stored_json.replace(char::is_whitespace, ""));
            case_count += 1;
        }
        assert_eq!(case_count, 230);
    }

    #[test]
    fn missing_keys_use_defaults_and_quiet_overrides_verbose() {
        let settings: OutputSettings = serde_json::from_str(r#"{"is_quiet":true,"verbose":1}"#).unwrap();
        assert_eq!(settings, OutputSettings { verbosity: Verbosity::Quiet, ..OutputSettings::default() });
    }
}
