//! A persistent worker between two tasks, and how it is stopped.

use std::io::Read;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use titan_platform::spawn::ExitInfo;

use super::WorkerSession;
use crate::attempt_events::AttemptReporter;
use crate::poll::wait_readable;
use crate::process::host_context::HostContext;
use crate::process::task_dir::TaskDirectory;
use crate::process::task_process::TaskProcess;

/// Interval at which a worker is killed again until it has exited.
const KILL_INTERVAL: Duration = Duration::from_millis(10);
const READ_BUFFER_BYTES: usize = 4 << 10;

pub(in crate::process) struct IdleWorker {
    pub(in crate::process) session: WorkerSession,
    pub(in crate::process) process: TaskProcess,
    pub(in crate::process) task_dir: Option<TaskDirectory>,
    pub(in crate::process) host: Arc<HostContext>,
    /// The reporter of the last attempt, for warnings.
    pub(in crate::process) reporter: AttemptReporter,
}

/// Closes the workers' stdin, kills those that do not exit within `timeout`, and releases their directories.
pub(super) fn stop_workers(workers: Vec<IdleWorker>, timeout: Duration) {
    for worker in &workers {
        worker.session.channel.close();
    }
    let deadline = Instant::now() + timeout;
    for mut worker in workers {
        let has_exited = worker.wait_for_exit(deadline);
        if !has_exited {
            worker.warn("a persistent worker was killed, because it did not exit at the end of its stdin");
            worker.process.tree.kill();
            while !worker.wait_for_exit(Instant::now() + KILL_INTERVAL) {
                worker.process.tree.kill();
            }
        }
        worker.process.tree.terminate_leftovers(deadline.saturating_duration_since(Instant::now()));
        if let Ok(ExitInfo { status, .. }) = worker.process.root.wait()
            && has_exited
            && !status.success()
        {
            worker.warn(&format!("a persistent worker has failed after its last task ({status})"));
        }
        if let Some(task_dir) = worker.task_dir {
            task_dir.release_idle();
        }
    }
}

impl IdleWorker {
    /// Discards the worker's output until it has exited. Returns false if it is still running at `deadline`.
    fn wait_for_exit(&mut self, deadline: Instant) -> bool {
        let mut has_lost_output = false;
        loop {
            let root = &mut self.process.root;
            let [stdout, stderr] = root.pipes.each_ref().map(|pipe| pipe.as_ref().map(AsFd::as_fd));
            let time_left = deadline.saturating_duration_since(Instant::now());
            let [has_exited, is_readable @ ..] = wait_readable([Some(root.exit_fd.as_fd()), stdout, stderr], time_left);
            let mut has_data = [false; 2];
            for (index, pipe) in root.pipes.iter_mut().enumerate() {
                if is_readable[index]
                    && let Some(file) = pipe
                {
                    has_data[index] = matches!(file.read(&mut [0; READ_BUFFER_BYTES]), Ok(1..));
                    if !has_data[index] {
                        *pipe = None;
                    }
                }
            }
            let [has_stdout_data, _] = has_data;
            if has_stdout_data && !std::mem::replace(&mut has_lost_output, true) {
                self.reporter.report_lost_results(
                    "a persistent worker wrote to stdout after its last task, and that output is lost; flush stdout \
                     before reporting a task's status, and print other messages to stderr"
                        .to_owned(),
                );
            }
            if has_exited || time_left.is_zero() {
                return has_exited;
            }
        }
    }

    fn warn(&self, message: &str) {
        self.host.warn(&self.reporter, message.to_owned());
    }
}
