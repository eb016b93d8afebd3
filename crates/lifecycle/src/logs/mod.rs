//! Writes the `--results` directory and the `--joblog` file, independently of the front end.

pub mod joblog;
pub mod joblog_resume;
pub mod previous_batch;
pub mod results;
pub mod task_json;
pub mod unlogged_results;

use std::io::{self, Write};

use kernels::PreviewPatch;
use titan_engine::run::PreparedBatch;
use titan_engine::sinks::ResultReporter;
use titan_engine::sinks::backlog::BacklogLimits;
use titan_engine::sinks::print::Console;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::TaskLifecycle;
use titan_proto::id::JobId;
use titan_store::spool::Spool;

use joblog::JobLog;
use results::ResultsDir;

/// How existing logs are treated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogMode {
    /// A new batch starts new logs.
    Replace,
    /// A new batch appends to the logs of another batch.
    Append,
    /// A resumed batch continues its own logs.
    Resume,
}

/// The `--results` directory and the `--joblog` file of a run, where requested.
pub(crate) struct TaskLogs {
    batch_id: String,
    results_dir: Option<ResultsDir>,
    joblog: Option<JobLog>,
}

impl TaskLogs {
    pub(crate) fn open(prepared: &PreparedBatch<'_>, mode: LogMode, retry_failed: bool) -> io::Result<Self> {
        let batch = prepared.batch();
        let results_dir = batch.output.results_dir.as_ref().map(|path| {
            let path = batch.working_dir.join(path);
            // The batch has either one job, or a job with one task for each host.
            let job_count = batch.jobs.len() as u32;
            let task_count = prepared.total_tasks().map(|task_count| task_count.max(job_count.into()));
            if mode == LogMode::Replace {
                return ResultsDir::create(&path, task_count);
            }
            let reported_numbers =
                |job| prepared.recovered().reported_indexes(JobId(job)).into_iter().map(move |index| job + index + 1);
            ResultsDir::resume(&path, task_count, &(0..job_count).flat_map(reported_numbers).collect())
        });
        let recovered = prepared.recovered();
        let has_unreported_tasks =
            recovered.unreported_tasks().next().is_some() || !recovered.superseded_failures.is_empty();
        let joblog = batch.output.joblog_path.as_ref().map(|path| {
            let path = batch.working_dir.join(path);
            match mode {
                LogMode::Replace => JobLog::create(&path),
                LogMode::Resume if !retry_failed || has_unreported_tasks => JobLog::resume(&path),
                LogMode::Append | LogMode::Resume => JobLog::open_append(&path),
            }
        });
        Ok(Self {
            batch_id: prepared.directory().id().to_string(),
            results_dir: results_dir.transpose()?,
            joblog: joblog.transpose()?,
        })
    }

    /// Wraps `inner` in a reporter that also logs every task that was not cancelled.
    pub(crate) fn wrap(self, inner: Box<dyn ResultReporter>) -> Box<dyn ResultReporter> {
        Box::new(LoggingReporter { logs: self, inner })
    }
}

struct LoggingReporter {
    logs: TaskLogs,
    inner: Box<dyn ResultReporter>,
}

impl ResultReporter for LoggingReporter {
    fn prepare_output(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<Option<Vec<u8>>> {
        if record.outcome.state != TaskLifecycle::Cancelled
            && let Some(results_dir) = self.logs.results_dir.as_mut()
        {
            results_dir.write_task(&self.logs.batch_id, record, spool)?;
        }
        self.inner.prepare_output(record, spool)
    }

    fn on_task_finished(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        self.inner.on_task_finished(record, spool)?;
        if record.outcome.state != TaskLifecycle::Cancelled
            && let Some(joblog) = &mut self.logs.joblog
        {
            joblog.write_task(record, count_output_bytes(record, spool)?)?;
        }
        Ok(())
    }

    fn stdout(&self) -> io::Result<Box<dyn Write + Send>> {
        self.inner.stdout()
    }

    fn preview_size(&self) -> Option<(u32, u32)> {
        self.inner.preview_size()
    }

    fn show_preview(&mut self, patch: PreviewPatch) {
        self.inner.show_preview(patch);
    }

    fn take_console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        self.inner.take_console()
    }

    fn can_deliver_later(&self) -> bool {
        self.inner.can_deliver_later()
    }
}

/// Counts the bytes that a task wrote to stdout and stderr.
fn count_output_bytes(record: &TaskRecord, spool: &Spool) -> io::Result<u64> {
    let mut total_bytes = 0;
    record.for_each_output_chunk(spool, |_, bytes| {
        total_bytes += bytes.len() as u64;
        Ok(())
    })?;
    Ok(total_bytes)
}
