//! The traits that every kernel implements. They are independent of hosts, sessions, files and command-line syntax.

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

    /// The options that name outputs.
    fn outputs(&self) -> &'static [OutputSpec];

    /// Validates a request and builds its plan.
    ///
    /// # Errors
    /// Returns the invalid option, the reason and a hint.
    fn plan(&self, request: &Request) -> Result<Box<dyn Plan>, OptionError>;

    /// The message shown after the kernel's name when planning is slow: what is running, and how to skip it.
    fn planning(&self) -> &'static str {
        "is planning its tasks"
    }

    /// Decodes a plan's parameters on the host that computes the tasks.
    ///
    /// # Errors
    /// The bytes are not this kernel's parameters, or a value is out of range.
    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError>;
}

/// A user's request: the option values as typed, the requested outputs and the available concurrency.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The options that were set, by long name without dashes.
    pub options: BTreeMap<String, String>,
    /// The outputs (by option name) that will be written.
    pub outputs: BTreeSet<String>,
    /// Number of concurrent tasks across all hosts; a hint for splitting the work.
    pub slots: u32,
}

impl Request {
    /// Internal option that is set if the video goes to an encoder, which is told that the colors are BT.709. Without it they are
    /// BT.601, because YUV4MPEG2 cannot name a color matrix and players assume that one.
    pub const ENCODED: &str = "encoded";
}

/// An option that sets a parameter.
#[derive(Debug, Clone, Copy)]
pub struct OptionSpec {
    /// Long name without dashes.
    pub name: &'static str,
    /// Placeholder for the value in help: `RE,IM`. Empty for a flag. For `FILE`, the kernel receives the
    /// file's contents; for `NAME|FILE`, either the contents or one of the `choices`.
    pub value: &'static str,
    /// The default in command-line syntax, or `None` if there is no fixed default.
    pub default: Option<&'static str>,
    /// Help text, without a final period.
    pub help: &'static str,
    /// The allowed values, or empty if the kernel validates the value itself.
    pub choices: &'static [&'static str],
}

/// An option that names an output.
#[derive(Debug, Clone, Copy)]
pub struct OutputSpec {
    /// Long name without dashes.
    pub name: &'static str,
    /// Short option.
    pub short: Option<char>,
    /// Placeholder for the value in help: `FILE.png`.
    pub value: &'static str,
    /// Default path, or `None` if the output is written only on request.
    pub default: Option<&'static str>,
    /// Whether the output is a file, a directory or a video.
    pub kind: OutputKind,
    /// Help text, without a final period.
    pub help: &'static str,
}

/// Form of an output on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputKind {
    /// One file.
    File,
    /// A directory that the sink fills with named files.
    Folder,
    /// A video. The sink writes YUV4MPEG2, and Titan encodes it according to the file extension. If encoding is
    /// unavailable, the output `frames` is written instead: a directory with one image per frame.
    Film {
        /// Name of the fallback output.
        frames: &'static str,
    },
}

/// The tasks of a batch, planned before any host is contacted.
pub trait Plan: Send {
    /// Parameters that each host needs to compute any task; opaque outside the kernel.
    fn params(&self) -> Vec<u8>;

    /// Number of tasks; they are 0..tasks().
    fn tasks(&self) -> u32;

    /// One line about a task for `--dry-run`: number, then what it covers, separated by tabs.
    fn describe(&self, task: u32) -> String;

    /// Maximum size of the task's result, in bytes.
    fn result_bytes(&self, task: u32) -> u64;

    /// Peak memory of one task, including its result, in bytes.
    fn task_memory_bytes(&self) -> u64;

    /// Hint for when a task needs more memory than a slot has: `use --tiles auto`.
    fn smaller_tasks_hint(&self) -> &'static str;

    /// Hint for when the results and outputs exceed the free disk space: `use a smaller --size`.
    fn smaller_batch_hint(&self) -> &'static str;

    /// An upper estimate of the disk space that the requested outputs need: (option name, bytes).
    fn output_bytes(&self) -> Vec<(&'static str, u64)>;

    /// Frame rate, if the output is a video.
    fn frames_per_second(&self) -> Option<u32> {
        None
    }

    /// Number of frames, if the output is a video.
    fn frames(&self) -> Option<u32> {
        None
    }

    /// Width and height in pixels, if this output is a PNG image. Titan converts such an output according to the file extension.
    fn image_size(&self, _output: &str) -> Option<(u32, u32)> {
        None
    }

    /// Data that planning has computed and that tasks need too. Local agents pass it to [`Compute::preload`].
    fn precomputed(&self) -> Option<Vec<u8>> {
        None
    }

    /// Messages for the user about what the plan has chosen or ignored.
    fn notices(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns option values that were expensive to compute. Adding them to the request produces the same plan faster.
    fn found(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Makes the sink that writes the outputs.
    ///
    /// # Errors
    /// An output couldn't be created.
    fn sink(&self, outputs: Box<dyn Outputs>) -> io::Result<Box<dyn Sink>>;
}

/// A plan loaded on a host.
pub trait Compute: Send + Sync {
    /// Takes the data of [`Plan::precomputed`]. It saves time and never changes a result.
    fn preload(&self, _precomputed: &[u8]) {}

    /// Computes one task on the calling thread, checking `cancel` at least every 100 ms.
    ///
    /// # Errors
    /// Cancelled, or the task can't be computed.
    fn compute(&self, task: u32, cancel: &Cancel) -> Result<Vec<u8>, ComputeError>;
}

/// Takes results in any order and writes outputs. Never sees where a result was computed.
pub trait Sink: Send {
    /// Announces that this task's result can be read from `results`. Each task is announced once, either here or by
    /// [`Sink::missing`]. The sink writes everything that has become writable.
    ///
    /// # Errors
    /// A result couldn't be read or an output couldn't be written.
    fn completed(&mut self, task: u32, results: &dyn Results) -> io::Result<()>;

    /// Announces that this task will never have a result. The sink marks the gap in the output.
    ///
    /// # Errors
    /// An output couldn't be written.
    fn missing(&mut self, task: u32, results: &dyn Results) -> io::Result<()>;

    /// Returns the task's part of the live preview, which is no larger than the given width and height in pixels.
    /// Called before the task is announced.
    ///
    /// # Errors
    /// The result couldn't be read.
    fn preview(&self, _task: u32, _results: &dyn Results, _most: (u32, u32)) -> io::Result<Option<Piece>> {
        Ok(None)
    }

    /// Called once, after every task was announced: finalizes all outputs.
    ///
    /// # Errors
    /// An output couldn't be written.
    fn finish(self: Box<Self>) -> io::Result<SinkReport>;
}

/// A part of the live preview.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// Width and height of the whole preview, in pixels.
    pub whole: (u32, u32),
    /// Offset of this part from the top left corner.
    pub at: (u32, u32),
    /// Size of this part.
    pub size: (u32, u32),
    /// Its pixels row by row, three bytes each.
    pub rgb: Vec<u8>,
}

/// Read access to the results that have been announced.
pub trait Results {
    /// Fills `buffer` from `offset` within that task's result.
    ///
    /// # Errors
    /// The result is missing or too short.
    fn read_at(&self, task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

/// Creates outputs by the name of their option.
pub trait Outputs: Send {
    /// Opens an output for sequential writing: `file` is None for an output of kind
    /// [`OutputKind::File`], and a plain file name for one of kind [`OutputKind::Folder`].
    /// Dropping the writer closes the file; it gets its final name when the batch ends.
    ///
    /// # Errors
    /// The file can't be created.
    fn create(&mut self, output: &str, file: Option<&str>) -> io::Result<Box<dyn io::Write + Send>>;
}

/// Totals that a sink reports at the end, for the summary, such as `pixels` and `iterations`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SinkReport {
    /// Name and total.
    pub totals: Vec<(&'static str, u64)>,
}

/// Flag that tells a computation to stop. It is set once and polled.
#[derive(Debug, Default)]
pub struct Cancel(AtomicBool);

impl Cancel {
    /// Asks the computation to stop.
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// True if the computation should stop.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The error of a computation that fails only if [`Cancel`] is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cancelled;

impl From<Cancelled> for ComputeError {
    fn from(Cancelled: Cancelled) -> Self {
        Self::Cancelled
    }
}

/// Reason why a task has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ComputeError {
    /// [`Cancel`] was set.
    #[error("cancelled")]
    Cancelled,
    /// The parameter bytes are not this kernel's.
    #[error("invalid parameters: {reason}")]
    BadParams {
        /// What is wrong.
        reason: String,
    },
    /// The task's index is outside the plan.
    #[error("no task {task}: the task count is {tasks}")]
    NoSuchTask {
        /// The requested index.
        task: u32,
        /// The number of tasks in the plan.
        tasks: u32,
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
    /// Long name of the option, without dashes.
    pub option: String,
    /// What is wrong.
    pub reason: String,
    /// How to fix the value.
    pub hint: Option<String>,
}
