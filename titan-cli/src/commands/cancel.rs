//! `titan cancel`: ends a batch for good, whether or not a titan process is running it.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use titan_manager::{End, Verdict};
use titan_proto::id::Epoch;

use super::hosts::on_each_host;
use super::legacy_format;
use super::status::over_line;
use crate::background;
use crate::batch::away;
use crate::exit::{self, Failure};
use crate::json;
use crate::options::StateArgs;
use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_engine::deputy::home::{self, Away};
use titan_engine::driver::handshake::{farewell, hear_hello, meeting};
use titan_engine::launch::{Launching, launcher_for};
use titan_engine::state::dir::{self, Conclusion, Opened};
use titan_engine::state::ended::{BatchState, EndMark};
use titan_engine::state::lock;
use titan_engine::state::{Store, Stored};

/// Cancel a batch and stop its running tasks; a cancelled batch cannot be resumed
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  titan cancel k3f9")]
pub(crate) struct CancelArgs {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    batch: String,
    #[command(flatten)]
    state: StateArgs,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

/// Time between two checks whether the batch has ended.
const LOOK_SPAN: Duration = Duration::from_millis(50);
/// Time between two questions to hosts whether a batch is over.
const ASK_SPAN: Duration = Duration::from_millis(500);
/// Time after which the user is told what titan is waiting for.
const PATIENCE: Duration = Duration::from_secs(8);
/// Longest wait for the end of the batch: the titan process that runs it gives its tasks some seconds to stop.
const MAX_WAIT: Duration = Duration::from_secs(120);

pub(super) fn run(args: &CancelArgs) -> Result<u8, Failure> {
    let store = Store::existing(args.state.batch_dir.as_deref())?;
    let batch = store.named(&args.batch)?;
    let mut left = None;
    if EndMark::read(&batch.path).is_none() || lock::holder(&batch.path).is_some() {
        match lock::holder(&batch.path) {
            Some(holder) => wait_for(&batch, &holder)?,
            None => match Away::of(&batch.path) {
                Some(away) => left = titan_engine::runtime::block_on(end_away(&store, &batch, &away))?,
                None => end_it(&store, &batch)?,
            },
        }
    }
    let is_left = left.is_some();
    let Some(end) = left.or_else(|| EndMark::read(&batch.path)) else {
        let problem = format!("batch {} stopped before it could be cancelled", batch.id);
        return Err(Failure::hinted(
            exit::CANNOT_WRITE,
            problem,
            format!("check its state: titan status {}", batch.id),
        ));
    };
    match args.json {
        false => {
            crate::tell::to_stderr(&over_line(&batch, &end));
            if is_left {
                let attach = batch.command("attach");
                crate::tell::to_stderr(&format!("  its results are still on the hosts; download them with: {attach}"));
            }
        }
        true => {
            let Verdict { completed, failed, cancelled, .. } = end.verdict;
            let tasks = json!({ "completed": completed, "failed": failed, "cancelled": cancelled });
            let body = json!({ "batch": batch.id.as_str(), "state": end.state.word(), "tasks": tasks });
            json::print("cancel", body)?;
        }
    }
    Ok(exit::SUCCESS)
}

/// Asks the titan process that runs the batch to end it, and waits until that process has ended.
fn wait_for(batch: &Stored, holder: &lock::Holder) -> Result<(), Failure> {
    let cannot = |error| Failure::plain(exit::CANNOT_WRITE, format!("cannot cancel batch {}: {error}", batch.id));
    dir::ask_to_cancel(&batch.path).map_err(cannot)?;
    let begun = Instant::now();
    let mut is_told = false;
    while lock::holder(&batch.path).is_some() {
        if begun.elapsed() > MAX_WAIT {
            let problem =
                format!("timed out waiting for batch {} to be cancelled: {holder} is still running it", batch.id);
            let hint = format!("check the batch on the machine that is running it: titan status {}", batch.id);
            return Err(Failure::hinted(exit::CANNOT_WRITE, problem, hint));
        }
        if begun.elapsed() > PATIENCE && !std::mem::replace(&mut is_told, true) {
            crate::tell::to_stderr(&format!("titan: waiting for {holder} to cancel the batch"));
        }
        thread::sleep(LOOK_SPAN);
    }
    // That process may have been killed before it could end the batch.
    match EndMark::read(&batch.path) {
        Some(_) => Ok(()),
        None => Err(Failure::hinted(
            exit::CANNOT_WRITE,
            format!("the batch was not cancelled: {holder} exited first"),
            format!("try again: {}", batch.command("cancel")),
        )),
    }
}

/// Ends a batch that its hosts run. If there are results, or logs of services, they stay there until somebody attaches, and the end is returned.
async fn end_away(store: &Store, batch: &Stored, away: &Away) -> Result<Option<EndMark>, Failure> {
    let cannot = |problem: String| {
        let hint = format!("try again when one of these hosts is reachable: {}", printable(&away.names().join(", ")));
        Failure::hinted(exit::CANNOT_WRITE, format!("cannot cancel batch {}: {problem}", batch.id), hint)
    };
    home::cancel(away).await.map_err(cannot)?;
    let begun = Instant::now();
    let mut end = loop {
        match home::tell(away).await.map_err(cannot)? {
            Some(live) if live.end.is_some() => {
                let _ = live.write(&batch.path);
                break live.end;
            }
            _ if begun.elapsed() > MAX_WAIT => {
                return Err(cannot("timed out waiting for the hosts to stop the batch".to_owned()));
            }
            _ => tokio::time::sleep(ASK_SPAN).await,
        }
    };
    // Logs of services are there too.
    let has_services = || {
        let specification = batch.specification(&legacy_format::convert_hosts);
        specification.is_ok_and(|it| it.batch.jobs.iter().any(|job| job.service.is_some()))
    };
    let is_empty = |end: &mut EndMark| end.verdict.completed + end.verdict.failed == 0 && !has_services();
    let Some(end) = end.take_if(is_empty) else { return Ok(end) };
    away::send_home(away, &batch.path).await;
    let opened = store.open(batch, &legacy_format::convert_hosts)?;
    let (words, EndMark { verdict, exit_code, state, .. }) = (over_line(batch, &end), end);
    let concluded = opened.directory.conclude(Conclusion { verdict, exit_code, is_final: true, state });
    let concluded = concluded.and_then(|()| background::leave_word(&batch.path, &words));
    concluded.map_err(|error| cannot(error.to_string()))?;
    Ok(None)
}

/// Ends a batch that no titan process is running: unfinished tasks become CANCELLED, and what still runs on the hosts is stopped.
fn end_it(store: &Store, batch: &Stored) -> Result<(), Failure> {
    let opened = store.open(batch, &legacy_format::convert_hosts)?;
    if let Err(failure) = send_away(batch, &opened) {
        crate::tell::to_stderr(&failure.message.unwrap_or_default());
    }
    let (directory, counts) = (opened.directory, opened.past.counts());
    let verdict = Verdict {
        end: End::Cancelled,
        completed: counts.completed,
        failed: counts.failed,
        cancelled: counts.total.saturating_sub(counts.completed + counts.failed),
    };
    let conclusion =
        Conclusion { verdict, exit_code: exit::TASKS_FAILED, is_final: true, state: BatchState::Cancelled };
    directory
        .conclude(conclusion)
        .map_err(|error| Failure::plain(exit::CANNOT_WRITE, format!("cannot cancel batch {}: {error}", batch.id)))
}

/// Ends agents that are still alive on hosts that can be reached. On other hosts they end with their lease.
fn send_away(batch: &Stored, Opened { directory, specification, past }: &Opened) -> Result<(), Failure> {
    let cluster = &specification.batch.cluster;
    let launching = Arc::new(Launching::new(cluster, batch.id.as_str(), Some(&directory.temporaries()))?);
    let (secret, epoch) = (specification.secret, Epoch(past.epoch.0 + 1));
    let act = move |host: Host, launching: Arc<Launching>| async move {
        // The folder of the tasks may be gone, and isn't needed to meet the agent.
        let launcher = launcher_for(&Host { workdir: None, ..host.clone() }, &launching.ssh);
        let mut link = launcher.launch(&launching, &meeting(secret, &host.name)).await?;
        let (agent, _) = hear_hello(&mut link).await?;
        farewell(link, agent, epoch).await;
        Ok(())
    };
    let told =
        titan_engine::runtime::block_on(async { Ok::<_, Failure>(on_each_host(cluster, &launching, act).await) })?;
    let unreached = told.into_iter().filter(|(_, told)| told.is_err()).map(|(name, _)| printable(&name));
    let unreached = unreached.collect::<Vec<_>>().join(", ");
    if !unreached.is_empty() {
        crate::tell::to_stderr(&format!(
            "titan: cannot reach {unreached}; any tasks still running there will stop when the lease expires"
        ));
    }
    Ok(())
}
