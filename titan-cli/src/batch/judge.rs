//! Turns the end of a batch into an exit code, messages to people, and a summary.

use std::collections::HashSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::time::Instant;

use titan_config::cluster::Host;
use titan_config::pattern::shell;
use titan_config::text::{counted, printable};
use titan_engine::driver::Ended;
use titan_engine::tally::HostTally;
use titan_engine::tally::files::FileSummary;
use titan_manager::End;
use titan_spec::batch::Kind;
use titan_store::dir::Conclusion;
use titan_store::ended::BatchState;
use titan_store::ending::Ending;
use titan_store::intake::{Intake, Missing};

use super::{Running, unsent};
use crate::background;
use crate::exit::{self, Failure};
use crate::progress::Progress;
use crate::progress::summary::Summary;

/// Exit code, files that are in place, and the failure that `main` reports.
pub(super) struct Judged {
    code: u8,
    outputs: Vec<String>,
    failure: Option<Failure>,
    /// True if no host was ever there, and only a person can change that. The batch is over then, so that `titan resume` doesn't choose it
    /// by itself.
    never_began: bool,
}

impl Judged {
    /// Determines the exit code, and says why if there is no worker or somebody has interrupted.
    pub(super) fn of(
        running: &Running<'_>,
        (is_new, smaller_tasks): (bool, Option<&str>),
        ended: &Ended,
        progress: &Progress,
    ) -> Self {
        let never_began = is_new
            && ended.verdict.is_some_and(|verdict| verdict.end == End::NoWorkers)
            && (ended.ending.is_none() && ended.feed_error.is_none())
            && progress.tally.present().all(|host| host.is_hopeless);
        match judge(running, (never_began, smaller_tasks), ended, progress) {
            Ok((code, outputs)) => Self { code, outputs, failure: None, never_began },
            Err(failure) => Self { code: failure.code, outputs: Vec::new(), failure: Some(failure), never_began },
        }
    }

    /// Records how the batch has ended, for commands that ask and for `titan resume`.
    pub(super) fn note(&self, running: &Running<'_>, ended: &Ended) -> Result<(), Failure> {
        // After a write error nothing is recorded, and the batch can be resumed from what its journal has. The same holds after a bug.
        let (Some(verdict), None) = (ended.verdict, &ended.write_error) else { return Ok(()) };
        if ended.ending == Some(Ending::Bug) {
            return Ok(());
        }
        let was_stopped = ended.ending.is_some() || verdict.end == End::NoWorkers;
        let is_stopped = was_stopped || self.failure.is_some() || ended.feed_error.is_some();
        let is_final = ended.is_cancelled || self.never_began || !is_stopped;
        let state = match self.code {
            exit::SUCCESS => BatchState::Completed,
            _ if ended.is_cancelled => BatchState::Cancelled,
            _ => BatchState::Failed,
        };
        let conclusion = Conclusion { verdict, exit_code: self.code, is_final, state, ended_at_ms: ended.at_ms };
        running.directory.conclude(conclusion).map_err(|error| write_failure(&error))
    }

    /// Prints how the batch has ended. A failure is returned, for `main` to report.
    pub(super) async fn conclude(
        self,
        running: &Running<'_>,
        ended: &Ended,
        files: &FileSummary,
        progress: &Progress,
    ) -> Result<u8, Failure> {
        // Of a command people want to see the output, and nothing else if all is well.
        let is_command = running.batch.kind == Kind::Command;
        let summary = Summary {
            batch: running.directory.id().as_str(),
            name: &running.batch.name,
            progress,
            verdict: ended.verdict,
            written: ended.written.as_deref().and_then(|written| written.first()),
            outputs: &self.outputs,
            exit_code: self.code,
            has_phases: !is_command && running.detached.is_none(),
            is_resumed: running.is_resumed,
            is_download: running.detached.is_some(),
            kept_files: files.kept_json(),
            conflicts: files.conflicts_json(),
            ended: Instant::now(),
        };
        let is_empty = ended.verdict.is_some_and(|verdict| verdict.completed + verdict.failed + verdict.cancelled == 0);
        let text = match self.code {
            exit::SUCCESS if is_empty => Some("titan: nothing to do".to_owned()),
            exit::SUCCESS if is_command => None,
            _ => Some(summary.text() + &next_steps(running, self.code, progress)),
        };
        let is_interrupted = ended.ending.is_some();
        if !is_interrupted && self.code != exit::NO_WORKERS && self.failure.is_none() {
            text.iter().for_each(|text| progress.say(text));
        }
        if let Some(reason) = ended.feed_error.as_ref().filter(|_| !is_interrupted) {
            let is_unsplittable = running.directory.intake().is_some_and(Intake::is_unsplittable);
            let Missing { problem, remedy } = missing(running).filter(|_| !is_unsplittable).unwrap_or_else(|| {
                // Nobody can mend what a pipe has given.
                let mend = match running.directory.intake() {
                    Some(_) if is_unsplittable => "correct the input, and pass it to a new 'titan map'".to_owned(),
                    Some(_) => "pass the remaining values to a new 'titan map'".to_owned(),
                    None => format!("fix the problem, then run: {}", to_batch(running, "resume")),
                };
                let remedy =
                    format!("{mend}; to discard the remaining tasks instead, run: {}", to_batch(running, "cancel"));
                Missing { problem: printable(reason), remedy }
            });
            progress.tell(&format!("error: some tasks were not run: {problem}\n  hint: {remedy}"));
        }
        if !ended.unreleased.is_empty() {
            progress.tell(&format!(
                "titan: warning: cannot confirm that these jobs or pods were cancelled: {}\n  \
                 they exit when the lease expires; to cancel them and the batch sooner, run: {}",
                ended.unreleased.join(", "),
                to_batch(running, "cancel")
            ));
        }
        for conflict in files.conflicts(&running.batch.kind, &|task| progress.names.label(task)) {
            progress.tell(&format!("titan: {conflict}"));
        }
        for warning in files.warnings(&to_batch(running, "fetch")) {
            progress.say(&format!("titan: {warning}"));
        }
        progress.clear();
        // The leader of a detached batch has run it, and an interrupted batch has not finished.
        let on_finish =
            running.batch.printing.on_finish.as_ref().filter(|_| running.detached.is_none() && !is_interrupted);
        if let Some(command) = on_finish
            && let Err(problem) = titan_engine::on_finish::run(command, &running.batch.folder, &summary.json()).await
        {
            progress.tell(&format!("titan: warning: {problem}"));
            progress.clear();
        }
        if running.batch.printing.json && self.code != exit::BROKEN_PIPE && !ended.is_output_torn {
            crate::tell::print(summary.json() + "\n")?;
        }
        self.failure.map_or(Ok(self.code), Err)
    }
}

fn judge(
    running: &Running<'_>,
    (never_began, smaller_tasks): (bool, Option<&str>),
    ended: &Ended,
    progress: &Progress,
) -> Result<(u8, Vec<String>), Failure> {
    if let Some(error) = &ended.write_error {
        if error.kind() != io::ErrorKind::BrokenPipe {
            progress.say(&continue_with(running, ended));
        }
        return Err(write_failure(error));
    }
    if let Some(ending) = ended.ending {
        let done = ended.verdict.map_or(progress.tally.completed, |verdict| verdict.completed);
        let total = ended.verdict.map_or(done, |verdict| verdict.completed + verdict.failed + verdict.cancelled);
        let total = if ended.is_open { "?".to_owned() } else { total.to_string() };
        if let Some(Missing { problem, remedy }) = missing(running).filter(|_| !ended.is_cancelled) {
            progress.say(&format!("titan: {problem}; {remedy}"));
        }
        let hint = if running.directory.stored().has_unprinted_results() {
            format!("the batch was cancelled; print its remaining output with: {}", to_batch(running, "resume"))
        } else if ended.is_cancelled {
            "the batch was cancelled and cannot be resumed".to_owned()
        } else {
            continue_with(running, ended)
        };
        let has_only_services = running.batch.jobs.iter().all(|job| job.service.is_some());
        progress.say(&match has_only_services && !ended.is_cancelled {
            true => format!("all services have stopped; restart them with: {}", to_batch(running, "resume")),
            false => format!("interrupted: {done} of {total} done; {hint}"),
        });
        return Ok((crate::signals::exit_code(ending), Vec::new()));
    }
    let files = ended.files.as_ref().map_err(write_failure)?;
    let code = match ended.verdict {
        Some(verdict) if verdict.end == End::NoWorkers => {
            explain_no_workers(running, smaller_tasks, progress);
            if !never_began {
                progress.tell(&format!(
                    "{}; or cancel with: {}",
                    continue_with(running, ended),
                    to_batch(running, "cancel")
                ));
            }
            exit::NO_WORKERS
        }
        // The reason of the failed task already says what couldn't be written.
        Some(verdict) if ended.unwritten.is_some() && (verdict.failed > 0 || verdict.end == End::Halted(false)) => {
            let mended = match ended.unwritten.as_ref().map(io::Error::kind) {
                Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => "after freeing disk space",
                _ => "after fixing the write error",
            };
            progress.tell(&format!("{mended}, {}", continue_with(running, ended)));
            exit::CANNOT_WRITE
        }
        Some(verdict) if verdict.end == End::Halted(true) => exit::SUCCESS,
        Some(verdict) if verdict.failed + verdict.cancelled == 0 => exit::SUCCESS,
        _ => exit::TASKS_FAILED,
    };
    let code = if ended.feed_error.is_some() && code == exit::SUCCESS { exit::USAGE } else { code };
    Ok((code, files.iter().map(|path| path.display().to_string()).collect()))
}

/// Returns the lines after a summary that show how to inspect and retry failed tasks. Empty if no task has failed.
fn next_steps(running: &Running<'_>, code: u8, progress: &Progress) -> String {
    let failed =
        progress.tally.failures.iter().find(|kind| !kind.is_cancelled).and_then(|kind| kind.tasks.iter().min());
    let Some(task) = failed.filter(|_| code == exit::TASKS_FAILED) else { return String::new() };
    let retry = format!("\n  retry failed tasks with: {}", to_batch(running, "resume --retry-failed"));
    let unsent = progress.tally.failures.iter().find_map(|kind| {
        let job = running.batch.jobs.get(kind.tasks.first()?.job.0 as usize)?;
        unsent::hint(running.batch, job, &progress.examples.of(&kind.reason)?)
    });
    let hint = unsent.map(|hint| format!("\n  hint: {hint}")).unwrap_or_default();
    let Some(task) = progress.names.logs_argument(*task) else { return hint + &retry };
    let task = shell::for_paste(&[task.into_bytes()]);
    let task = printable(&String::from_utf8_lossy(&task));
    format!("{hint}\n  show a task's output with: {} {task}{retry}", to_batch(running, "logs"))
}

/// Returns what a pipe may not have delivered yet.
fn missing(running: &Running<'_>) -> Option<Missing> {
    running.directory.intake()?.missing(&to_batch(running, "resume"))
}

/// Returns a hint how to resume a batch that isn't over.
fn continue_with(running: &Running<'_>, ended: &Ended) -> String {
    let detach = if background::is_here() { " --detach" } else { "" };
    let retry = if ended.unwritten.is_some() { " --retry-failed" } else { "" };
    format!("resume with: {}", to_batch(running, &format!("resume{detach}{retry}")))
}

/// Returns a titan command about this batch that can be pasted into sh.
pub(super) fn to_batch(running: &Running<'_>, command: &str) -> String {
    let folder = running.batch_dir.map(|folder| folder.as_os_str().as_bytes().to_vec());
    let folder = folder.map(|folder| format!(" --batch-dir {}", String::from_utf8_lossy(&shell::for_paste(&[folder]))));
    format!("titan {command}{} {}", folder.unwrap_or_default(), running.directory.id())
}

fn explain_no_workers(running: &Running<'_>, smaller_tasks: Option<&str>, progress: &Progress) {
    let what = match running.batch.cluster.scheduler.min_workers {
        0 | 1 => "no usable workers".to_owned(),
        min if min as usize > running.batch.cluster.hosts.len() => {
            format!(
                "min_workers = {min}, but the batch has only {}",
                counted(running.batch.cluster.hosts.len() as u64, "host")
            )
        }
        min => format!("not enough usable workers (min_workers = {min})"),
    };
    let mut lines = vec![format!("error: {what}:")];
    let mut told = HashSet::new();
    for host in progress.tally.present() {
        let pool = running.batch.cluster.find_host(&host.name).and_then(Host::pool);
        // The hosts of a pool usually fail alike.
        if pool.is_some_and(|pool| !told.insert((pool.name, host.trouble.clone()))) {
            continue;
        }
        let (reason, hint) = host.trouble.clone().unwrap_or_else(|| (host.display_word().to_owned(), None));
        let hint = hint.map(|hint| format!(" ({hint})")).unwrap_or_default();
        lines.push(format!("  {}: {reason}{hint}", printable(&host.name)));
    }
    if progress.tally.present().any(HostTally::was_lost) {
        lines.push(
            "  tasks on lost hosts keep running until the lease expires; 'titan resume' reconnects to those hosts"
                .to_owned(),
        );
    }
    if let Some(hint) = smaller_tasks
        && progress.tally.hosts.iter().any(|host| host.is_too_small)
    {
        lines.push(format!("  hint: {hint}"));
    }
    progress.tell(&lines.join("\n"));
}

fn write_failure(error: &io::Error) -> Failure {
    let problem = format!("cannot write: {error}");
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::silent(exit::BROKEN_PIPE),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            Failure::hinted(exit::CANNOT_WRITE, problem, "free up disk space, or write to another location")
        }
        io::ErrorKind::NotFound => {
            Failure::hinted(exit::CANNOT_WRITE, problem, "check whether the directory was moved or deleted")
        }
        _ => Failure::plain(exit::CANNOT_WRITE, problem),
    }
}
