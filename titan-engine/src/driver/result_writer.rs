//! Stores what the attempts of one session send in the spool, and checks it against what their tasks declared.

use std::collections::BTreeMap;
use std::io;

use titan_manager::session_state::{Results, Unkept};
use titan_proto::id::AttemptId;
use titan_proto::message::{Fault, Outcome, ResultSummary};

use crate::files::check::{OutputCheck, Refused};
use crate::state::arrivals::{SpoolError, Writer};
use crate::state::journal::Journal;
use titan_config::paths::named;

/// Stores the results of one session.
pub(crate) struct ResultWriter {
    spool: Writer,
    journal: Journal,
    /// Log position of the last bytes that arrived, and of the last ones that were flushed.
    logged: u64,
    flushed: u64,
    /// Checks for attempts that are to leave files.
    checks: BTreeMap<AttemptId, OutputCheck>,
    /// Error of this machine's storage that hasn't been reported yet.
    unkept: Option<io::Error>,
}

impl ResultWriter {
    pub(crate) fn new(spool: Writer, journal: Journal) -> Self {
        Self { spool, journal, logged: 0, flushed: 0, checks: BTreeMap::new(), unkept: None }
    }

    /// Checks everything that the attempt is going to send.
    pub(crate) fn look_through(&mut self, attempt: AttemptId, check: OutputCheck) {
        self.checks.insert(attempt, check);
    }

    /// Continues an attempt of an earlier titan, of which `have` bytes are already here.
    pub(crate) fn adopt(&mut self, attempt: AttemptId, have: u64, mut check: Option<OutputCheck>) -> io::Result<()> {
        self.spool
            .adopt(attempt, have, |bytes| {
                if let Some(check) = &mut check {
                    check.push(bytes);
                }
            })
            .inspect_err(|error| self.journal.storage_failed(error))?;
        self.checks.extend(check.map(|check| (attempt, check)));
        Ok(())
    }

    /// Writes everything that has arrived to the spool, and starts to commit it.
    pub(crate) fn settle(&mut self) {
        self.spool.settle();
        if std::mem::replace(&mut self.flushed, self.logged) != self.logged {
            self.journal.flush();
        }
    }

    /// Returns the log position that must be committed before the agent may drop what it has sent so far.
    pub(crate) fn log_position(&self) -> u64 {
        self.logged
    }

    /// Converts a spool error for the sender, and remembers it if this machine is the cause.
    fn unkept(&mut self, error: SpoolError) -> Unkept {
        match error {
            SpoolError::Sender { reason } => Unkept::Sender(reason),
            SpoolError::Here { path, cause } => {
                self.journal.storage_failed(self.unkept.insert(named(&path, &cause)));
                Unkept::Here(format!("cannot store the task's output locally: {cause}"))
            }
        }
    }

    /// Returns the storage error since the last call, if there was one.
    pub(crate) fn take_unkept(&mut self) -> Option<io::Error> {
        self.unkept.take()
    }
}

impl Results for ResultWriter {
    fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), Unkept> {
        if let Some(check) = self.checks.get_mut(&attempt) {
            check.push(data);
        }
        let offset = self.spool.received(attempt);
        self.spool.append(attempt, data).map_err(|error| self.unkept(error))?;
        self.logged = self.journal.append_output(attempt, offset, data);
        Ok(())
    }

    /// Ends an attempt's result. The attempt has failed if its result didn't arrive whole or isn't what was declared.
    fn finish(&mut self, attempt: AttemptId, outcome: Outcome, summary: ResultSummary) -> Outcome {
        let check = self.checks.remove(&attempt).map(OutputCheck::finish);
        let is_whole = match self.spool.finish(attempt, summary).map_err(|error| self.unkept(error)) {
            Ok(is_whole) => is_whole,
            Err(Unkept::Sender(reason) | Unkept::Here(reason)) => return Outcome::failed(reason),
        };
        match (outcome, check) {
            _ if !is_whole => Outcome::failed("the downloaded result is corrupt"),
            // The result stays with the failure, so that what the task has printed is still shown.
            (Outcome::Completed(_), Some(Err(Refused::OfTask(reason)))) => {
                Outcome::Failed { reason, fault: Fault::Task, result: Some(summary) }
            }
            (Outcome::Completed(_), Some(Err(Refused::OfHost(problem)))) => Outcome::failed_by_host(problem),
            (outcome, _) => outcome,
        }
    }

    fn abandon(&mut self, attempt: AttemptId) {
        self.spool.abandon(attempt);
        self.checks.remove(&attempt);
    }
}
