//! The start and the end of a detached batch, as the user sees them: the handover, and the end of a download.

use std::io;

use titan_config::text::printable;
use titan_config::{Error, ErrorKind};
use titan_control::client::{Client, Handover, Placement, can_run_detached};
use titan_engine::driver::Ended;
use titan_engine::run::Ready;
use titan_spec::batch::Batch;
use titan_store::Stored;
use titan_store::detached::Detached;
use titan_store::ending::Endings;
use titan_store::specification::refuse;

use super::judge::to_batch;
use super::{Running, first_requests};
use crate::exit::{self, Failure};
use crate::progress::Progress;
use crate::{signals, tell};

/// Hands a new batch over to its hosts.
pub(super) async fn start(
    running: &Running<'_>,
    ready: Ready<'_>,
    placement: &Placement,
    progress: &Progress,
    endings: &mut Endings,
) -> Result<u8, Failure> {
    let stored = running.directory.stored();
    let mut report = |line: &str| progress.say(&format!("titan: {line}"));
    report_left_out(running.batch, &mut report);
    let (client, is_new) = (Client::new(&stored), ready.is_new() && !running.is_resumed);
    let prepared = tokio::select! {
        prepared = client.prepare_start(&refuse, (ready, running.directory), placement, &mut report) => prepared,
        ending = endings.next() => {
            let resume = to_batch(running, "resume");
            progress.say(&format!("interrupted before any task started; start the batch with: {resume}"));
            return Ok(signals::exit_code(ending));
        }
    };
    if is_new && prepared.as_ref().is_err_and(|error| error.kind == ErrorKind::Usage) {
        running.directory.discard();
    }
    let handover = prepared?;
    progress.clear();
    let detached = commit(handover, &stored).await?;
    tokio::select! {
        checked = first_requests::check(&client, &detached, &running.batch.cluster) => checked?,
        _ = endings.next() => {}
    }
    if !running.batch.printing.is_quiet {
        announce(&detached, &stored);
    }
    Ok(exit::SUCCESS)
}

/// Names a host that the detached batch cannot use.
pub(crate) fn report_left_out(batch: &Batch, report: &mut dyn FnMut(&str)) {
    if let Some(host) = batch.cluster.hosts.iter().find(|host| !can_run_detached(host)) {
        report(&format!(
            "not using {}: a detached batch must be able to run without the local machine",
            printable(&host.name)
        ));
    }
}

/// Commits a handover, and prints the batch's ID.
pub(crate) async fn commit(handover: Handover, batch: &Stored) -> Result<Detached, Failure> {
    let detached = handover.commit(&mut |line| tell::to_stderr(&format!("titan: {line}"))).await?;
    tell::print(format!("{}\n", batch.id))?;
    Ok(detached)
}

/// Shows how to reach a batch that has been detached.
pub(crate) fn announce(detached: &Detached, batch: &Stored) {
    let names: Vec<String> = detached.replica_names().iter().map(|name| printable(name)).collect();
    let managers = match &names[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    };
    tell::to_stderr(&format!(
        "titan: batch {} is detached, managed by {managers}\n  download results:  {}\n  show progress:     {}\n  \
         cancel:            {}",
        batch.id,
        batch.command("attach"),
        batch.command("status"),
        batch.command("cancel"),
    ));
}

/// Returns the exit code of a process whose batch was detached: a script must not continue with partial results.
pub(super) fn exit_after_handover(running: &Running<'_>) -> u8 {
    if !running.batch.printing.is_quiet {
        let attach = to_batch(running, "attach");
        tell::to_stderr(&format!("titan: batch {} was detached; attach with: {attach}", running.directory.id()));
    }
    exit::TASKS_FAILED
}

/// Returns the outcome of a download that stopped before it had delivered everything, and `None` for a complete one.
pub(super) fn incomplete_download(
    running: &Running<'_>,
    detached: &Detached,
    ended: &Ended,
) -> Option<Result<u8, Failure>> {
    if ended.is_lost {
        detached.release(running.directory.path(), &[]);
        let hint = match detached.adopted {
            Some(_) => "the machine that started the batch may already have downloaded the results; check that machine"
                .to_owned(),
            None => format!("resume from the local state: {}", to_batch(running, "resume")),
        };
        return Some(Err(Error::of_hosts("the batch no longer exists on its hosts").with_remedy(hint).into()));
    }
    if let Some(error) = ended.write_error.as_ref().or(ended.files.as_ref().err()) {
        let fix = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free up local disk space",
            io::ErrorKind::NotFound => "restore the directory if it was moved or deleted",
            _ => "fix the problem",
        };
        let hint = format!("the results are still on the hosts; {fix}, then run: {}", to_batch(running, "attach"));
        return Some(Err(Failure::hinted(exit::CANNOT_WRITE, format!("cannot write: {error}"), hint)));
    }
    (ended.is_left || ended.ending.is_some()).then_some(Ok(exit::SUCCESS))
}

/// Removes a batch from its hosts once all of its results are local.
pub(crate) async fn release(batch: &Stored, detached: &Detached) {
    let unreachable = Client::new(batch).release(detached).await;
    if !unreachable.is_empty() {
        tell::to_stderr(&format!(
            "titan: cannot reach {}, which may still have a copy of the batch; run 'titan clean' later to remove the copy",
            printable(&unreachable.join(", "))
        ));
    }
}
