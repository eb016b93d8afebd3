//! One row of the matrix while it is played.

use super::{Kind, Recovery, Row};
use crate::fault_case::batch::{Batch, FREE, NOTES};
use crate::scene::{Events, Finished, Run, Scene};
use crate::test_env::{Outcome, PATIENCE};
use crate::testbed::{Host, Process, Signal, wait_until};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

/// Slots of each host in cluster files of these tests.
const SLOTS: usize = 2;
/// Text in the command line of every agent, and of no other process.
pub const AGENT: &str = " watched";

/// A row's rig, and the batch that runs on it.
pub struct Stage {
    /// The laptop and the hosts.
    pub scene: Scene,
    /// Kind of the batch's tasks.
    pub kind: Kind,
    pub(super) row: Row,
    pub(super) out: PathBuf,
    pub(super) whole: BTreeMap<String, Vec<u8>>,
    run: Option<Run>,
    id: String,
    pub(super) fault: Fault,
    /// Events that earlier titans of this batch have reported, as text.
    pub past: String,
    /// Number of titans that have worked on the batch.
    pub(super) titans: u64,
}

/// The time of the fault, and the tasks and agents that ran then.
pub(super) struct Fault {
    at: Instant,
    /// True if the clock was started again after the fault.
    is_over: bool,
    /// The tasks that ran on each struck host.
    pub(super) running: BTreeMap<&'static str, Vec<u64>>,
    /// The agents of the struck hosts.
    agents: BTreeMap<&'static str, Vec<Process>>,
    pub(super) took: Option<Duration>,
}

impl Fault {
    fn none() -> Self {
        Self { at: Instant::now(), is_over: false, running: BTreeMap::new(), agents: BTreeMap::new(), took: None }
    }
}

impl Stage {
    /// Sets a row's stage, and starts its batch.
    pub(super) fn set(row: &Row, kind: Kind) -> Self {
        let scene = Scene::on((row.rig)());
        let batch = Batch::on(&scene, row, kind);
        let fault = Fault::none();
        let Batch { words, out, whole, .. } = batch;
        let id = String::new();
        let mut stage =
            Self { scene, kind, row: *row, out, whole, run: None, id, fault, past: String::new(), titans: 0 };
        stage.hosts_that_are_up().iter().for_each(|host| prepare(host));
        stage.start(&words);
        stage
    }

    fn start<A: AsRef<OsStr>>(&mut self, words: &[A]) {
        self.go_on_with(Run::start(self.scene.titan(words), self.out.clone()));
    }

    /// Resumes the batch, and tries its FAILED tasks again.
    #[track_caller]
    pub fn retry(&mut self) {
        let id = self.batch();
        self.start(&["resume", "--retry-failed", &id]);
    }

    /// Asserts that beta was never UNHEALTHY.
    #[track_caller]
    pub fn assert_beta_stayed_healthy(&self) {
        assert!(!self.past.contains("host beta unhealthy"), "{}", self.past);
    }

    /// The tasks that ran on struck hosts.
    pub fn struck_tasks(&self) -> Vec<u64> {
        self.fault.running.values().flatten().copied().collect()
    }

    /// Lets another titan go on with the batch.
    pub fn go_on_with(&mut self, run: Run) {
        self.run = None;
        self.restart_clock();
        self.run = Some(run);
        self.titans += 1;
    }

    /// Makes another batch for the same hosts.
    pub fn another_batch(&self, kind: Kind) -> Batch {
        Batch::on(&self.scene, &self.row, kind)
    }

    /// Path where titan puts the batch's results.
    pub fn results(&self) -> PathBuf {
        self.out.clone()
    }

    /// The host of that name.
    #[track_caller]
    pub fn host(&self, name: &str) -> &Host {
        self.scene.rig.host(name)
    }

    /// The running titan.
    #[track_caller]
    pub fn run(&mut self) -> &mut Run {
        self.run.as_mut().expect("a titan runs")
    }

    /// Waits until some task is COMPLETED and all slots of the struck hosts run blocked tasks.
    #[track_caller]
    pub fn wait_until_midway(&mut self) {
        let struck = self.row.struck;
        let has_past = !self.past.is_empty();
        let what = "some tasks are COMPLETED and some RUNNING on each struck host";
        let events = self.run().events_when(what, |events| {
            let is_midway = has_past || !events.completed().is_empty();
            is_midway && struck.iter().all(|host| blocked_on(events, host).len() == SLOTS)
        });
        if self.id.is_empty() {
            self.id = self.newest_batch();
        }
        self.mark(&events);
    }

    /// Marks this moment as that of the fault, and notes which tasks run on struck hosts.
    #[track_caller]
    fn mark(&mut self, events: &Events) {
        assert!(!events.completed().is_empty() || !self.past.is_empty(), "nothing is COMPLETED yet:\n{events}");
        let struck = self.row.struck;
        let running = |host: &&'static str| (*host, blocked_on(events, host));
        self.fault.running = struck.iter().map(running).collect();
        assert!(self.fault.running.values().all(|tasks| !tasks.is_empty()), "nothing runs:\n{events}");
        if self.kind == Kind::Command {
            let has_begun = || self.struck_tasks().iter().all(|task| self.begun().contains_key(task));
            wait_until(PATIENCE, "what runs has noted that", has_begun);
        }
        self.fault.agents = struck.iter().map(|host| (*host, self.agents(host))).collect();
        self.restart_clock();
        self.fault.is_over = false;
    }

    /// Starts the clock of the recovery again: the fault has just happened, or was just mended.
    pub fn restart_clock(&mut self) {
        self.fault.at = Instant::now();
        self.fault.took = None;
        self.fault.is_over = true;
    }

    /// Starts the clock of the recovery again, unless that was done before.
    pub fn restart_clock_once(&mut self) {
        if !self.fault.is_over && self.fault.took.is_none() {
            self.restart_clock();
        }
    }

    /// Keeps a fault in place for a minimum time. Only for rows whose subject is that duration: tasks stay blocked meanwhile.
    pub fn lasts(&self, span: Duration) {
        thread::sleep(span);
    }

    /// The agents on a host.
    pub fn agents(&self, host: &str) -> Vec<Process> {
        let mut processes = self.host(host).processes();
        processes.retain(|process| process.line().ends_with(AGENT));
        processes
    }

    /// Unblocks all tasks, on all hosts that are up.
    pub fn open_gate(&self) {
        for host in self.hosts_that_are_up() {
            host.exec(&format!("mkdir -p -m 777 {NOTES}; touch {NOTES}/go {NOTES}/end"));
        }
    }

    /// Waits until the running titan ends, and asserts its exit code.
    #[track_caller]
    pub fn end_titan(&mut self, code: i32) -> Finished {
        let done = self.run.take().expect("a titan runs").finish();
        assert_eq!(crate::program::code(done.status), code, "{}", done.events);
        let _ = writeln!(self.past, "{}", done.events);
        done
    }

    /// Kills the running titan with SIGKILL.
    #[track_caller]
    pub fn kill_titan(&mut self) {
        self.run().signal(Signal::KILL);
        self.end_titan(128 + Signal::KILL.as_raw());
    }

    /// Resumes the batch.
    #[track_caller]
    pub fn resume(&mut self) {
        let id = self.batch();
        self.start(&["resume", &id]);
    }

    /// The batch's id.
    pub fn batch(&self) -> String {
        self.id.clone()
    }

    #[track_caller]
    fn newest_batch(&self) -> String {
        let batches = self.ask(&["batches", "--json"]);
        let id = batches.first().and_then(|object| object["batches"][0]["batch"].as_str());
        id.unwrap_or_else(|| panic!("there is no batch: {batches:?}")).to_owned()
    }

    /// The JSON objects that titan prints for these arguments.
    #[track_caller]
    pub fn ask(&self, words: &[&str]) -> Vec<Value> {
        Outcome::from(self.scene.output(words)).expect(0).json()
    }

    /// Waits until titan has recovered.
    #[track_caller]
    pub(super) fn wait_for_recovery(&mut self) {
        match self.row.recovery {
            _ if self.fault.took.is_some() => {}
            Recovery::GoesOn => {
                // Other hosts stay blocked, so that they cannot take over the struck hosts' tiles.
                self.row.struck.iter().for_each(|host| open_gate_on(self.host(host)));
                self.wait_until_it_goes_on();
            }
            Recovery::NewAttempt => self.wait_until_tried_again(),
        }
        self.open_gate();
    }

    /// Waits until a host is healthy.
    #[track_caller]
    pub fn wait_until_healthy(&mut self, host: &str) {
        self.run().wait_for(&format!("{host} is healthy"), |events| events.is_healthy(host));
    }

    /// Takes all unfinished tasks as the struck ones. For faults of the local machine, which hit whichever result arrives next.
    #[track_caller]
    pub fn strike_unfinished_tasks(&mut self) {
        let unfinished = self.table().into_iter().filter(|task| task["state"] != "COMPLETED");
        let tasks: Vec<u64> = unfinished.filter_map(|task| task["task"].as_u64()).collect();
        assert!(!tasks.is_empty(), "the fault has not affected any task");
        self.fault.running = BTreeMap::from([("laptop", tasks)]);
    }

    /// Waits until each struck host has completed the tasks that it ran at the fault, with the same agent as before.
    #[track_caller]
    pub fn wait_until_it_goes_on(&mut self) {
        let running = self.fault.running.clone();
        self.run().wait_for(&format!("{running:?} are completed"), |events| {
            running.iter().all(|(host, tasks)| tasks.iter().all(|task| events.completed_on(host).contains(task)))
        });
        self.recovered();
        // A host may have no agent by now, if the batch is over. While an agent starts another process, that one looks
        // like an agent for a moment.
        let is_same =
            |(host, agents): (&&str, &Vec<Process>)| self.agents(host).iter().all(|agent| agents.contains(agent));
        let has_same = || self.fault.agents.iter().all(is_same);
        wait_until(PATIENCE, "no struck host has another agent", has_same);
    }

    /// Waits until every task that ran on a struck host has been started again.
    #[track_caller]
    pub fn wait_until_tried_again(&mut self) {
        // New attempts need free slots. Struck hosts stay blocked as long as their old attempts could still count.
        let is_resumed = self.titans > 1;
        match is_resumed {
            true => self.open_gate(),
            false => self.hosts_without_fault().for_each(open_gate_on),
        }
        let tasks = self.struck_tasks();
        let starts = if is_resumed { 1 } else { 2 };
        self.run().wait_for(&format!("{tasks:?} are retried"), |events| {
            tasks.iter().all(|task| events.starts_of(*task) >= starts)
        });
        self.recovered();
    }

    /// Notes the time that titan took to recover, unless it was noted before.
    fn recovered(&mut self) {
        self.fault.took.get_or_insert(self.fault.at.elapsed());
    }

    fn hosts_without_fault(&self) -> impl Iterator<Item = &Host> {
        self.hosts_that_are_up().into_iter().filter(|host| !self.row.struck.contains(&host.name()))
    }

    pub(super) fn hosts_that_are_up(&self) -> Vec<&Host> {
        self.scene.rig.hosts().iter().filter(|host| host.is_up()).collect()
    }
}

/// The blocked tasks that run on a host.
fn blocked_on(events: &Events, host: &str) -> Vec<u64> {
    events.running_on(host).into_iter().filter(|task| *task >= FREE).collect()
}

/// Makes the folder in which a host's commands note that they have begun.
pub fn prepare(host: &Host) {
    host.exec(&format!("mkdir -p -m 777 {NOTES}"));
}

/// Unblocks tasks on that host.
pub fn open_gate_on(host: &Host) {
    host.exec(&format!("mkdir -p -m 777 {NOTES}; touch {NOTES}/go"));
}
