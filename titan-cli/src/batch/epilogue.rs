//! The messages at the end of a run: the summary, its warnings, and what to do next.

use std::collections::HashSet;
use std::io;

use titan_config::cluster::Host;
use titan_config::pattern::shell;
use titan_config::text::{counted, printable};
use titan_engine::driver::Ended;
use titan_engine::outcome::BatchOutcome;
use titan_engine::summary::Summary;
use titan_engine::tally::HostTally;
use titan_spec::batch::Kind;
use titan_store::intake::{Intake, Missing};

use super::{Display, unsent};
use crate::background;
use crate::progress::summary::SummaryText;

pub(super) struct Epilogue<'a> {
    pub(super) display: &'a Display<'a>,
    pub(super) summary: &'a Summary<'a>,
    pub(super) ended: &'a Ended,
    pub(super) is_final: bool,
}

impl Epilogue<'_> {
    pub(super) fn show(&self) {
        let Display { batch, progress, .. } = self.display;
        self.show_outcome();
        if let Some(reason) = self.ended.feed_error.as_ref().filter(|_| self.ended.ending.is_none()) {
            self.explain_unread_values(reason);
        }
        if !self.ended.unreleased.is_empty() {
            progress.tell(&format!(
                "titan: warning: cannot confirm that these jobs or pods were cancelled: {}\n  \
                 they exit when the lease expires; to cancel them and the batch sooner, run: {}",
                self.ended.unreleased.join(", "),
                self.display.command("cancel")
            ));
        }
        if let Some(delivered) = &self.summary.delivered {
            for conflict in delivered.files.conflicts(&batch.kind, &|task| progress.monitor.names.label(task)) {
                progress.tell(&format!("titan: {conflict}"));
            }
            for warning in delivered.files.warnings(&self.display.command("fetch")) {
                progress.say(&format!("titan: {warning}"));
            }
        }
        progress.clear();
    }

    fn show_outcome(&self) {
        let Display { batch, progress, mode, .. } = self.display;
        let is_empty = self.summary.verdict.is_some_and(|it| it.completed + it.failed + it.cancelled == 0);
        let text = || SummaryText { summary: self.summary, progress, kind: &batch.kind, mode }.text();
        match self.summary.outcome {
            BatchOutcome::Completed if is_empty => progress.say("titan: nothing to do"),
            // The output of a command speaks for itself.
            BatchOutcome::Completed if batch.kind == Kind::Command => {}
            BatchOutcome::Completed
            | BatchOutcome::TasksFailed
            | BatchOutcome::Cancelled
            | BatchOutcome::InvalidValues => {
                progress.say(&(text() + &self.next_steps()));
            }
            BatchOutcome::NoWorkers => {
                self.explain_no_workers();
                if !self.is_final {
                    progress.tell(&format!(
                        "{}; or cancel with: {}",
                        self.resume_hint(),
                        self.display.command("cancel")
                    ));
                }
            }
            // The reason of the failed task already says what could not be written.
            BatchOutcome::ResultsNotWritten => {
                let when = match self.ended.unwritten.as_ref().map(io::Error::kind) {
                    Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => "after freeing disk space",
                    _ => "after fixing the write error",
                };
                progress.tell(&format!("{when}, {}", self.resume_hint()));
                progress.say(&text());
            }
            BatchOutcome::WriteFailed if self.ended.write_error.is_some() => progress.say(&self.resume_hint()),
            BatchOutcome::Interrupted(_) => self.explain_interruption(),
            BatchOutcome::WriteFailed | BatchOutcome::BrokenPipe | BatchOutcome::Detached => {}
        }
    }

    fn explain_interruption(&self) {
        let Display { batch, progress, stored, .. } = self.display;
        let verdict = self.summary.verdict;
        let done = verdict.map_or(self.summary.tally.completed, |verdict| verdict.completed);
        let total = verdict.map_or(done, |verdict| verdict.completed + verdict.failed + verdict.cancelled);
        let total = if self.ended.is_open { "?".to_owned() } else { total.to_string() };
        let is_cancelled = self.ended.is_cancelled();
        if let Some(Missing { problem, remedy }) = self.missing_input().filter(|_| !is_cancelled) {
            progress.say(&format!("titan: {problem}; {remedy}"));
        }
        let hint = if stored.has_unprinted_results() {
            format!("the batch was cancelled; print its remaining output with: {}", self.display.command("resume"))
        } else if is_cancelled {
            "the batch was cancelled and cannot be resumed".to_owned()
        } else {
            self.resume_hint()
        };
        let has_only_services = batch.jobs.iter().all(|job| job.service.is_some());
        progress.say(&match has_only_services && !is_cancelled {
            true => format!("all services have stopped; restart them with: {}", self.display.command("resume")),
            false => format!("interrupted: {done} of {total} done; {hint}"),
        });
    }

    fn explain_unread_values(&self, reason: &str) {
        let intake = self.display.directory.intake();
        let is_unsplittable = intake.is_some_and(Intake::is_unsplittable);
        let Missing { problem, remedy } = self.missing_input().filter(|_| !is_unsplittable).unwrap_or_else(|| {
            // What a pipe has delivered cannot be corrected.
            let fix = match intake {
                Some(_) if is_unsplittable => "correct the input, and pass it to a new 'titan map'".to_owned(),
                Some(_) => "pass the remaining values to a new 'titan map'".to_owned(),
                None => format!("fix the problem, then run: {}", self.display.command("resume")),
            };
            let remedy =
                format!("{fix}; to discard the remaining tasks instead, run: {}", self.display.command("cancel"));
            Missing { problem: printable(reason), remedy }
        });
        self.display.progress.tell(&format!("error: some tasks were not run: {problem}\n  hint: {remedy}"));
    }

    fn explain_no_workers(&self) {
        let Display { batch, progress, smaller_tasks_hint, .. } = self.display;
        let tally = self.summary.tally;
        let what = match batch.cluster.scheduler.min_workers {
            0 | 1 => "no usable workers".to_owned(),
            min if min as usize > batch.cluster.hosts.len() => {
                format!(
                    "min_workers = {min}, but the batch has only {}",
                    counted(batch.cluster.hosts.len() as u64, "host")
                )
            }
            min => format!("not enough usable workers (min_workers = {min})"),
        };
        let mut lines = vec![format!("error: {what}:")];
        let mut told = HashSet::new();
        for host in tally.present() {
            let pool = batch.cluster.find_host(&host.name).and_then(Host::pool);
            // The hosts of a pool usually fail alike.
            if pool.is_some_and(|pool| !told.insert((pool.name, host.trouble.clone()))) {
                continue;
            }
            let (reason, hint) = host.trouble.clone().unwrap_or_else(|| (host.display_word().to_owned(), None));
            let hint = hint.map(|hint| format!(" ({hint})")).unwrap_or_default();
            lines.push(format!("  {}: {reason}{hint}", printable(&host.name)));
        }
        if tally.present().any(HostTally::was_lost) {
            lines.push(
                "  tasks on lost hosts keep running until the lease expires; 'titan resume' reconnects to those hosts"
                    .to_owned(),
            );
        }
        if let Some(hint) = smaller_tasks_hint
            && tally.hosts.iter().any(|host| host.is_too_small)
        {
            lines.push(format!("  hint: {hint}"));
        }
        progress.tell(&lines.join("\n"));
    }

    /// Returns the lines after a summary that show how to inspect and retry failed tasks. Empty if no task has failed.
    fn next_steps(&self) -> String {
        let Display { batch, progress, .. } = self.display;
        let tally = self.summary.tally;
        let failed = tally.failures.iter().find(|kind| !kind.is_cancelled).and_then(|kind| kind.tasks.iter().min());
        let Some(task) =
            failed.filter(|_| matches!(self.summary.outcome, BatchOutcome::TasksFailed | BatchOutcome::Cancelled))
        else {
            return String::new();
        };
        let retry = format!("\n  retry failed tasks with: {}", self.display.command("resume --retry-failed"));
        let unsent = tally.failures.iter().find_map(|kind| {
            let job = batch.jobs.get(kind.tasks.first()?.job.0 as usize)?;
            unsent::hint(batch, job, &progress.examples.of(&kind.reason)?)
        });
        let hint = unsent.map(|hint| format!("\n  hint: {hint}")).unwrap_or_default();
        let Some(task) = progress.monitor.names.logs_argument(*task) else { return hint + &retry };
        let task = shell::for_paste(&[task.into_bytes()]);
        let task = printable(&String::from_utf8_lossy(&task));
        format!("{hint}\n  show a task's output with: {} {task}{retry}", self.display.command("logs"))
    }

    /// Returns what a pipe may not have delivered yet.
    fn missing_input(&self) -> Option<Missing> {
        self.display.directory.intake()?.missing(&self.display.command("resume"))
    }

    fn resume_hint(&self) -> String {
        let detach = if background::is_here() { " --detach" } else { "" };
        let retry = if self.ended.unwritten.is_some() { " --retry-failed" } else { "" };
        format!("resume with: {}", self.display.command(&format!("resume{detach}{retry}")))
    }
}
