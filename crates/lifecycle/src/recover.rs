//! Recovers a batch whose log is damaged, or whose manager replicas have permanently lost their majority.
//!
//! Either way, the batch continues from an incomplete log. Tasks that finished after its end may run again, so a
//! recovery happens only at the user's request.

use titan_config::Error;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::{pluralize, printable};
use titan_control::client::ReplicaSurvey;
use titan_engine::runtime::block_on;
use titan_store::detached::DetachRecord;
use titan_store::view;

use crate::cancel::ExecuteFn;
use crate::error::LifecycleError;
use crate::handle::BatchHandle;

/// What the user does with a batch after its recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryGoal {
    Resume,
    Cancel,
}

impl BatchHandle {
    /// Makes the batch resumable from its best surviving log. Does nothing if the batch needs no recovery.
    ///
    /// `dead_hosts` are the manager replicas that the user has declared dead. `execute` is called to download the
    /// results of a detached batch.
    pub fn recover(
        &self,
        dead_hosts: &[String],
        goal: RecoveryGoal,
        execute: ExecuteFn<'_>,
    ) -> Result<(), LifecycleError> {
        let detach_record = DetachRecord::read(&self.stored.path);
        if detach_record.is_none() && !dead_hosts.is_empty() {
            let message =
                format!("batch {} is not detached, so it has no manager replicas to declare dead", self.stored.id);
            return Err(Error::usage(message).with_hint("omit --dead").into());
        }
        let mut is_incomplete = self.store().repair_journal(&self.stored, &self.partial_specification()?.batch)?;
        if let Some(detach_record) = detach_record {
            is_incomplete = self.recover_from_replicas(&detach_record, dead_hosts, goal, execute)?;
        }
        if is_incomplete {
            let counts = view::recover_state(&self.stored.path)?.counts();
            let consequence = match goal {
                RecoveryGoal::Cancel => "any other task counts as cancelled, even if it has run",
                RecoveryGoal::Resume => {
                    "any other task may run again, even if it has run and printed its output before"
                }
            };
            self.frontend.warn(&format!(
                "recovered batch {} from an incomplete log, in which {} had finished; {consequence}",
                self.stored.id,
                pluralize(counts.completed + counts.failed, "task"),
            ));
        }
        Ok(())
    }

    /// Returns true if the batch was taken back from its hosts before it had finished.
    fn recover_from_replicas(
        &self,
        detach_record: &DetachRecord,
        dead_hosts: &[String],
        goal: RecoveryGoal,
        execute: ExecuteFn<'_>,
    ) -> Result<bool, LifecycleError> {
        let client = self.client();
        let survivors = match block_on(client.survey_replicas(detach_record, dead_hosts))? {
            ReplicaSurvey::Working if goal == RecoveryGoal::Cancel => return Ok(false),
            ReplicaSurvey::Working => {
                let message = format!("batch {} needs no recovery: its manager replicas are working", self.stored.id);
                let hint = format!("download its results with: {}", self.stored.command("attach"));
                return Err(Error::usage(message).with_hint(hint).into());
            }
            ReplicaSurvey::Recoverable(survivors) => survivors,
            ReplicaSurvey::Unreachable(hosts) => {
                return Err(self.unreachable_error(&hosts, dead_hosts, goal).into());
            }
        };
        let Some(mut open_batch) = self.attach()? else { return Ok(false) };
        open_batch.is_recovery = true;
        // Whatever comes next prints the batch's summary.
        open_batch.batch.output.json = false;
        if survivors.is_empty() {
            open_batch.directory.record_lost_entries().map_err(LifecycleError::Write)?;
        } else {
            match execute(open_batch) {
                Err(LifecycleError::BatchLost { .. }) => {}
                // The surviving log was complete, or the user has interrupted the download.
                result => return result.map(|()| false),
            }
        }
        block_on(client.release_from_survivors(detach_record, &survivors))?;
        Ok(true)
    }

    fn unreachable_error(&self, hosts: &[(String, String)], dead_hosts: &[String], goal: RecoveryGoal) -> Error {
        let reasons: Vec<String> = hosts.iter().map(|(host, error)| format!("{host} ({error})")).collect();
        let names: Vec<&str> =
            dead_hosts.iter().chain(hosts.iter().map(|(host, _)| host)).map(String::as_str).collect();
        let command = match goal {
            RecoveryGoal::Resume => "resume",
            RecoveryGoal::Cancel => "cancel",
        };
        let options = format!("{command} --recover --dead {}", quote_for_message(names.join(",").as_bytes()));
        Error::hosts(format!(
            "cannot recover batch {}: these manager replicas do not respond, and may still be running it: {}",
            self.stored.id,
            printable(&reasons.join(", "))
        ))
        .with_hint(format!("bring them back, or if they are permanently down, run: {}", self.stored.command(&options)))
    }
}
