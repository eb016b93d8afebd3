//! Writes `--results` and `--joblog`, whichever front end receives the results.

pub mod joblog;
pub mod record;
pub mod results;

use std::io::{self, Write};

use kernels::Piece;
use titan_engine::run::Ready;
use titan_engine::sinks::Reporter;
use titan_engine::sinks::backlog::BacklogLimits;
use titan_engine::sinks::print::Console;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::Lifecycle;
use titan_proto::id::JobId;
use titan_store::spool::Spool;

use joblog::JobLog;
use results::ResultsFolder;

/// What happens to existing logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogMode {
    Replace,
    /// A new batch adds to the logs of another one.
    Append,
    /// The batch continues its own logs.
    Resume,
}

pub(crate) struct Logs {
    batch: String,
    results: Option<ResultsFolder>,
    joblog: Option<JobLog>,
}

impl Logs {
    pub(crate) fn open(ready: &Ready<'_>, mode: LogMode) -> io::Result<Self> {
        let batch = ready.batch();
        let results = batch.printing.results.as_ref().map(|path| {
            let path = batch.folder.join(path);
            match mode {
                LogMode::Replace => ResultsFolder::create(&path, ready.total()),
                _ => ResultsFolder::resume(&path, ready.total(), &ready.past().told(JobId(0))),
            }
        });
        let joblog = batch.printing.joblog.as_ref().map(|path| {
            let path = batch.folder.join(path);
            match mode {
                LogMode::Replace => JobLog::create(&path),
                LogMode::Append => JobLog::add_to(&path),
                LogMode::Resume => JobLog::resume(&path),
            }
        });
        Ok(Self {
            batch: ready.directory().id().to_string(),
            results: results.transpose()?,
            joblog: joblog.transpose()?,
        })
    }

    /// Returns a reporter that also logs each task that has run.
    pub(crate) fn around(self, inner: Box<dyn Reporter>) -> Box<dyn Reporter> {
        Box::new(LoggingReporter { logs: self, inner })
    }
}

struct LoggingReporter {
    logs: Logs,
    inner: Box<dyn Reporter>,
}

impl Reporter for LoggingReporter {
    fn prepare(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<Option<Vec<u8>>> {
        if let Some(results) = self.logs.results.as_mut().filter(|_| record.end.state != Lifecycle::Cancelled) {
            results.put(&self.logs.batch, record, spool)?;
        }
        self.inner.prepare(record, spool)
    }

    fn ended(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        self.inner.ended(record, spool)?;
        let joblog = self.logs.joblog.as_mut().filter(|_| record.end.state != Lifecycle::Cancelled);
        joblog.map_or(Ok(()), |joblog| joblog.put(record, written_bytes(record, spool)?))
    }

    fn stdout(&self) -> io::Result<Box<dyn Write + Send>> {
        self.inner.stdout()
    }

    fn room_for_picture(&self) -> Option<(u32, u32)> {
        self.inner.room_for_picture()
    }

    fn show(&mut self, piece: Piece) {
        self.inner.show(piece);
    }

    fn console(&mut self) -> Option<(Box<dyn Console>, BacklogLimits)> {
        self.inner.console()
    }

    fn can_deliver_later(&self) -> bool {
        self.inner.can_deliver_later()
    }
}

/// Counts the bytes that a task wrote to stdout and stderr.
fn written_bytes(record: &TaskRecord, spool: &Spool) -> io::Result<u64> {
    let mut total = 0;
    record.each_piece(spool, |_, bytes| {
        total += bytes.len() as u64;
        Ok(())
    })?;
    Ok(total)
}
