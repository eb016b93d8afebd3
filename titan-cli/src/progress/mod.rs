//! Shows a batch to people while it runs and when it has ended. Consumes notes; decides nothing.
//!
//! # Layout
//! - this file: chooses the way of showing, and makes the lines that every way shows at once; [`reports`]: those for the
//!   manager's reports.
//! - [`canvas`]: a small picture above the bars; [`graphics`]: the same on terminals that show pictures.
//! - [`bars`], [`plain`], [`events`]: the ways of showing; `screen`: the thread that they write on.
//! - [`prompts`]: pauses the display while ssh prompts.
//! - [`examples`]: an example of each kind of failure.
//! - [`summary`]: the lines at the end.
//! - [`watched`]: bars for a batch that another titan runs.

mod bars;
mod canvas;
mod events;
pub(crate) mod examples;
mod graphics;
mod plain;
pub(crate) mod prompts;
mod reports;
mod screen;
pub(crate) mod summary;
mod watched;

use std::io::{self, IsTerminal};
use std::time::Instant;

use titan_collections::{SortedMap, SortedSet};
use titan_config::text::{cut, printable};
use titan_config::units::{human_duration, human_size};
use titan_engine::driver::Observer;
use titan_engine::driver::notification::Notification;
use titan_lifecycle::Monitor;
use titan_manager::{Counts, HostId, Lifecycle, Manager, Report, TaskEnd};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Kind, ProgressMode};
use titan_store::ending::Ending;

use crate::background;
pub(crate) use canvas::Room;
use examples::Examples;
pub(crate) use reports::describe_control;
pub(crate) use screen::Stage;
use screen::{Screen, View};
use titan_engine::tally::live::{describe_gpu_wait, describe_idle_hosts};
use titan_engine::tally::{HostState, Tally};
pub(crate) use watched::Watched;

/// Most failing attempts that are told one by one; the summary has the others.
const MAX_TOLD_FAILURES: u32 = 10;
/// Largest number of tries that people are told.
const MOST_COUNTED_TRIES: u32 = 1_000_000;

/// Most characters of a command that are shown in one line.
const MAX_COMMAND_CHARS: usize = 120;
/// Most characters of a reason that are shown.
const MAX_REASON_CHARS: usize = 500;
/// Most characters of a session's message that are shown.
const MAX_SAID_CHARS: usize = 200;
/// Most reasons for waiting that are shown at once.
const MAX_SHOWN_WAITS: usize = 3;

pub(crate) struct Progress {
    pub(crate) monitor: Monitor,
    pub(crate) examples: Examples,
    /// Handle by which others can write beside what is shown.
    pub(crate) stage: Stage,
    is_events: bool,
    quiet: bool,
    verbose: u8,
    told_failures: u32,
    /// The task whose failed try was told last.
    last_failed: Option<TaskId>,
    told: SortedSet<Once>,
    /// The pool of each host that is allocated on demand, by name.
    pools: SortedMap<String, String>,
    /// Room for a small picture of what a kernel makes.
    pub(crate) room: Option<Room>,
}

/// Something that is told once, however often it happens.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Once {
    /// A host lacks something that a task needs.
    Lacks(HostId),
    /// A host has no room for a task in each slot. The room changes with all that runs there.
    Crowded(HostId),
    /// The setup of a job has failed on a host.
    Setup(JobId, HostId),
    /// A host can't be reached. That is told again if it was there meanwhile.
    Trouble(HostId),
    /// A remark about a host. Only those who want to know more see it for other hosts too.
    Remark(String),
    /// The connection to a host is gone. That is told again if it was back meanwhile.
    Away(HostId),
    /// A host of this pool is given up for this reason. The others usually fail alike.
    PoolDown(String, String),
    /// A host was added. A download hears of that from the leader and from the log.
    Added(HostId),
    /// A task has left something running.
    Left,
    /// No manager replica can be reached. That is reported again if one was reached meanwhile.
    Managers,
    /// The batch is blocked for this reason, without its numbers and details.
    Blocked(String),
}

impl Progress {
    /// Starts to show a batch in the way that was asked for.
    pub(crate) fn new(batch: &Batch, monitor: Monitor) -> Self {
        let hosts = monitor.tally.hosts.len();
        let printing = &batch.printing;
        let mode = match printing.progress {
            // `titan attach` has bars of its own.
            ProgressMode::Auto if printing.verbosity.is_quiet() || background::is_here() => ProgressMode::None,
            ProgressMode::Auto if io::stderr().is_terminal() => ProgressMode::Bar,
            // People want to see the output of a command, and nothing else.
            ProgressMode::Auto if batch.kind == Kind::Command => ProgressMode::None,
            ProgressMode::Auto => ProgressMode::Plain,
            asked => asked,
        };
        let is_picture =
            printing.progress == ProgressMode::Auto && mode == ProgressMode::Bar && batch.kind == Kind::Kernel;
        let room = is_picture.then(|| bars::room_for_picture(hosts)).flatten();
        let screen: Box<dyn Screen> = match mode {
            ProgressMode::Bar => Box::new(bars::Bars::new(&batch.name, hosts, room)),
            ProgressMode::None | ProgressMode::Json => Box::new(Lines),
            ProgressMode::Plain | ProgressMode::Auto => Box::new(plain::Plain::new(Instant::now())),
        };
        Self {
            monitor,
            examples: Examples::default(),
            stage: Stage::open(screen),
            is_events: mode == ProgressMode::Json,
            quiet: printing.verbosity.is_quiet(),
            verbose: printing.verbosity.level(),
            told_failures: 0,
            last_failed: None,
            told: SortedSet::new(),
            pools: batch.cluster.hosts.iter().filter_map(|host| Some((host.name.clone(), host.pool()?.name))).collect(),
            room,
        }
    }

    /// Returns a task's command, to be put after a line about the task.
    fn what(&self, task: TaskId) -> String {
        let Some(command) = self.monitor.names.command(task) else { return String::new() };
        format!("; command: {}", cut(&printable(&String::from_utf8_lossy(&command)), MAX_COMMAND_CHARS))
    }

    /// Shows a line to people, unless they want quiet.
    pub(crate) fn say(&self, line: &str) {
        if !self.quiet {
            self.tell(line);
        }
    }

    /// Shows a line to people, even if they want quiet.
    pub(crate) fn tell(&self, line: &str) {
        self.show(if self.is_events { events::message(line) } else { line.to_owned() });
    }

    fn show(&self, line: String) {
        self.stage.act(move |screen| screen.say(&line));
    }

    /// Ends the show: waits until all is written.
    pub(crate) fn clear(&self) {
        self.stage.clear();
    }

    /// Makes the line that is shown as soon as a note comes; `None` if there is none.
    fn line(&mut self, note: &Notification) -> Option<String> {
        let name = |host: &titan_manager::HostId| printable(self.monitor.tally.name(*host));
        let with_hint = |hint: &Option<String>| hint.as_ref().map(|hint| format!(" ({hint})")).unwrap_or_default();
        match note {
            Notification::Down { host, error } => {
                let is_new = |pool: &String| self.told.insert(Once::PoolDown(pool.clone(), error.reason.clone()));
                let is_shown = self.pools.get(self.monitor.tally.name(*host)).is_none_or(is_new);
                is_shown.then(|| format!("{}: {}{}", name(host), error.reason, with_hint(&error.hint)))
            }
            Notification::Lost { host, reason } => {
                let is_allocated = self.pools.contains_key(self.monitor.tally.name(*host));
                let next = if is_allocated { "replacing it if tasks need it" } else { "restarting the agent" };
                Some(format!("{}: worker lost: {}; {next}", name(host), printable(reason)))
            }
            Notification::Away { host, reason } => {
                self.told.insert(Once::Away(*host));
                Some(format!("{}: {}; reconnecting while its tasks keep running", name(host), printable(reason)))
            }
            Notification::Queued { host, reason } => Some(format!("{}: {}", name(host), printable(reason))),
            Notification::Unneeded { host } if self.verbose > 0 => {
                Some(format!("{}: not needed by any task at the moment", name(host)))
            }
            Notification::Back { host } if self.verbose > 0 || self.told.remove(&Once::Away(*host)) => {
                Some(format!("{}: reconnected", name(host)))
            }
            Notification::Remark { host, remark }
                if self.told.insert(Once::Remark(remark.clone())) || self.verbose > 0 =>
            {
                Some(format!("{}: {}", name(host), printable(remark)))
            }
            Notification::Trouble { host, error } if self.verbose > 0 || self.told.insert(Once::Trouble(*host)) => {
                Some(format!("{}: {}; retrying", name(host), error.reason))
            }
            Notification::Joined { host, joined } if self.verbose > 0 => {
                let sent = match joined.stats.sent_bytes {
                    None => String::new(),
                    Some(0) => "; agent cached".to_owned(),
                    Some(bytes) => format!("; agent uploaded, {}", human_size(bytes)),
                };
                Some(format!(
                    "{}: connected in {}, login {} ({} cores, {}, agent {}{sent})",
                    name(host),
                    human_duration(joined.took),
                    human_duration(joined.stats.login),
                    joined.cores,
                    joined.target,
                    joined.build
                ))
            }
            Notification::CheckpointSaved { task } if self.verbose > 0 => {
                Some(format!("task {}: checkpoint saved", self.monitor.names.label(*task)))
            }
            Notification::HostAdded { host, .. } if self.told.insert(Once::Added(*host)) => {
                Some(format!("{}: added", name(host)))
            }
            Notification::NoMoreTasks { reason } => Some(format!("cannot create more tasks: {}", printable(reason))),
            Notification::Left { host, task, names } if self.told.insert(Once::Left) => Some(format!(
                "task {} on {} left background processes running, which were killed: {} (make the task wait for them, \
                 or start them outside Titan; you can also start them in --setup to keep them until the batch \
                 finishes)",
                self.monitor.names.label(*task),
                name(host),
                cut(&printable(names), MAX_COMMAND_CHARS)
            )),
            Notification::ManagersUnreachable { problem } if self.told.insert(Once::Managers) => {
                Some(format!("cannot reach any host that manages the batch: {}; retrying", printable(problem)))
            }
            Notification::Blocked { reason } => {
                let kind = reason.chars().take_while(|c| *c != ':').filter(|c| !c.is_ascii_digit()).collect();
                self.told.insert(Once::Blocked(kind)).then(|| printable(reason))
            }
            Notification::Stopping(_) => Some("stopping; press Ctrl-C again to stop immediately".to_owned()),
            Notification::Cancelling => Some("cancelled by 'titan cancel'; stopping".to_owned()),
            Notification::Manager(report) => self.report_line(report),
            Notification::Missed(end) => self.missed_line(end),
            Notification::Said { host, is_ours, message } => {
                let arrow = if *is_ours { "<-" } else { "->" };
                Some(format!("{} {arrow} {}", name(host), cut(&printable(message), MAX_SAID_CHARS)))
            }
            _ => None,
        }
    }

    /// Makes the line for a FAILED task of which no failed try was told: no host has what it needs, or it was lost too
    /// often.
    fn missed_line(&mut self, end: &TaskEnd) -> Option<String> {
        let reason = end.reason.as_ref().filter(|_| end.state == Lifecycle::Failed)?;
        if self.last_failed == Some(end.task) {
            return None;
        }
        self.told_failures += 1;
        let label = self.monitor.names.label(end.task);
        let what = self.what(end.task);
        (self.told_failures <= MAX_TOLD_FAILURES).then(|| format!("task {label}: {}{what}", printable(reason)))
    }
}

impl Observer for Progress {
    fn note(&mut self, note: &Notification) {
        self.monitor.tally.note(note);
        if let Notification::UpToDate = note {
            self.told.remove(&Once::Managers);
        }
        if let Notification::Lost { host, .. } | Notification::Joined { host, .. } = note {
            self.told.remove(&Once::Trouble(*host));
        }
        if let Notification::Stopping(Ending::Interrupt) = note {
            self.stage.act(|screen| screen.interrupted());
        }
        if let Some(event) = self.is_events.then(|| events::event(note, &self.monitor.tally)).flatten() {
            self.show(event);
        }
        if let Some(line) = self.line(note) {
            // Trouble is reported even to those who want quiet.
            let is_trouble = matches!(
                note,
                Notification::Down { .. }
                    | Notification::NoMoreTasks { .. }
                    | Notification::Missed(_)
                    | Notification::Manager(Report::AttemptFailed { .. })
            );
            if !self.quiet || is_trouble {
                self.tell(&format!("titan: {line}"));
            }
        }
    }

    fn wants_sessions(&self) -> bool {
        self.verbose > 1
    }

    fn publish(&mut self, manager: &Manager) {
        self.monitor.expire_status();
        self.tick(manager);
    }

    fn tick(&mut self, manager: &Manager) {
        let blocked = self.monitor.tick(manager);
        let tally = &self.monitor.tally;
        self.stage.tick(|| {
            let counts = manager.counts();
            let waits: Vec<String> = describe_gpu_wait(tally, manager)
                .into_iter()
                .chain(manager.waits())
                .chain(describe_idle_hosts(tally, manager))
                .collect();
            let waits = waits.iter().take(MAX_SHOWN_WAITS).map(|wait| format!("; {}", printable(wait)));
            let whereabouts = whereabouts(tally, &counts) + &waits.collect::<String>();
            View { whereabouts, counts, hosts: tally.hosts.clone() }
        });
        blocked.into_iter().for_each(|reason| self.note(&Notification::Blocked { reason }));
    }
}

/// Shows a message about a batch whose progress is not shown yet.
pub(crate) fn announce(batch: &Batch, message: &str) {
    let line = format!("titan: {message}");
    if !batch.printing.verbosity.is_quiet() {
        crate::tell::to_stderr(&if batch.printing.progress == ProgressMode::Json {
            events::message(&line)
        } else {
            line
        });
    }
}

/// Screen that shows only lines, and no progress.
struct Lines;

impl Screen for Lines {}

/// Returns the number of tasks; `?` as long as there may be more.
fn total_of(counts: &Counts) -> String {
    if counts.is_growing { "?".to_owned() } else { counts.total.to_string() }
}

/// Describes where a batch is: `12/64, 3.1/s, about 20 s left`.
fn whereabouts(tally: &Tally, counts: &Counts) -> String {
    if tally.is_stopping {
        return format!("{} of {} done, stopping", counts.completed, total_of(counts));
    }
    let ended = counts.completed + counts.failed + counts.cancelled;
    let waiting = counts.total - ended - counts.running;
    let mut text = format!("{ended}/{}", total_of(counts));
    if let Some(first) = tally.first_start
        && tally.completed > 0
    {
        let rate = tally.completed as f64 / first.elapsed().as_secs_f64().max(0.001);
        text.push_str(&format!(", {rate:.1}/s"));
    }
    if counts.failed > 0 {
        text.push_str(&format!(", {} failed", counts.failed));
    }
    if ended < counts.total && !tally.hosts.iter().any(|host| host.state == HostState::Healthy) {
        text.push_str(", no host available");
        return text;
    }
    if counts.is_growing {
        return text;
    }
    match tally.remaining(waiting) {
        Some(left) => text.push_str(&format!(", about {} left", human_duration(left))),
        None if waiting == 0 && counts.running == 1 => text.push_str(", last task running"),
        None if waiting == 0 && counts.running > 0 => {
            text.push_str(&format!(", last {} tasks running", counts.running));
        }
        None if ended == counts.total => text.push_str(", writing output"),
        None => {}
    }
    text
}
