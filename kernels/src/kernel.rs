//! The traits that every kernel implements. They do not depend on how Titan runs tasks, stores files or parses its
//! command line.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

/// A named computation: a pure function from parameters and a task's index to bytes.
pub trait Kernel: Sync {
    /// The name used after `titan run`.
    fn name(&self) -> &'static str;

    /// A one-line summary for `titan run --help`.
    fn about(&self) -> &'static str;

    /// Examples for `--help`: complete command lines, each followed by a description.
    fn examples(&self) -> &'static str;

    /// The options that set parameters.
    fn options(&self) -> &'static [OptionSpec];

    /// The options that set the paths of outputs.
    fn outputs(&self) -> &'static [OutputSpec];

    /// Returns an error that names the invalid option, with the reason and a hint.
    fn plan(&self, request: &PlanRequest) -> Result<Box<dyn KernelPlan>, OptionError>;

    /// The message shown after the kernel's name when planning is slow. It describes the slow step and how to skip it.
    fn planning_message(&self) -> &'static str {
        "is planning its tasks"
    }

    /// Decodes a plan's parameters on the host that computes the tasks.
    ///
    /// # Errors
    /// Fails if `params` is not in this kernel's format or contains an out-of-range value.
    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError>;
}

/// The input to [`Kernel::plan`]: unparsed option values, the requested outputs and the available concurrency.
#[derive(Debug, Clone, Default)]
pub struct PlanRequest {
    /// The options that were set, keyed by long name without the leading `--`.
    pub options: BTreeMap<String, String>,
    /// The outputs (by option name) that will be written.
    pub outputs: BTreeSet<String>,
    /// Number of concurrent tasks across all hosts; a hint for splitting the work.
    pub slots: u32,
}

impl PlanRequest {
    /// Name of an internal option that is set when the kernel's video output is piped to a video encoder.
    ///
    /// The encoder is configured for BT.709 colors, so this option makes the kernel use BT.709 too. Otherwise the
    /// kernel uses BT.601, because its output format (YUV4MPEG2) cannot specify a color matrix and players default to
    /// BT.601.
    pub const PIPE_TO_ENCODER_OPTION: &str = "encoded";
}

/// An option that sets a parameter.
#[derive(Debug, Clone, Copy)]
pub struct OptionSpec {
    /// Long name, without the leading `--`.
    pub name: &'static str,
    /// Placeholder for the value in help, such as `RE,IM`. Empty for a flag.
    ///
    /// Two placeholders also change the value that the kernel receives. For `FILE`, it receives the file's contents
    /// instead of the path. For `NAME|FILE`, it receives either the file's contents or one of the `choices`.
    pub value_name: &'static str,
    /// The default in command-line syntax, or `None` if there is no fixed default.
    pub default: Option<&'static str>,
    /// Help text, without a final period.
    pub help: &'static str,
    /// The allowed values, or empty if the kernel validates the value itself.
    pub choices: &'static [&'static str],
}

/// An option that sets the path of an output.
#[derive(Debug, Clone, Copy)]
pub struct OutputSpec {
    /// Long name, without the leading `--`.
    pub name: &'static str,
    /// Short name, such as `o` for `-o`.
    pub short: Option<char>,
    /// Placeholder for the value in help, such as `FILE.png`.
    pub value_name: &'static str,
    /// Default path, or `None` if the output is written only on request.
    pub default: Option<&'static str>,
    /// Whether the output is a file, a directory or a video.
    pub kind: OutputKind,
    /// Help text, without a final period.
    pub help: &'static str,
}

/// The kind of file or directory that an output produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputKind {
    /// One file.
    File,
    /// A directory that the [`ResultSink`] fills with named files.
    Directory,
    /// A video. The [`ResultSink`] writes uncompressed YUV4MPEG2, and Titan encodes it according to the file extension.
    Video {
        /// Name of the output to write instead if no encoder is available: a directory with one image per frame.
        fallback_output: &'static str,
    },
}

/// The tasks of a batch, planned before any host is contacted.
pub trait KernelPlan: Send {
    /// Encodes the parameters that a host needs to compute any task. The format is private to the kernel.
    fn params(&self) -> Vec<u8>;

    /// Number of tasks. Tasks are indexed from 0.
    fn task_count(&self) -> u32;

    /// Formats a task for `--dry-run` as one tab-separated line: its index, followed by the work that it covers.
    fn describe_task(&self, task: u32) -> String;

    /// Maximum size of the task's result, in bytes.
    fn result_bytes(&self, task: u32) -> u64;

    /// Peak memory of one task, including its result, in bytes.
    fn task_memory_bytes(&self) -> u64;

    /// Hint shown when a task needs more memory than a host provides per task, such as `use --tiles auto`.
    fn smaller_tasks_hint(&self) -> &'static str;

    /// Hint shown when the results and outputs exceed the free disk space, such as `use a smaller --size`.
    fn smaller_batch_hint(&self) -> &'static str;

    /// Returns an upper bound on the size of each requested output, as `(option name, bytes)` pairs.
    fn output_bytes(&self) -> Vec<(&'static str, u64)>;

    /// Frame rate, if the output is a video.
    fn frame_rate(&self) -> Option<crate::FrameRate> {
        None
    }

    /// Number of frames, if the output is a video.
    fn frame_count(&self) -> Option<u32> {
        None
    }

    /// Returns the width and height in pixels if `output` is a PNG image. Titan converts such outputs to the format of
    /// the file extension.
    fn image_size(&self, _output: &str) -> Option<(u32, u32)> {
        None
    }

    /// Returns data computed during planning that tasks can reuse. Agents on the local machine pass it to
    /// [`Compute::preload`].
    fn precomputed_data(&self) -> Option<Vec<u8>> {
        None
    }

    /// Returns messages for the user about values that the plan chose or options that it ignored.
    fn notices(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the option values that planning had to compute, such as an automatic iteration limit. Adding them to the
    /// request produces the same plan faster.
    fn resolved_options(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Creates the [`ResultSink`] that assembles task results into the outputs.
    ///
    /// # Errors
    /// Fails if an output cannot be created.
    fn create_sink(&self, outputs: Box<dyn OutputFactory>) -> io::Result<Box<dyn ResultSink>>;
}

/// Computes the tasks of a plan on a host. Created by [`Kernel::load`].
pub trait Compute: Send + Sync {
    /// Loads the data from [`KernelPlan::precomputed_data`]. This is only an optimization and never changes a result.
    fn preload(&self, _precomputed: &[u8]) {}

    /// Computes one task on the calling thread, checking `cancel` at least every 100 ms.
    ///
    /// # Errors
    /// Fails if `cancel` is set or the task cannot be computed.
    fn compute(&self, task: u32, cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError>;
}

/// Assembles task results, which arrive in any order, into output files.
pub trait ResultSink: Send {
    /// Records that the task's result is available in `results`, and writes any output that is now ready.
    ///
    /// Each task is reported exactly once, either here or through [`ResultSink::on_missing`].
    ///
    /// # Errors
    /// Fails if a result cannot be read or an output cannot be written.
    fn on_completed(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()>;

    /// Records that the task will never have a result. The sink marks the gap in the output.
    ///
    /// # Errors
    /// Fails if an output cannot be written.
    fn on_missing(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()>;

    /// Renders the task's region of the live preview. The full preview fits within `max_size` (width and height in
    /// pixels). Called before [`ResultSink::on_completed`] for the same task.
    ///
    /// # Errors
    /// Fails if the result cannot be read.
    fn preview(
        &self,
        _task: u32,
        _results: &dyn ResultReader,
        _max_size: (u32, u32),
    ) -> io::Result<Option<PreviewPatch>> {
        Ok(None)
    }

    /// Finalizes all outputs. Called after every task has been reported.
    ///
    /// # Errors
    /// Fails if an output cannot be written.
    fn finish(self: Box<Self>) -> io::Result<SinkReport>;
}

/// A rectangular region of the live preview.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreviewPatch {
    /// Width and height of the full preview, in pixels.
    pub preview_size: (u32, u32),
    /// Offset of the patch from the preview's top left corner.
    pub offset: (u32, u32),
    /// Width and height of the patch.
    pub size: (u32, u32),
    /// The patch's pixels in row-major order, three bytes each.
    pub rgb: Vec<u8>,
}

/// Random access to the results of completed tasks.
pub trait ResultReader {
    /// Fills `buffer` with the bytes at `offset` in the task's result.
    ///
    /// # Errors
    /// Fails if the result is missing or too short.
    fn read_at(&self, task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

/// Creates the files that a sink writes to.
pub trait OutputFactory: Send {
    /// Opens the output of the option named `output` for sequential writing.
    ///
    /// `file_name` is `None` for an [`OutputKind::File`], and the name of a file in the directory for an
    /// [`OutputKind::Directory`]. Dropping the writer closes the file. The file is renamed to its final path when the
    /// batch finishes.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    fn create(&mut self, output: &str, file_name: Option<&str>) -> io::Result<Box<dyn io::Write + Send>>;
}

/// Totals that a sink contributes to the batch summary, such as `pixels` and `iterations`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SinkReport {
    /// The name and value of each total.
    pub totals: Vec<(&'static str, u64)>,
}

/// A cancellation flag that computations poll. Once set, it is never cleared.
#[derive(Debug, Default)]
pub struct CancelFlag(AtomicBool);

impl CancelFlag {
    /// Requests cancellation.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if cancellation was requested.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The error type of computations that can fail only by being cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cancelled;

impl From<Cancelled> for ComputeError {
    fn from(Cancelled: Cancelled) -> Self {
        Self::Cancelled
    }
}

/// An error that prevents a task from producing a result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ComputeError {
    /// The [`CancelFlag`] was set.
    #[error("cancelled")]
    Cancelled,
    /// The encoded parameters are not valid for this kernel.
    #[error("invalid parameters: {reason}")]
    BadParams {
        /// Why the parameters are invalid.
        reason: String,
    },
    /// The task index is out of range.
    #[error("no task {task}: the task count is {task_count}")]
    NoSuchTask {
        /// The requested index.
        task: u32,
        /// The number of tasks in the plan.
        task_count: u32,
    },
    /// The computation ended without a usable result.
    #[error("{reason}")]
    NoResult {
        /// A message that explains what happened and how to fix it.
        reason: String,
    },
}

/// An invalid option value, printed as one line with a hint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("--{option}: {reason}")]
pub struct OptionError {
    /// Long name of the option, without the leading `--`.
    pub option: String,
    /// Why the value is invalid.
    pub reason: String,
    /// How to fix the value.
    pub hint: Option<String>,
}
