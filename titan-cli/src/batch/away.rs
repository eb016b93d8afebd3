//! Batches that their hosts run: handing them over, and taking leave when the results are home.

use std::path::Path;

use titan_config::text::printable;
use titan_engine::deputy::appoint::{Members, stays};
use titan_engine::deputy::home::{self, Away};
use titan_engine::driver::Ended;
use titan_engine::ending::Endings;
use titan_engine::run::Ready;

use super::Running;
use super::judge::to_batch;
use crate::exit::{self, Failure};
use crate::progress::Progress;
use crate::{signals, tell};

/// Hands the batch over, and says how to see it again.
pub(super) async fn hand_over(
    running: &Running<'_>,
    ready: Ready<'_>,
    members: &Members,
    progress: &Progress,
    endings: &mut Endings,
) -> Result<u8, Failure> {
    let cluster = &running.batch.cluster;
    if let Some(host) = cluster.hosts.iter().find(|host| !stays(host)) {
        progress.say(&format!(
            "titan: not using {}: a detached batch must be able to run without the local machine",
            printable(&host.name)
        ));
    }
    let mut say = |line: &str| progress.say(&format!("titan: {line}"));
    let handed = tokio::select! {
        handed = ready.hand_over(members, &mut say) => handed?,
        ending = endings.next() => {
            let hosts = cluster.hosts.iter().filter(|host| stays(host)).cloned();
            let secret = running.directory.secret();
            home::part(&Away { members: hosts.collect(), others: Vec::new(), ssh: cluster.ssh.clone(), secret, adopted: None }).await;
            let resume = to_batch(running, "resume");
            progress.say(&format!("interrupted before any task started; start the batch with: {resume}"));
            return Ok(signals::exit_code(ending));
        }
    };
    progress.clear();
    tell::print(format!("{}\n", running.directory.id()))?;
    if !running.batch.printing.is_quiet {
        tell::to_stderr(&format!(
            "titan: batch {} is detached, managed by {}\n  download results:  {}\n  show progress:     {}\n  \
             cancel:            {}",
            running.directory.id(),
            keepers(&handed),
            to_batch(running, "attach"),
            to_batch(running, "status"),
            to_batch(running, "cancel"),
        ));
    }
    Ok(exit::SUCCESS)
}

fn keepers(away: &Away) -> String {
    let names: Vec<String> = away.names().into_iter().map(printable).collect();
    match &names[..] {
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
        [] => "no host".to_owned(),
    }
}

/// Ends the titan from which `titan detach` has taken its batch, or which only shows one. Returns the exit code: what follows in a script
/// mustn't begin with a part of the results.
pub(super) fn leave_to_hosts(running: &Running<'_>) -> u8 {
    if running.away.is_some() {
        return exit::SUCCESS;
    }
    if !running.batch.printing.is_quiet {
        let attach = to_batch(running, "attach");
        tell::to_stderr(&format!("titan: batch {} was detached; attach with: {attach}", running.directory.id()));
    }
    exit::TASKS_FAILED
}

/// Leaves a batch that hosts run, because they have lost it, its results can't be written here, or nobody looks any more.
pub(super) fn leave(running: &Running<'_>, away: &Away, ended: &Ended) -> Result<u8, Failure> {
    if ended.is_lost {
        away.forget(running.directory.path(), &[]);
        let problem = "the batch no longer exists on its hosts";
        let hint = match away.adopted {
            Some(_) => "the machine that started the batch may already have downloaded the results; check that machine"
                .to_owned(),
            None => format!("resume from the local state: {}", to_batch(running, "resume")),
        };
        return Err(Failure::hinted(exit::NO_WORKERS, problem, hint));
    }
    match &ended.write_error {
        Some(error) => {
            let hint = format!(
                "the results are still on the hosts; fix the problem, then run: {}",
                to_batch(running, "attach")
            );
            Err(Failure::hinted(exit::CANNOT_WRITE, format!("cannot write: {error}"), hint))
        }
        None => Ok(exit::SUCCESS),
    }
}

/// Tells the hosts that everything is home. They keep what another machine has begun, for that machine.
pub(crate) async fn send_home(away: &Away, batch: &Path) {
    if away.adopted.is_some() {
        return away.forget(batch, &[]);
    }
    let left = home::part(away).await;
    away.forget(batch, &left);
    if !left.is_empty() {
        let hosts: Vec<String> = left.iter().map(|host| printable(host)).collect();
        tell::to_stderr(&format!(
            "titan: cannot reach {}, which may still have a copy of the batch; run 'titan clean' later to remove the \
             copy",
            hosts.join(", ")
        ));
    }
}
