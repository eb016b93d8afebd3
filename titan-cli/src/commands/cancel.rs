//! `titan cancel`: ends a batch for good, whether or not a titan process is running it, or cancels some tasks of a running one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_control::client::{Client, Delivery};
use titan_engine::driver::handshake::{AcceptedBuilds, read_hello, rendezvous_name, shut_down_agent};
use titan_engine::tally::files::FileSummary;
use titan_engine::tasks::inputs::Inputs;
use titan_launch::{LaunchError, Launching, launcher_for};
use titan_manager::journal::{Aside, Entry};
use titan_manager::{End, Verdict};
use titan_proto::id::Epoch;
use titan_spec::batch::Printing;
use titan_store::detached::Detached;
use titan_store::dir::{BatchDir, Conclusion, Opened};
use titan_store::ended::{BatchState, EndMark};
use titan_store::leftovers::Leftovers;
use titan_store::request::{Action, Request};
use titan_store::{Store, Stored, kept, now_ms, view};
use tokio::time::{sleep, timeout};

use super::control::{Target, Wording};
use super::hosts::on_each_host;
use super::status::over_line;
use super::{legacy_format, request};
use crate::batch::{Running, detached};
use crate::exit::{self, Failure};
use crate::snapshot::snapshot_of;
use crate::{background, json};

/// Cancel a batch, or some of its tasks; a cancelled batch cannot be resumed
#[derive(Debug, Args)]
#[command(after_help = CANCEL_EXAMPLES)]
pub(crate) struct CancelArgs {
    #[command(flatten)]
    target: Target,
    /// Tasks to cancel, such as 17 or JOB:17, while the others keep running [default: the whole batch]
    #[arg(value_name = "TASK")]
    tasks: Vec<String>,
}

const CANCEL_EXAMPLES: &str = "\
Examples:
  titan cancel k3f9         Cancel the batch and stop its running tasks
  titan cancel k3f9 17 23   Cancel two of its tasks";

/// Time after which the user is told what titan is waiting for.
const PATIENCE: Duration = Duration::from_secs(8);
/// Longest wait for the end of the batch: the titan process that runs it gives its tasks some seconds to stop.
const MAX_WAIT: Duration = Duration::from_secs(120);

pub(super) fn run(CancelArgs { target: args, tasks }: &CancelArgs) -> Result<u8, Failure> {
    if !tasks.is_empty() {
        let wording = Wording {
            action: "cancel",
            attempt: "cancel tasks of",
            done: "cancelled those of the named tasks that had not finished",
        };
        return args.send(Action::CancelTasks(tasks.clone()), &wording);
    }
    let store = Store::existing(args.state.batch_dir.as_deref())?;
    let batch = store.named(&args.batch)?;
    if EndMark::read(&batch.path).is_some() && Detached::of(&batch.path).is_none() {
        release_allocations(&store, &batch);
    }
    let cancel = async |client: Client| client.request(&Request::Cancel, &Inputs::default()).await;
    let end = match request::run(&batch, "cancel", cancel)? {
        Delivery::Committed => titan_engine::runtime::block_on(wait_until_stopped(&batch))?,
        Delivery::NoManager => None,
    };
    let end = match end.or_else(|| EndMark::read(&batch.path)) {
        Some(end) => end,
        None => cancel_interrupted(&store, &batch, args)?,
    };
    let is_left = release_if_empty(&store, &batch, &end)?;
    match args.json {
        false => {
            crate::tell::to_stderr(&over_line(&batch, &end));
            if is_left {
                let attach = batch.command("attach");
                crate::tell::to_stderr(&format!("  its results are still on the hosts; download them with: {attach}"));
            } else {
                kept_file_lines(&batch).iter().for_each(|line| crate::tell::to_stderr(line));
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

/// Waits until the manager has stopped a cancelled batch. Returns `None` if it was interrupted first.
async fn wait_until_stopped(batch: &Stored) -> Result<Option<EndMark>, Error> {
    let client = Client::new(batch);
    let stopped = async {
        timeout(MAX_WAIT, client.wait_for_end()).await.unwrap_or_else(|_| {
            let problem = "the request is recorded, but the batch has not stopped yet";
            Err(Error::here(problem).with_remedy(format!("check its state: {}", batch.command("status"))))
        })
    };
    let report_wait = async {
        sleep(PATIENCE).await;
        let manager = client.owner().process().map_or_else(|| "the hosts".to_owned(), ToString::to_string);
        crate::tell::to_stderr(&format!("titan: waiting for {manager} to cancel the batch"));
        std::future::pending().await
    };
    tokio::select! {
        end = stopped => end.map_err(|error| Error { problem: format!("cannot cancel batch {}: {}", batch.id, error.problem), ..error }),
        never = report_wait => never,
    }
}

/// Removes a cancelled batch from its hosts if there is nothing to download. Returns true if results remain there.
fn release_if_empty(store: &Store, batch: &Stored, end: &EndMark) -> Result<bool, Failure> {
    let Some(detached) = Detached::of(&batch.path) else { return Ok(false) };
    // The logs of services count as results.
    let has_services =
        batch.specification(&legacy_format::convert_hosts)?.batch.jobs.iter().any(|job| job.service.is_some());
    if has_services || end.verdict.completed + end.verdict.failed > 0 {
        return Ok(true);
    }
    // If a download has the directory open, it does the same.
    let Ok(opened) = store.open_shared(batch, &legacy_format::convert_hosts) else { return Ok(false) };
    if let Some(snapshot) = snapshot_of(batch)? {
        keep_interrupted_output(&snapshot.path, &opened.directory)?;
    }
    let &EndMark { verdict, exit_code, state, at_ms } = end;
    let concluded =
        opened.directory.conclude(Conclusion { verdict, exit_code, is_final: true, state, ended_at_ms: Some(at_ms) });
    concluded.map_err(Error::from)?;
    let lines = [vec![over_line(batch, end)], kept_file_lines(batch)].concat();
    background::leave_word(&batch.path, &lines.join("\n")).map_err(Error::from)?;
    titan_engine::runtime::block_on(async {
        detached::release(batch, &detached).await;
        Ok(false)
    })
}

/// Describes what `titan fetch` would download.
fn kept_file_lines(batch: &Stored) -> Vec<String> {
    let specification = batch.specification(&legacy_format::convert_hosts).ok();
    let files = specification.and_then(|it| FileSummary::read(&batch.path, &it.batch, false).ok());
    let messages = files.map(|files| files.kept_messages(&batch.command("fetch"))).unwrap_or_default();
    messages.iter().map(|message| format!("titan: {message}")).collect()
}

/// Takes from the snapshot of a detached batch what `titan logs` and `titan fetch` need to know about interrupted tasks.
fn keep_interrupted_output(snapshot: &Path, directory: &BatchDir) -> Result<(), Error> {
    let known = Leftovers::read(directory.path())?.reports;
    view::read(snapshot, |entry| match &entry {
        Entry::Aside { aside: Aside::InVain { attempt, .. }, .. }
            if kept::move_discarded(snapshot, directory.path(), *attempt) =>
        {
            directory.journal().append([entry], None);
        }
        Entry::Aside { aside: Aside::KeptFiles { files, .. }, .. } if !known.iter().any(|(_, kept)| kept == files) => {
            directory.journal().append([entry], None);
        }
        _ => {}
    })
}

/// Ends a batch that no titan process is running: unfinished tasks become CANCELLED, and what still runs on the hosts is stopped.
fn cancel_interrupted(store: &Store, batch: &Stored, args: &Target) -> Result<EndMark, Failure> {
    collect_service_outputs(store.open(batch, &legacy_format::convert_hosts)?, args)?;
    if let Some(end) = EndMark::read(&batch.path) {
        return Ok(end);
    }
    let opened = store.open(batch, &legacy_format::convert_hosts)?;
    if let Err(failure) = stop_agents(batch, &opened) {
        crate::tell::to_stderr(&failure.message.unwrap_or_default());
    }
    let (directory, counts) = (opened.directory, opened.past.counts());
    let verdict = Verdict {
        end: End::Cancelled,
        completed: counts.completed,
        failed: counts.failed,
        cancelled: counts.total.saturating_sub(counts.completed + counts.failed),
    };
    let conclusion = Conclusion {
        verdict,
        exit_code: exit::TASKS_FAILED,
        is_final: true,
        state: BatchState::Cancelled,
        ended_at_ms: None,
    };
    let cannot = |error| Failure::plain(exit::CANNOT_WRITE, format!("cannot cancel batch {}: {error}", batch.id));
    if opened.past.unreported().any(|end| opened.specification.batch.jobs[end.task.job.0 as usize].is_command()) {
        directory.journal().append([Entry::CancelRequested], None);
        directory.keep_unprinted().map_err(cannot)?;
    }
    directory.conclude(conclusion).map_err(cannot)?;
    Ok(EndMark { state: conclusion.state, verdict, exit_code: conclusion.exit_code, at_ms: now_ms() })
}

/// Lets a manager cancel a killed batch whose services have outputs, because they deliver them only when they stop gracefully.
fn collect_service_outputs(opened: Opened, args: &Target) -> Result<(), Failure> {
    let Opened { directory, specification, mut past } = opened;
    let mut batch = specification.batch;
    let has_outputs = batch.jobs.iter().any(|job| job.service.is_some() && job.returns_files());
    if !has_outputs || past.ended.is_some() || past.is_cancel_requested || !batch.root.is_dir() {
        return Ok(());
    }
    batch.add_hosts(&past.added_hosts);
    // The manager also delivers the results that were not printed yet.
    let (is_mute, tags) = (batch.printing.is_mute || batch.printing.json || args.json, batch.printing.tags);
    batch.printing = Printing { is_quiet: true, is_mute, tags, ..Printing::default() };
    directory.journal().append([Entry::CancelRequested], None);
    past.add(Entry::CancelRequested, true);
    match (Running { past, is_resumed: true, ..Running::new(&batch, &directory, args.state.batch_dir.as_deref()) })
        .run()
    {
        // 'titan resume' can still deliver the outputs.
        Err(failure) if failure.code == exit::CANNOT_WRITE => return Err(failure),
        Err(failure) => failure.message.iter().for_each(|message| crate::tell::to_stderr(message)),
        Ok(_) => {}
    }
    Ok(())
}

/// Cancels the jobs and pods of a finished batch, whose scheduler may have been unreachable at its end.
fn release_allocations(store: &Store, batch: &Stored) {
    let is_requested = |host: &Host| host.pool().is_some_and(|pool| pool.idle.is_some());
    let specification = batch.specification(&legacy_format::convert_hosts);
    if specification.is_ok_and(|it| it.batch.cluster.hosts.iter().any(is_requested))
        && let Ok(mut opened) = store.open(batch, &legacy_format::convert_hosts)
    {
        opened.specification.batch.cluster.hosts.retain(is_requested);
        if let Err(failure) = stop_agents(batch, &opened) {
            crate::tell::to_stderr(&failure.message.unwrap_or_default());
        }
    }
}

/// Ends agents that are still alive on hosts that can be reached. On other hosts they end with their lease.
fn stop_agents(batch: &Stored, Opened { directory, specification, past }: &Opened) -> Result<(), Failure> {
    let cluster = &specification.batch.cluster;
    let launching =
        Arc::new(Launching::new(cluster, batch.id.as_str(), Some(&directory.temporaries()))?.for_batch(directory));
    let (secret, epoch) = (specification.secret, Epoch(past.epoch.0 + 1));
    let act = move |host: Host, launching: Arc<Launching>| async move {
        // The folder of the tasks may be gone, and isn't needed to meet the agent.
        let launcher = launcher_for(&Host { workdir: None, ..host.clone() }, &launching.ssh);
        if let Some(allocator) = launcher.allocator() {
            let is_gone = allocator.kill(&launching).await;
            return if is_gone { Ok(()) } else { Err(LaunchError::lost("cannot cancel the allocation")) };
        }
        let mut link = launcher.launch(&launching, &rendezvous_name(secret, &host.name)).await?;
        let (agent, _) = read_hello(&mut link, AcceptedBuilds::OwnOrRunning).await?;
        shut_down_agent(link, agent, epoch).await;
        Ok(())
    };
    let told =
        titan_engine::runtime::block_on(async { Ok::<_, Failure>(on_each_host(cluster, &launching, act).await) })?;
    let unreached: Vec<&Host> =
        cluster.hosts.iter().zip(told).filter(|(_, (_, told))| told.is_err()).map(|(host, _)| host).collect();
    let mut names: Vec<String> =
        unreached.iter().map(|host| printable(&host.pool().map_or_else(|| host.name.clone(), |it| it.name))).collect();
    names.dedup();
    if !names.is_empty() {
        let retry = match unreached.iter().any(|host| host.pool().is_some()) {
            true => format!("\n  to cancel its jobs or pods sooner, run again: {}", batch.command("cancel")),
            false => String::new(),
        };
        crate::tell::to_stderr(&format!(
            "titan: cannot reach {}; any tasks still running there will stop when the lease expires{retry}",
            names.join(", ")
        ));
    }
    Ok(())
}
