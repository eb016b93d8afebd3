//! `titan status`: shows how far a batch is, whether it runs or has ended.

use std::fmt::Write as _;
use std::io::{self, IsTerminal};
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use rustix::termios::tcgetwinsize;
use serde_json::{Value, json};
use titan_config::text::{columns, counted, printable};
use titan_config::units::human_duration;
use titan_control::client::Client;
use titan_engine::json::line;
use titan_engine::tally::display_word;
use titan_store::detached::Detached;
use titan_store::ended::BatchState;
use titan_store::live::{LiveFailure, LiveReplica, LiveTask, LiveWorker};
use titan_store::view::View;
use titan_store::{Stored, now_ms};
use tokio::task::JoinSet;

use super::frontend;
use crate::exit::{self, Failure};
use crate::options::StateArgs;
use crate::signals::Signals;
use crate::tell::{print, to_stderr};

/// Show the progress of a batch, its tasks per host, and why tasks are waiting or failed
#[derive(Debug, Args)]
#[command(after_help = STATUS_EXAMPLES)]
pub(crate) struct StatusArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Keep updating the status until the batch finishes
    #[arg(short, long)]
    follow: bool,
    /// Exit with the exit code of the batch, or 1 if it has none yet
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    state: StateArgs,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const STATUS_EXAMPLES: &str = "\
Examples:
  titan status                    Show the most recent batch
  titan status k3f9 -f            Follow batch k3f9 until it finishes; Ctrl-C does not stop the batch
  titan status --exit-code k3f9   Exit with the exit code of the batch

To investigate a failure:
  titan status                       Show the batch ID, which tasks failed and why
  titan logs k3f9 17                 Show the stdout and stderr of task 17
  titan resume k3f9 --retry-failed   Retry the failed tasks";

/// Most running tasks that are named in a host's line.
const MAX_NAMED: usize = 4;
/// Time between two looks at the batch with `-f`.
const LOOK_SPAN: Duration = Duration::from_secs(1);
/// Time between two questions to hosts that run the batch.
const ASK_SPAN: Duration = Duration::from_secs(5);

pub(super) fn run(args: &StatusArgs) -> Result<u8, Failure> {
    let handle = frontend::find(&args.state, args.batch.as_deref())?;
    let batch = &handle.stored;
    if args.follow {
        return titan_engine::runtime::block_on(follow(args, batch));
    }
    let view = handle.status()?;
    print(shown(args, batch, &view))?;
    Ok(code(args, &view))
}

/// Refreshes the cached status of all detached batches that are still running, at once.
pub(super) fn ask_all(batches: &[Stored]) -> Result<(), Failure> {
    let is_remote = |batch: &&Stored| Detached::of(&batch.path).is_some() && batch.is_under_way();
    let remote: Vec<Stored> = batches.iter().filter(is_remote).cloned().collect();
    if remote.is_empty() {
        return Ok(());
    }
    titan_engine::runtime::block_on(async {
        let ask = |batch: Stored| async move {
            let view = frontend::handle(batch.clone())
                .client()
                .status()
                .await
                .ok()
                .filter(|view| view.live.group.as_ref().is_some_and(|it| !it.has_quorum));
            if let Some(reason) = view.and_then(|view| view.live.blocked) {
                to_stderr(&format!("titan: batch {}: {}", batch.id, printable(&reason)));
            }
        };
        remote.into_iter().map(ask).collect::<JoinSet<()>>().join_all().await;
        Ok(())
    })
}

fn code(args: &StatusArgs, view: &View) -> u8 {
    match view.end {
        Some(end) if args.exit_code => end.exit_code,
        // A batch that has no exit code yet must not look like success.
        None if args.exit_code => exit::TASKS_FAILED,
        _ => exit::SUCCESS,
    }
}

fn shown(args: &StatusArgs, batch: &Stored, view: &View) -> String {
    if args.json { format!("{}\n", json_of(batch, view)) } else { text(batch, view) }
}

/// Prints the status each time it changes, until the batch ends or a signal says that the user has seen enough.
async fn follow(args: &StatusArgs, batch: &Stored) -> Result<u8, Failure> {
    let mut signals = Signals::listen()?;
    let redraws = io::stdout().is_terminal() && !args.json;
    let mut last = String::new();
    loop {
        // A later notice would shift the lines that are redrawn.
        let client = if last.is_empty() { frontend::handle(batch.clone()).client() } else { Client::new(batch) };
        let view = client.status().await?;
        let next = shown(args, batch, &view);
        if next != last {
            let up = if redraws && !last.is_empty() { format!("\x1b[{}F\x1b[J", rows(&last)) } else { String::new() };
            print(format!("{up}{next}"))?;
            last = next;
        }
        if view.state != BatchState::Running {
            return Ok(code(args, &view));
        }
        let interval = if view.managers.is_empty() { LOOK_SPAN } else { ASK_SPAN };
        if !looks_again(&mut signals, interval, batch).await {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Counts the rows of the terminal that a text takes.
fn rows(text: &str) -> usize {
    let width = tcgetwinsize(io::stdout()).map_or(0, |size| usize::from(size.ws_col));
    text.lines().map(|line| if width == 0 { 1 } else { columns(line).div_ceil(width).max(1) }).sum()
}

/// Waits until it is time for another look at a running batch. Returns false if a signal says that the user has seen enough.
pub(super) async fn looks_again(signals: &mut Signals, span: Duration, batch: &Stored) -> bool {
    tokio::select! {
        () = tokio::time::sleep(span) => true,
        _ = signals.next() => {
            tell_that_it_runs(batch);
            false
        }
    }
}

/// Tells somebody who leaves a batch that it runs on.
pub(super) fn tell_that_it_runs(batch: &Stored) {
    to_stderr(&format!("titan: batch {} is still running; cancel it with: {}", batch.id, batch.command("cancel")));
}

fn text(batch: &Stored, view: &View) -> String {
    let live = &view.live;
    let heading = batch.heading.clone().unwrap_or_default();
    let mut text = format!("{}  {}  {}\n", batch.id, printable(&heading.name), view.state.word());
    let _ = writeln!(text, "  {}", printable(&heading.shown));
    let total = if live.is_growing { "?".to_owned() } else { live.total.to_string() };
    let _ = write!(text, "  {} of {total} done", live.completed);
    let pending = pending(view);
    for (count, word) in [
        (live.running, "running"),
        (live.scheduled, "scheduled"),
        (pending, "pending"),
        (live.failed, "failed"),
        (live.cancelled, if view.state == BatchState::Interrupted { "remaining" } else { "cancelled" }),
        (live.retries, "retried"),
    ] {
        if count > 0 {
            let _ = write!(text, ", {count} {word}");
        }
    }
    let age = Duration::from_millis(now_ms().saturating_sub(heading.began_ms));
    let by = view.holder.as_ref().map(|holder| format!(", run by {holder}")).unwrap_or_default();
    let _ = writeln!(text, "; started {} ago{by}", human_duration(age));
    if let Some([least, most]) = live.left.filter(|_| view.state == BatchState::Running) {
        let [least, most] =
            [least, most].map(|seconds| human_duration(Duration::from_secs(seconds.clamp(1.0, 1e9) as u64)));
        let _ = writeln!(
            text,
            "  {} left",
            if least == most { format!("about {least}") } else { format!("{least} to {most}") }
        );
    }
    tell_workers(&mut text, view);
    tell_replicas(&mut text, &live.services);
    if !view.managers.is_empty() {
        let hosts = printable(&view.managers.join(", "));
        let attach = batch.command("attach");
        let _ = match view.end {
            None => writeln!(text, "  detached, managed by {hosts}; attach with: {attach}"),
            Some(_) => writeln!(text, "  results are still on the hosts; download them with: {attach}"),
        };
    }
    if let Some(group) = live.group.as_ref().filter(|group| group.has_quorum && view.end.is_none()) {
        let leader = group.leader.iter().map(|leader| format!("leader: {leader}"));
        let missing =
            group.missing.iter().map(|(host, reason)| format!("the manager replica on {host} is down: {reason}"));
        leader.chain(missing).for_each(|line| text.push_str(&format!("  {}\n", printable(&line))));
    }
    for wait in &live.waits {
        let _ = writeln!(text, "  {}", printable(wait));
    }
    for LiveFailure { reason, state, count, tasks } in &live.failures {
        let more = if (tasks.len() as u64) < *count { ", …" } else { "" };
        let plural = if *count == 1 { "task" } else { "tasks" };
        let tasks = printable(&tasks.join(", "));
        let _ = writeln!(text, "  {count} {plural} {state}: {} ({plural} {tasks}{more})", printable(reason));
    }
    if live.failed > 0 {
        let _ = writeln!(text, "  show a task's output with: {} TASK", batch.command("logs"));
    }
    if let Some(way) = continue_with(batch, view) {
        let _ = writeln!(text, "  resume with: {way}");
    }
    text
}

/// Adds a line for each worker.
fn tell_workers(text: &mut String, view: &View) {
    let live = &view.live;
    let width = live.workers.iter().map(|worker| printable(&worker.host).chars().count()).max().unwrap_or(0);
    for LiveWorker { host, state, completed, faults, reason, running, .. } in &live.workers {
        let state =
            if view.state == BatchState::Running { format!("{:<12}", display_word(state)) } else { String::new() };
        let _ = write!(text, "  {:width$}  {state}{completed:5} done", printable(host));
        if *faults > 0 {
            let _ = write!(text, ", {}", counted(*faults, "host failure"));
        }
        let names = running.iter().take(MAX_NAMED).map(|LiveTask { label, seconds, .. }| {
            format!("{} ({})", printable(label), human_duration(Duration::from_secs_f64(seconds.clamp(0.0, 1e9))))
        });
        let names: Vec<String> = names.collect();
        if !names.is_empty() {
            let more = if running.len() > MAX_NAMED { ", …" } else { "" };
            let _ = write!(text, "; running {}{more}", names.join(", "));
        }
        let _ =
            writeln!(text, "{}", reason.as_ref().map(|reason| format!(": {}", printable(reason))).unwrap_or_default());
    }
}

/// Adds a line for each replica of a service.
fn tell_replicas(text: &mut String, services: &[LiveReplica]) {
    for LiveReplica { service, replica, state, host, at, restarts, failure } in services {
        let number = if services.iter().filter(|other| other.service == *service).count() > 1 {
            format!(" {replica}")
        } else {
            String::new()
        };
        let state = if state == "ended" { "stopped" } else { state.as_str() };
        let _ = write!(text, "  {}{number} {state}", printable(service));
        let _ = write!(text, "{}", host.as_ref().map(|host| format!(" on {}", printable(host))).unwrap_or_default());
        let _ = write!(text, "{}", at.as_ref().map(|at| format!(": {}", printable(at))).unwrap_or_default());
        if *restarts > 0 {
            let _ = write!(text, " ({})", counted((*restarts).into(), "restart"));
        }
        let _ = writeln!(
            text,
            "{}",
            failure.as_ref().map(|why| format!("; last failure: {}", printable(why))).unwrap_or_default()
        );
    }
}

fn pending(view: &View) -> u64 {
    let live = &view.live;
    live.total - (live.scheduled + live.running + live.completed + live.failed + live.cancelled).min(live.total)
}

fn continue_with(batch: &Stored, view: &View) -> Option<String> {
    match view.state {
        _ if !view.managers.is_empty() => None,
        BatchState::Interrupted => Some(batch.way_on("")),
        BatchState::Failed => Some(batch.way_on(" --retry-failed")),
        BatchState::Running | BatchState::Completed | BatchState::Cancelled => None,
    }
}

/// Formats a time for programs, as in RFC 3339.
pub(super) fn time(at_ms: u64) -> Value {
    let at = UNIX_EPOCH.checked_add(Duration::from_millis(at_ms));
    json!(at.map(|at| humantime::format_rfc3339_millis(at).to_string()))
}

/// Serializes a replica. `address` is not part of the stored format, which only has the older key `at`.
fn replica_json(replica: &LiveReplica) -> Value {
    let mut object = json!(replica);
    object["address"] = json!(replica.at);
    object
}

fn json_of(batch: &Stored, view: &View) -> String {
    let live = &view.live;
    let heading = batch.heading.clone().unwrap_or_default();
    line(
        "status",
        json!({
            "batch": batch.id.as_str(),
            "name": heading.name,
            "command": heading.shown,
            "state": view.state.word(),
            "started": time(heading.began_ms),
            "began": time(heading.began_ms),
            "ended": view.end.map(|end| time(end.at_ms)),
            "exit_code": view.end.map(|end| end.exit_code),
            "pid": view.holder.as_ref().map(|holder| holder.pid),
            "managers": view.managers,
            "leader": live.group.as_ref().and_then(|group| group.leader.as_ref()),
            "quorum": live.group.as_ref().map(|group| group.has_quorum),
            "unreachable_managers": live.group.iter().flat_map(|group| &group.missing).map(|(host, _)| host).collect::<Vec<_>>(),
            "manager_host": view.holder.as_ref().map(|holder| &holder.host),
            "on": view.holder.as_ref().map(|holder| &holder.host),
            "tasks": {
                "total": live.total, "growing": live.is_growing, "pending": pending(view), "scheduled": live.scheduled,
                "running": live.running, "completed": live.completed, "failed": live.failed, "cancelled": live.cancelled,
            },
            "retries": live.retries,
            "seconds": live.seconds,
            "workers": live.workers,
            "services": live.services.iter().map(replica_json).collect::<Vec<_>>(),
            "waits": live.waits,
            "failures": live.failures,
            "resume_command": continue_with(batch, view),
            "continue_with": continue_with(batch, view),
            "directory": batch.path.display().to_string(),
        }),
    )
}
