//! Displays the progress of a batch, based on notifications from the engine.
//!
//! This module selects a renderer and formats notifications as messages.
//!
//! - [`renderer`] defines the renderer trait and its thread. [`bars`] and [`plain`] implement the trait.
//! - [`status_line`] summarizes the progress for them.
//! - [`bar_terminal`] keeps the bars intact when the terminal echoes a key.
//! - [`events`] formats notifications as JSON, and [`manager_reports`] formats the manager's reports as text.
//! - [`embedded`] selects the events for a program that embeds Titan.
//! - [`preview`] and [`graphics`] draw a live preview of a kernel's image.
//! - [`prompts`] pauses the display during SSH prompts.
//! - [`failure_examples`] and [`summary`] produce the summary at the end of a batch.
//! - [`host_list`] shortens long lists of hosts.
//! - [`attached`] shows progress bars for a batch that another process runs.

mod attached;
mod bar_terminal;
mod bars;
mod embedded;
mod events;
pub(crate) mod failure_examples;
mod graphics;
pub(crate) mod host_list;
mod manager_reports;
mod plain;
mod preview;
pub(crate) mod prompts;
mod renderer;
mod status_line;
pub(crate) mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use titan_config::text::{printable, printable_lines, truncate_chars};
use titan_config::units::{human_duration, human_size};
use titan_engine::driver::notification::Notification;
use titan_engine::driver::{BatchObserver, ManagerView};
use titan_engine::tally::progress::{describe_gpu_wait, describe_idle_hosts};
use titan_lifecycle::BatchMonitor;
use titan_manager::{HostId, ManagerReport, TaskLifecycle, TaskOutcome};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, BatchKind, ProgressMode};
use titan_store::hints::format_explanation;
use titan_store::transfer_progress::{TransferProgress, describe_transfers};

use crate::background;
pub(crate) use attached::AttachedProgress;
use embedded::CapacityEvents;
use failure_examples::FailureExamples;
pub(crate) use manager_reports::describe_control;
pub(crate) use preview::PreviewArea;
pub(crate) use renderer::RendererHandle;
use renderer::{HostSnapshot, ProgressSnapshot, Renderer};

/// Maximum number of failures that are reported as they occur. The rest appear only in the summary.
const MAX_REPORTED_FAILURES: u32 = 10;
/// If a task's maximum number of attempts is above this, it is effectively unlimited, so messages omit it.
const MAX_DISPLAYED_ATTEMPT_LIMIT: u32 = 1_000_000;

/// Maximum length of a command in a message.
const MAX_COMMAND_CHARS: usize = 120;
/// Maximum length of a failure reason in a message.
const MAX_REASON_CHARS: usize = 500;
/// Maximum length of a protocol message that is logged with `-vv`.
const MAX_PROTOCOL_MESSAGE_CHARS: usize = 200;
/// Maximum number of reasons that the status line lists for why tasks are waiting.
const MAX_WAIT_REASONS: usize = 3;

/// Run time after which a batch is long enough to be worth detaching.
const DETACH_HINT_DELAY: Duration = Duration::from_secs(60);
const TRANSFER_EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// Upload time that detaching must save to be suggested.
const MIN_DETACH_SAVING: Duration = Duration::from_secs(30);

/// Shows the progress and messages of a running batch on stderr.
pub(crate) struct ProgressDisplay {
    pub(crate) monitor: BatchMonitor,
    pub(crate) failure_examples: FailureExamples,
    /// Lets other components write to the terminal without corrupting the progress display.
    pub(crate) renderer: RendererHandle,
    prints_json_events: bool,
    is_quiet: bool,
    verbosity: u8,
    /// Number of failures so far, for comparison with [`MAX_REPORTED_FAILURES`].
    failure_count: u32,
    /// The task with the most recent failed attempt.
    last_failed_task: Option<TaskId>,
    reported_events: BTreeSet<DedupKey>,
    /// The hosts whose lost connection was reported, so that their reconnection is reported too.
    disconnected_hosts: BTreeSet<HostId>,
    /// Maps the name of each host that is allocated on demand to the name of its pool (its group of Slurm nodes or
    /// Kubernetes pods).
    pool_by_host: BTreeMap<String, String>,
    /// The terminal area for a kernel's live preview, if one is shown.
    pub(crate) preview_area: Option<PreviewArea>,
    /// Whether to mention `titan detach` once the batch has run for [`DETACH_HINT_DELAY`].
    pub(crate) suggests_detach: bool,
    /// Whether every host could run the batch without this machine.
    can_detach: bool,
    next_transfer_event_at: Instant,
    /// `None` unless the batch is embedded.
    capacity_events: Option<CapacityEvents>,
}

/// Identifies an event that has been reported, so that a repeat of the event is not reported again.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DedupKey {
    /// A host lacks a requirement of a task.
    HostExcluded(HostId),
    /// A host cannot use all its slots. Reported only once, because the usable number changes whenever tasks start or
    /// finish.
    SlotsReduced(HostId),
    /// A task of this job has got more memory. Further ones are shown only with `--verbose`.
    MemoryRaised(JobId),
    /// The setup of a job has failed on a host.
    SetupFailed(JobId, HostId),
    /// A host is unreachable. Reset when the host connects or its session is lost.
    LaunchFailed(HostId),
    /// A warning with this text. Repeats for other hosts are shown only with `--verbose`.
    HostWarning(String),
    /// A host in a pool is down. Holds the pool's name and the reason, because the pool's other hosts usually fail the
    /// same way.
    PoolDown(String, String),
    /// A host was added. While Titan downloads the results of a detached batch, this notification arrives twice: from
    /// the leading manager replica, and from the replicated journal.
    HostAdded(HostId),
    /// The same inputs are sent to several hosts over a slow link.
    RepeatedUploads,
    /// A task has left processes running.
    StrayProcesses,
    /// No manager replica of a detached batch is reachable. Reset once the download of its results has caught up.
    ManagersUnreachable,
    /// The batch cannot make progress. Holds the reason up to its first colon, without digits, so that changing counts
    /// and details do not repeat the message.
    Blocked(String),
}

impl ProgressDisplay {
    /// Starts the progress display that the batch's output settings select.
    pub(crate) fn new(batch: &Batch, batch_id: &str, monitor: BatchMonitor) -> Self {
        let host_count = monitor.tally.hosts.len();
        let output = &batch.output;
        let mode = match output.progress {
            // `titan attach` draws its own bars for a background process.
            ProgressMode::Auto if output.verbosity.is_quiet() || background::is_background_process() => {
                ProgressMode::None
            }
            ProgressMode::Auto if io::stderr().is_terminal() => ProgressMode::Bar,
            // Without a terminal, `titan map` prints only the output of its tasks.
            ProgressMode::Auto if batch.kind == BatchKind::Command => ProgressMode::None,
            ProgressMode::Auto => ProgressMode::Plain,
            requested_mode => requested_mode,
        };
        let wants_preview =
            output.progress == ProgressMode::Auto && mode == ProgressMode::Bar && batch.kind == BatchKind::Kernel;
        let preview_area = if wants_preview { bars::available_preview_area(host_count) } else { None };
        let renderer: Box<dyn Renderer> = match mode {
            ProgressMode::Bar => Box::new(bars::BarRenderer::new(&batch.name, preview_area)),
            ProgressMode::None | ProgressMode::Json => Box::new(MessageOnlyRenderer),
            ProgressMode::Plain | ProgressMode::Auto => Box::new(plain::PlainRenderer::new(Instant::now())),
        };
        Self {
            monitor,
            failure_examples: FailureExamples::default(),
            renderer: RendererHandle::spawn(renderer),
            prints_json_events: mode == ProgressMode::Json,
            is_quiet: output.verbosity.is_quiet(),
            verbosity: output.verbosity.level(),
            failure_count: 0,
            last_failed_task: None,
            reported_events: BTreeSet::new(),
            disconnected_hosts: BTreeSet::new(),
            pool_by_host: batch
                .cluster
                .hosts
                .iter()
                .filter_map(|host| Some((host.name.clone(), host.pool()?.name)))
                .collect(),
            preview_area,
            next_transfer_event_at: Instant::now(),
            capacity_events: CapacityEvents::new(batch, batch_id),
            can_detach: !batch.is_embedded() && batch.cluster.hosts.iter().all(titan_control::client::can_run_detached),
            suggests_detach: mode == ProgressMode::Bar
                && !batch.cluster.is_local()
                && batch.cluster.hosts.iter().any(titan_control::client::can_run_detached),
        }
    }

    /// Returns `; command: …` for appending to a message about a task, or an empty string if it has no command.
    fn command_suffix(&self, task: TaskId) -> String {
        let Some(command) = self.monitor.task_names.command(task) else { return String::new() };
        format!("; command: {}", truncate_chars(&printable(&String::from_utf8_lossy(&command)), MAX_COMMAND_CHARS))
    }

    fn is_embedded(&self) -> bool {
        self.capacity_events.is_some()
    }

    /// Prints a message, unless `--quiet` is set.
    pub(crate) fn print_info(&self, line: &str) {
        if !self.is_quiet {
            self.print_always(line);
        }
    }

    /// Prints a message, even if `--quiet` is set.
    pub(crate) fn print_always(&self, line: &str) {
        self.print_raw(if self.prints_json_events { events::format_message(line) } else { printable_lines(line) });
    }

    /// Prints a line as is, without wrapping it in a JSON event.
    fn print_raw(&self, line: String) {
        self.renderer.submit(move |renderer| renderer.print_line(&line));
    }

    /// Waits for queued messages to be written.
    pub(crate) fn flush(&self) {
        self.renderer.write_exclusive(|| ());
    }

    /// Removes the progress display, and waits for queued messages to be written.
    pub(crate) fn finish(&self) {
        self.renderer.finish();
    }

    /// Returns the key that a notification shares with its repeats, or `None` if repeats are shown too.
    fn dedup_key(&self, notification: &Notification) -> Option<DedupKey> {
        let is_verbose = self.verbosity > 0;
        let key = match notification {
            Notification::HostDown { host, error } => {
                let pool = self.pool_by_host.get(self.monitor.tally.host_name(*host))?;
                DedupKey::PoolDown(pool.clone(), error.reason.clone())
            }
            Notification::HostWarning { text, .. } if !is_verbose => DedupKey::HostWarning(text.clone()),
            Notification::LaunchFailed { host, .. } if !is_verbose => DedupKey::LaunchFailed(*host),
            Notification::HostAdded { host, .. } => DedupKey::HostAdded(*host),
            Notification::StrayProcesses { .. } => DedupKey::StrayProcesses,
            Notification::ManagersUnreachable { .. } => DedupKey::ManagersUnreachable,
            Notification::Blocked { reason } => {
                let summary = reason.chars().take_while(|c| *c != ':');
                DedupKey::Blocked(summary.filter(|c| !c.is_ascii_digit()).collect())
            }
            Notification::Manager(report) => match report {
                ManagerReport::SlotsReduced { host, .. } => DedupKey::SlotsReduced(*host),
                ManagerReport::MemoryRaised { task, .. } if !is_verbose => DedupKey::MemoryRaised(task.job),
                ManagerReport::HostExcluded { host, .. } => DedupKey::HostExcluded(*host),
                ManagerReport::SetupFailed { task, host, .. } => DedupKey::SetupFailed(task.job, *host),
                _ => return None,
            },
            _ => return None,
        };
        Some(key)
    }

    /// Formats a notification as a message. Returns `None` if it should not be shown.
    fn format_notification(&mut self, notification: &Notification) -> Option<String> {
        let host_name = |host: &HostId| printable(self.monitor.tally.host_name(*host));
        let hint_suffix = |hint: &Option<String>| hint.as_ref().map(|hint| format!(" ({hint})")).unwrap_or_default();
        match notification {
            Notification::HostDown { host, error } => {
                Some(format!("{}: {}{}", host_name(host), error.reason, hint_suffix(&error.hint)))
            }
            Notification::SessionLost { host, reason } => {
                let is_in_pool = self.pool_by_host.contains_key(self.monitor.tally.host_name(*host));
                let next_step = if is_in_pool { "replacing it if tasks need it" } else { "restarting the agent" };
                Some(format!("{}: worker lost: {}; {next_step}", host_name(host), printable(reason)))
            }
            Notification::Disconnected { host, reason } => {
                self.disconnected_hosts.insert(*host);
                Some(format!("{}: {}; reconnecting while its tasks keep running", host_name(host), printable(reason)))
            }
            Notification::AllocationQueued { host, reason } => {
                Some(format!("{}: {}", host_name(host), printable(reason)))
            }
            Notification::HostUnneeded { host } if self.verbosity > 0 => {
                Some(format!("{}: not needed by any task at the moment", host_name(host)))
            }
            Notification::Reconnected { host } => {
                let was_disconnected = self.disconnected_hosts.remove(host);
                (was_disconnected || self.verbosity > 0).then(|| format!("{}: reconnected", host_name(host)))
            }
            Notification::HostWarning { host, text } => Some(format!("{}: {}", host_name(host), printable(text))),
            Notification::LaunchFailed { host, error } => {
                Some(format!("{}: {}; retrying", host_name(host), error.reason))
            }
            Notification::HostJoined { host, info } if self.verbosity > 0 => {
                let upload_suffix = match info.launch_stats.sent_bytes {
                    None => String::new(),
                    Some(0) => "; agent cached".to_owned(),
                    Some(bytes) => format!("; agent uploaded, {}", human_size(bytes)),
                };
                Some(format!(
                    "{}: connected in {}, login {} ({} cores, {}, agent {}{upload_suffix})",
                    host_name(host),
                    human_duration(info.connect_time),
                    human_duration(info.launch_stats.login_time),
                    info.cores,
                    info.target,
                    info.build
                ))
            }
            Notification::CheckpointSaved { task } if self.verbosity > 0 => {
                Some(format!("task {}: checkpoint saved", self.monitor.task_names.id(*task)))
            }
            Notification::HostAdded { host, .. } => Some(format!("{}: added", host_name(host))),
            Notification::RowsWarning { text } => Some(format!("warning: {text}")),
            Notification::RerunExplained { text } => Some(text.clone()),
            Notification::FeedFailed { reason } => Some(format!("cannot create more tasks: {}", printable(reason))),
            Notification::StrayProcesses { host, task, names } => Some(format!(
                "task {} on {} left background processes running, which were killed: {} (make the task wait for \
                 them, or start them outside Titan; you can also start them in --setup to keep them until the batch \
                 finishes)",
                self.monitor.task_names.id(*task),
                host_name(host),
                truncate_chars(&printable(names), MAX_COMMAND_CHARS)
            )),
            Notification::ManagersUnreachable { reason } => {
                Some(format!("cannot reach any host that manages the batch: {}; retrying", printable(reason)))
            }
            Notification::Blocked { reason } => Some(printable(reason)),
            Notification::Stopping(_) => Some("stopping; press Ctrl-C again to stop immediately".to_owned()),
            Notification::Cancelling => Some("cancelled by 'titan cancel'; stopping".to_owned()),
            Notification::Manager(report) => self.format_report(report),
            Notification::TaskNotCompleted(outcome) => self.format_failed_task(outcome),
            Notification::ProtocolMessage { host, is_outgoing, message } => {
                // The host name comes first, so an outgoing message points left.
                let arrow = if *is_outgoing { "<-" } else { "->" };
                Some(format!(
                    "{} {arrow} {}",
                    host_name(host),
                    truncate_chars(&printable(message), MAX_PROTOCOL_MESSAGE_CHARS)
                ))
            }
            _ => None,
        }
    }

    /// Prints the progress of the large transfers, if there are any and a JSON event is due.
    fn print_transfer_event(&mut self, now: Instant) {
        if self.prints_json_events && now >= self.next_transfer_event_at {
            let transfers = &self.monitor.tally.transfers;
            let (upload, download) = (transfers.upload(now), transfers.download(now));
            if upload.or(download).is_some() {
                self.next_transfer_event_at = now + TRANSFER_EVENT_INTERVAL;
                self.print_raw(events::format_transfers(upload, download));
            }
        }
    }

    /// Prints the JSON event for the upload with which the batch is detached.
    pub(crate) fn print_upload_event(&self, upload: TransferProgress) {
        if self.prints_json_events {
            self.print_raw(events::format_transfers(Some(upload), None));
        }
    }

    /// Suggests `--detach` once, if it would save much of the time that the uploads will take.
    fn warn_about_repeated_uploads(&mut self, now: Instant) {
        let Some(saved_time) = self.monitor.tally.transfers.repeated_upload_time(now) else { return };
        if !self.can_detach || saved_time <= MIN_DETACH_SAVING {
            return;
        }
        let is_new = self.reported_events.insert(DedupKey::RepeatedUploads);
        if is_new {
            self.print_info(&format!(
                "titan: sending the same inputs to each host takes about {} longer than sending them once; to send \
                 them once, start the batch with --detach, then run 'titan attach'",
                human_duration(saved_time)
            ));
        }
    }

    /// Formats the message for a task that failed without a reported failed attempt. This happens if no host meets the
    /// task's requirements, or if the task's worker was lost too often.
    fn format_failed_task(&mut self, outcome: &TaskOutcome) -> Option<String> {
        let (TaskLifecycle::Failed, Some(reason)) = (outcome.state, &outcome.reason) else { return None };
        // Do not repeat a failure that was just reported as a failed attempt.
        if self.last_failed_task == Some(outcome.task) {
            return None;
        }
        self.failure_count += 1;
        let id = self.monitor.task_names.id(outcome.task);
        let command_suffix = self.command_suffix(outcome.task);
        (self.failure_count <= MAX_REPORTED_FAILURES)
            .then(|| format!("task {id}: {}{command_suffix}", printable(reason)))
    }
}

impl BatchObserver for ProgressDisplay {
    fn on_notification(&mut self, notification: &Notification) {
        self.monitor.tally.on_notification(notification);
        if self.is_embedded() && embedded::is_redundant(notification) {
            return;
        }
        if let Notification::DownloadCaughtUp = notification {
            self.reported_events.remove(&DedupKey::ManagersUnreachable);
        }
        if let Notification::SessionLost { host, .. } | Notification::HostJoined { host, .. } = notification {
            self.reported_events.remove(&DedupKey::LaunchFailed(*host));
        }
        if self.prints_json_events
            && let Some(event) = events::format_notification(notification, &self.monitor.tally)
        {
            self.print_raw(event);
        }
        if let Some(key) = self.dedup_key(notification) {
            let is_new = self.reported_events.insert(key);
            if !is_new {
                return;
            }
        }
        if let Some(line) = self.format_notification(notification) {
            // Errors are reported even with `--quiet`.
            let is_error = matches!(
                notification,
                Notification::HostDown { .. }
                    | Notification::FeedFailed { .. }
                    | Notification::TaskNotCompleted(_)
                    | Notification::Manager(ManagerReport::AttemptFailed { .. })
            );
            if !self.is_quiet || is_error {
                self.print_always(&format!("titan: {line}"));
            }
        }
    }

    fn traces_messages(&self) -> bool {
        self.verbosity > 1
    }

    fn publish_status(&mut self, view: ManagerView<'_>) {
        self.monitor.make_status_due();
        self.on_refresh(view);
    }

    fn on_refresh(&mut self, view: ManagerView<'_>) {
        if self.suggests_detach
            && !view.manager.is_follower()
            && self.monitor.tally.started_at.elapsed() >= DETACH_HINT_DELAY
        {
            self.suggests_detach = false;
            let command = titan_store::hints::batch_command(&self.monitor.batch_dir, "detach");
            self.print_info(&format!("titan: to keep the batch running while this machine is off, run: {command}"));
        }
        let now = Instant::now();
        if !view.manager.is_follower() {
            self.warn_about_repeated_uploads(now);
        }
        self.print_transfer_event(now);
        if let Some(event) =
            self.capacity_events.as_mut().and_then(|events| events.next_event(&self.monitor.tally, view.manager))
        {
            self.print_raw(event);
        }
        let blocked_reason = self.monitor.tick(view);
        let BatchMonitor { tally, batch_dir, task_names, .. } = &self.monitor;
        self.renderer.tick(|| {
            let manager = view.manager;
            let counts = tally.expected_counts(manager.counts());
            let wait_reasons: Vec<_> = describe_gpu_wait(tally, manager)
                .into_iter()
                .chain(manager.wait_reasons())
                .chain(describe_idle_hosts(tally, manager))
                .collect();
            let format_reason = |reason| format!("; {}", printable(&format_explanation(batch_dir, reason)));
            let wait_reasons = wait_reasons.iter().take(MAX_WAIT_REASONS).map(format_reason);
            let transfers = describe_transfers(tally.transfers.upload(now), tally.transfers.download(now));
            let mut status_line = status_line::format_status_line(tally, &counts);
            status_line.extend(transfers.iter().map(|transfer| format!("; {transfer}")).chain(wait_reasons));
            let hosts = tally.hosts.iter().zip((0..).map(HostId)).map(|(host, id)| HostSnapshot {
                name: host.name.clone(),
                status: host.status(),
                running_count: host.running_count,
                completed_count: view.totals.counters.host(id).completed,
                problem: host.problem().map(str::to_owned),
            });
            ProgressSnapshot { status_line, counts, jobs: view.jobs(&task_names.naming), hosts: hosts.collect() }
        });
        if let Some(reason) = blocked_reason {
            self.on_notification(&Notification::Blocked { reason });
        }
    }
}

/// Prints a message about a batch whose progress display has not started yet.
pub(crate) fn print_startup_message(batch: &Batch, message: &str) {
    let line = format!("titan: {message}");
    if !batch.output.verbosity.is_quiet() {
        crate::stdio::print_stderr(&if batch.output.progress == ProgressMode::Json {
            events::format_message(&line)
        } else {
            printable_lines(&line)
        });
    }
}

/// A renderer that prints messages, but no progress.
struct MessageOnlyRenderer;

impl Renderer for MessageOnlyRenderer {}
