//! Connects the engine to stdout and stderr, and writes `--json` and `--files`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use kernels::Piece;
use titan_config::paths::named;
use titan_engine::sinks::Reporter;
use titan_engine::sinks::backlog::BacklogLimits;
use titan_engine::sinks::print::Console;
use titan_engine::sinks::record::TaskRecord;
use titan_lifecycle::logs::record::json_line;
use titan_manager::Lifecycle;
use titan_proto::capture::Channel;
use titan_spec::batch::printing::TaskOutput;
use titan_spec::batch::{Batch, Kind};
use titan_store::dir::BatchDir;
use titan_store::spool::Spool;

use super::kernel_stream::KernelStream;
use super::streams::Streams;
use crate::progress::examples::Examples;
use crate::progress::{Progress, Room, Stage};

/// Maximum output that waits for the reader. It includes the results that arrive during a sync of the log.
const MAX_DUE_BYTES: u64 = 32 << 20;
/// Maximum output that waits for an earlier task. It is generous, because reaching it leaves slots idle.
const MAX_HELD_BYTES: u64 = 1 << 30;
/// Each takes at most one part in this many of the free disk space.
const FREE_SPACE_DIVISOR: u64 = 16;

/// Reports the tasks of a batch.
pub(crate) struct TaskReporter {
    output: TaskOutput,
    /// Id of the batch.
    batch: String,
    console: Option<(Streams, BacklogLimits)>,
    directory: PathBuf,
    retries_failed: bool,
    examples: Examples,
    /// Place for a small picture of what a kernel makes.
    canvas: Option<(Stage, Room)>,
}

impl TaskReporter {
    /// Makes a reporter that writes beside the progress, and notes examples of failures for its summary.
    pub(crate) fn new(
        batch: &Batch,
        directory: &BatchDir,
        progress: &Progress,
        retries_failed: bool,
    ) -> Result<Self, titan_config::Error> {
        let output = batch.printing.tasks.clone();
        let prints = batch.kind != Kind::Kernel && (output.is_json() || !output.is_mute());
        let streams = prints.then(|| Streams::new(progress.stage.clone())).transpose()?;
        let console = streams.map(|streams| (streams, backlog_limits(directory.path())));
        let canvas = progress.room.map(|room| (progress.stage.clone(), room));
        Ok(Self {
            output,
            batch: directory.id().to_string(),
            console,
            directory: directory.path().to_owned(),
            retries_failed,
            examples: progress.examples.clone(),
            canvas,
        })
    }
}

fn backlog_limits(batch: &Path) -> BacklogLimits {
    let free_bytes = rustix::fs::statvfs(batch).map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    let max_bytes = free_bytes / FREE_SPACE_DIVISOR;
    BacklogLimits { due_bytes: MAX_DUE_BYTES.min(max_bytes), held_bytes: MAX_HELD_BYTES.min(max_bytes) }
}

impl Reporter for TaskReporter {
    fn console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        self.console.take().map(|(streams, limits)| (Box::new(streams) as _, limits))
    }

    fn prepare(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<Option<Vec<u8>>> {
        let has_run = record.end.state != Lifecycle::Cancelled;
        self.examples.look_at(record, spool)?;
        if self.output.is_json() {
            return Ok(Some((json_line(record, &self.batch, spool)? + "\n").into_bytes()));
        }
        let Some(directory) = self.output.stdout_directory().filter(|_| has_run) else { return Ok(None) };
        let path = directory.join(format!("titan-{}-{}.out", self.batch, record.sequence()));
        save_stdout(record, spool, &path).map_err(|error| named(&path, &error))?;
        Ok(Some([path.as_os_str().as_bytes(), b"\n"].concat()))
    }

    fn ended(&mut self, _record: &TaskRecord, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }

    fn stdout(&self) -> io::Result<Box<dyn Write + Send>> {
        Ok(Box::new(KernelStream::open(&self.directory, self.retries_failed)?))
    }

    fn room_for_picture(&self) -> Option<(u32, u32)> {
        self.canvas.as_ref().map(|(_, room)| room.pixels())
    }

    fn show(&mut self, piece: Piece) {
        if let Some((stage, _)) = &self.canvas {
            stage.show(piece);
        }
    }
}

/// Writes a task's stdout to a new private file. An existing file is from an earlier attempt of the same task.
fn save_stdout(record: &TaskRecord, spool: &Spool, path: &Path) -> io::Result<()> {
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    record.each_piece(spool, |channel, bytes| if channel == Channel::Stdout { file.write_all(bytes) } else { Ok(()) })
}
