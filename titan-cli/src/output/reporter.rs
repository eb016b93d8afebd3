//! Connects the engine to stdout and stderr, and implements `--json` and `--files`.
//!
//! The output of a finished task is read from the [`Spool`], the batch's on-disk storage for task results.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use kernels::PreviewPatch;
use titan_engine::sinks::ResultReporter;
use titan_engine::sinks::backlog::BacklogLimits;
use titan_engine::sinks::print::Console;
use titan_engine::sinks::record::TaskRecord;
use titan_fs::error_with_path;
use titan_lifecycle::logs::task_json::{embedded_json_line, json_line};
use titan_manager::TaskLifecycle;
use titan_proto::capture::CaptureChannel;
use titan_spec::batch::output::TaskOutputMode;
use titan_spec::batch::{Batch, BatchKind};
use titan_store::dir::BatchDir;
use titan_store::disk_share::DiskShare;
use titan_store::spool::Spool;

use super::kernel_stream::KernelStream;
use super::streams::StdioConsole;
use crate::progress::failure_examples::FailureExamples;
use crate::progress::{PreviewArea, ProgressDisplay, RendererHandle};

/// Maximum size of the output that is ready to print, but waits for a slow reader. Results that arrive while the
/// journal is being synced count toward this limit too.
const MAX_READY_BYTES: u64 = 32 << 20;
/// Maximum size of the output that is held back until an earlier task has been printed. The limit is high, because
/// reaching it keeps later tasks from starting, which leaves slots idle.
const MAX_HELD_BYTES: u64 = 1 << 30;

/// The [`ResultReporter`] that prints task results on the command line.
pub(crate) struct TaskReporter {
    output_mode: TaskOutputMode,
    batch_id: String,
    /// `None` if task output is not printed, or once the engine has taken the console.
    console: Option<(StdioConsole, BacklogLimits)>,
    batch_path: PathBuf,
    /// Whether this run retries the tasks that failed in an earlier run.
    retry_failed: bool,
    failure_examples: FailureExamples,
    /// The renderer and terminal area for a kernel's live preview, if one is shown.
    preview: Option<(RendererHandle, PreviewArea)>,
}

impl TaskReporter {
    /// Creates a reporter that shares the terminal with `progress`, and collects failure examples for the summary.
    pub(crate) fn new(
        batch: &Batch,
        directory: &BatchDir,
        progress: &ProgressDisplay,
        retry_failed: bool,
    ) -> Result<Self, titan_config::Error> {
        let output_mode = batch.output.mode.clone();
        let prints_output = batch.kind != BatchKind::Kernel && (output_mode.is_json() || !output_mode.is_muted());
        let create_console = || StdioConsole::new(progress.renderer.clone(), batch.is_embedded());
        let stdio_console = if prints_output { Some(create_console()?) } else { None };
        let console = stdio_console.map(|stdio_console| (stdio_console, backlog_limits(directory.path())));
        let preview = progress.preview_area.map(|area| (progress.renderer.clone(), area));
        Ok(Self {
            output_mode,
            batch_id: directory.id().to_string(),
            console,
            batch_path: directory.path().to_owned(),
            retry_failed,
            failure_examples: progress.failure_examples.clone(),
            preview,
        })
    }
}

fn backlog_limits(batch_path: &Path) -> BacklogLimits {
    let share = DiskShare::measure(batch_path);
    BacklogLimits { max_ready_bytes: share.cap(MAX_READY_BYTES), max_held_bytes: share.cap(MAX_HELD_BYTES) }
}

impl ResultReporter for TaskReporter {
    fn take_console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        self.console.take().map(|(stdio_console, limits)| (Box::new(stdio_console) as _, limits))
    }

    fn prepare_output(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<Option<Vec<u8>>> {
        if self.output_mode == TaskOutputMode::LiveJson {
            return Ok(Some((embedded_json_line(record, &self.batch_id) + "\n").into_bytes()));
        }
        self.failure_examples.insert_if_new(record, spool)?;
        if self.output_mode.is_json() {
            return Ok(Some((json_line(record, &self.batch_id, spool)? + "\n").into_bytes()));
        }
        if record.outcome.state == TaskLifecycle::Cancelled {
            return Ok(None);
        }
        // With `--files`, save the task's stdout to a file, and print the file's path instead.

        let Some(stdout_dir) = self.output_mode.stdout_dir() else { return Ok(None) };
        let path = stdout_dir.join(format!("titan-{}-{}.out", self.batch_id, record.number()));
        save_stdout(record, spool, &path).map_err(|error| error_with_path(&path, &error))?;
        Ok(Some([path.as_os_str().as_bytes(), b"\n"].concat()))
    }

    fn on_task_finished(&mut self, _record: &TaskRecord, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }

    fn stdout(&self) -> io::Result<Box<dyn Write + Send>> {
        Ok(Box::new(KernelStream::open(&self.batch_path, self.retry_failed)?))
    }

    fn preview_size(&self) -> Option<(u32, u32)> {
        self.preview.as_ref().map(|(_, area)| area.size_in_pixels())
    }

    fn show_preview(&mut self, patch: PreviewPatch) {
        if let Some((renderer, _)) = &self.preview {
            renderer.show_preview(patch);
        }
    }
}

/// Writes a task's stdout to a new private file. Replaces an existing file, which must be from an earlier attempt of
/// the same task.
fn save_stdout(record: &TaskRecord, spool: &Spool, path: &Path) -> io::Result<()> {
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    record.for_each_output_chunk(
        spool,
        |channel, bytes| if channel == CaptureChannel::Stdout { file.write_all(bytes) } else { Ok(()) },
    )
}
