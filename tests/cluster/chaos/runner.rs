//! Carries out one schedule on a rig of its own, and gives the resulting history to the oracle.

use std::collections::BTreeSet;
use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use titan_tests::budget::Permit;
use titan_tests::scene::{ClusterText, KILLED_CLEAN_SPAN, Scene};
use titan_tests::test_env::{Outcome, PATIENCE};
use titan_tests::testbed::{Host, HostSpec, Rig, holds_within, wait_until};

use super::agent_cache::AgentCache;
use super::faults::Faults;
use super::oracle::{self, Cancel, History, Hold, LEASE, Outage};
use super::schedule::{Action, Disks, Fault, Files, Input, MANAGERS, Schedule, Target, WORKER};
use super::user::User;
use super::{data, tasks};

/// The hosts of a run mostly sleep, so it takes less of the budget than a rig of its size.
const BUDGET_UNITS: usize = 2;
/// Number of tasks by which the batch may run ahead of the next step.
const LOOKAHEAD: usize = 6;
/// Maximum wait for a detach after a fault. It may be waiting for tasks that only later steps release.
const DISTURBED_DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a schedule. The error is a report of everything that is needed to investigate the failure.
pub(super) fn run(schedule: &Schedule, agents: &AgentCache) -> Result<(), String> {
    let _permit = Permit::acquire(BUDGET_UNITS);
    let scene = create_scene(schedule.disks, agents);
    let mut user = User::new(&scene);
    let mut manager_logs = String::new();
    let verdict = catch_unwind(AssertUnwindSafe(|| {
        thread::scope(|scope| {
            let mut runner = Runner::new(&scene, schedule, &mut user, Faults::new(scope));
            runner.run_steps();
            // The final download deletes these logs from the hosts.
            manager_logs = fetch_manager_logs(&scene).text();
            oracle::check(&runner.finish())
        })
    }));
    let problem = match verdict {
        Ok(violations) if violations.is_empty() => {
            scene.rig.hosts().iter().for_each(|host| agents.save(host));
            return Ok(());
        }
        Ok(violations) => format!("violations: {violations:?}"),
        Err(panic) => panic.downcast::<String>().map_or_else(|_| "the run panicked".to_owned(), |message| *message),
    };
    let latest = fetch_manager_logs(&scene);
    if latest.code == 0 && !latest.stdout.is_empty() {
        manager_logs = latest.text();
    }
    let records: String = tasks::records(&scene.rig).iter().map(|record| format!("{record}\n")).collect();
    Err(format!(
        "{problem}\n--- schedule\n{schedule}--- transcript\n{}\n--- task records\n{records}\
         --- titan logs --managers\n{manager_logs}{}",
        user.transcript.join("\n"),
        latest.stderr
    ))
}

fn create_scene(disks: Disks, agents: &AgentCache) -> Scene {
    let rig = Rig::of(MANAGERS.into_iter().chain([WORKER]).map(HostSpec::new));
    rig.hosts().iter().for_each(|host| agents.install(host));
    if disks == Disks::Small {
        MANAGERS.iter().for_each(|host| rig.host(host).mount_state_disk());
    }
    tasks::prepare(&rig);
    Scene::on(rig)
}

fn fetch_manager_logs(scene: &Scene) -> Outcome {
    let mut command = scene.rig.command("timeout");
    command.args(["-sKILL", "20"]).arg(titan_tests::program::titan()).args(["logs", "map", "--managers"]);
    command.output().expect("timeout can be started").into()
}

struct Runner<'scope, 'env, 'user, 'scene> {
    scene: &'env Scene,
    schedule: &'env Schedule,
    user: &'user mut User<'scene>,
    faults: Faults<'scope, 'env>,
    /// The leader when it was last looked up.
    leader: &'static str,
    /// True if a rebooted host is waiting for `titan attach` to restart its daemon.
    needs_attach: bool,
    cancel: Option<Cancel>,
    holds: Vec<Hold>,
    cancelled_task: Option<usize>,
}

impl<'scope, 'env, 'user, 'scene> Runner<'scope, 'env, 'user, 'scene> {
    fn new(
        scene: &'env Scene,
        schedule: &'env Schedule,
        user: &'user mut User<'scene>,
        faults: Faults<'scope, 'env>,
    ) -> Self {
        Self {
            scene,
            schedule,
            user,
            faults,
            leader: MANAGERS[0],
            needs_attach: false,
            cancel: None,
            holds: Vec::new(),
            cancelled_task: None,
        }
    }

    /// Starts the batch, performs all steps, and waits until all faults are healed.
    fn run_steps(&mut self) {
        tasks::set_limit(&self.scene.rig, LOOKAHEAD);
        self.start_batch();
        for step in &self.schedule.steps {
            self.wait_for_ends(step.after_ends);
            self.user.log(&format!("step: {:?}", step.action));
            self.perform(step.action);
        }
        // The last task is held back so that the batch is still running during the last faults.
        tasks::set_limit(&self.scene.rig, self.schedule.tasks() - 1);
        self.faults.wait_until_healed();
        self.user.log("all faults are healed");
    }

    fn start_batch(&mut self) {
        let cluster = ClusterText::of(&[&MANAGERS[..], &[WORKER]].concat(), "")
            .scheduler(&format!("lease = '{}s'", LEASE.as_secs()));
        let cluster = match self.schedule.files {
            Files::Declared => cluster.short_heartbeat(),
            Files::None | Files::Synced => cluster.short_health_timeout(),
        };
        data::write_inputs(self.scene, self.schedule.tasks());
        let cluster = self.scene.write_cluster(&cluster);
        let script = tasks::script(self.schedule);
        let managers = MANAGERS.join(",");
        if !self.schedule.has(Action::Retry) {
            tasks::fix(&self.scene.rig);
        }
        let count = self.schedule.tasks() - usize::from(self.schedule.has(Action::AddValue));
        let values: Vec<String> = (1..=count).map(|value| value.to_string()).collect();
        let mut arguments = vec!["map", "--cluster", cluster.to_str().unwrap(), "-j1"];
        if self.schedule.has(Action::AddHost) {
            arguments.extend(["--hosts", &managers]);
        }
        if self.schedule.starts_detached {
            arguments.extend(["--detach", "--managers", &managers]);
        }
        arguments.extend(data::options(self.schedule).into_iter().chain(["-s", &script]));
        let mut stdin = Stdio::null();
        match self.schedule.input {
            Input::Values => arguments.extend([":::"].into_iter().chain(values.iter().map(String::as_str))),
            Input::FileChunks => {}
            Input::PipeChunks => {
                stdin = File::open(self.scene.rig.laptop().work_dir().join(data::LINES)).unwrap().into();
            }
        }
        self.user.start_batch(&arguments, stdin);
    }

    fn wait_for_ends(&mut self, ends: usize) {
        let limit = ends + LOOKAHEAD;
        tasks::set_limit(&self.scene.rig, limit);
        wait_until(PATIENCE, &format!("{ends} tasks have ended"), || {
            self.poll();
            let records = tasks::records(&self.scene.rig);
            // A task beyond the limit blocks its slot, so the tasks of a failed host may have nowhere to run.
            records.iter().filter(|record| !record.is_start).count() >= ends
                || records.iter().any(|record| record.task > limit)
        });
    }

    fn poll(&mut self) {
        self.user.poll();
        if self.needs_attach && self.user.is_detached() && self.faults.are_healed() {
            self.needs_attach = false;
            self.user.reattach();
        }
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Inject(fault, target, duration) => {
                let host = self.find(target);
                self.faults.inject(host, fault, duration);
                self.user.log(&format!("injected {fault:?} on {}", host.name()));
                self.needs_attach |= fault == Fault::PowerOff;
            }
            // The next poll resumes the batch.
            Action::KillAndResume => self.user.kill_foreground(),
            Action::KillAndDetach => {
                self.user.kill_foreground();
                self.detach();
            }
            Action::Detach => self.detach(),
            Action::StartDetach => self.user.start_detach(),
            Action::KillDetach(delay) => {
                self.user.start_detach();
                self.user.wait_for_detach(delay);
                self.user.kill_detach();
            }
            Action::Attach(duration) => self.user.attach_for(duration),
            Action::Query(arguments) => self.user.start_query(arguments),
            Action::Cancel => self.cancel(),
            Action::Hold(host, duration) => self.hold(host, duration),
            Action::Slots(host, slots) => self.control(&["host", "slots", "map", host, &slots.to_string()], None),
            Action::CancelTask => {
                let task = self.schedule.tasks() - 1;
                self.control(&["cancel", "map", &task.to_string()], Some("has already finished"));
                self.cancelled_task = Some(task);
            }
            Action::AddHost => self.control(&["host", "add", "map", WORKER], Some("is already a host")),
            Action::AddValue => self.add_value(),
            Action::Retry => {
                wait_until(PATIENCE, "the first task has failed", || {
                    self.poll();
                    self.scene.status()["tasks"]["failed"] == 1
                });
                tasks::fix(&self.scene.rig);
                self.control(&["retry", "map"], Some("no task has failed"));
            }
            Action::DeclareDead => self.declare_dead(),
        }
    }

    fn detach(&mut self) {
        self.user.start_detach();
        if self.faults.have_occurred() {
            self.user.wait_for_detach(DISTURBED_DETACH_TIMEOUT);
        } else {
            assert_eq!(self.user.wait_for_detach(PATIENCE), Some(0), "the exit code of a detach without faults");
        }
    }

    /// Cancels the batch. A fault may make the request fail, but it must succeed once all faults are healed.
    fn cancel(&mut self) {
        let mut outcome = self.user.run(&["cancel", "map", "--json"]);
        if outcome.code != 0 && self.faults.have_occurred() {
            self.faults.wait_until_healed();
            if self.user.is_detached() {
                self.user.reattach();
            }
            outcome = self.user.run(&["cancel", "map", "--json"]);
        }
        let time = tasks::now();
        let report = outcome.expect(0).one_object();
        let completed = report["tasks"]["completed"].as_u64().expect("cancel reports the counts") as usize;
        self.cancel = Some(Cancel { time, completed });
    }

    /// Changes the batch. That must succeed once nothing else is going on, or be refused as a repetition.
    fn control(&mut self, arguments: &[&str], repeated: Option<&str>) {
        if self.user.run(arguments).code == 0 {
            return;
        }
        self.wait_for_manager();
        let outcome = self.user.run(arguments);
        if !repeated.is_some_and(|refusal| outcome.stderr.contains(refusal)) {
            outcome.expect(0);
        }
    }

    /// A command that failed may have added the value all the same, and repeating it would add another task.
    fn add_value(&mut self) {
        let last = self.schedule.tasks();
        let arguments = ["add", "map", &last.to_string()];
        if self.user.run(&arguments).code != 0 {
            self.wait_for_manager();
            if self.scene.status()["tasks"]["total"] != last {
                self.user.run(&arguments).expect(0);
            }
        }
    }

    /// Keeps the worker off until Titan accepts that it is dead.
    fn declare_dead(&mut self) {
        self.wait_for_manager();
        let host = self.scene.rig.host(WORKER);
        let from = tasks::now();
        host.power_off();
        wait_until(PATIENCE, "the worker is declared dead", || {
            self.poll();
            self.user.run(&["host", "down", "map", WORKER]).code == 0
        });
        host.power_on();
        self.faults.record(Outage { host: WORKER.to_owned(), fault: Fault::PowerOff, from, until: tasks::now() });
        self.needs_attach = true;
        self.control(&["host", "undrain", "map", WORKER], None);
    }

    /// Waits until nothing is going on that could make a request fail.
    fn wait_for_manager(&mut self) {
        self.faults.wait_until_healed();
        wait_until(PATIENCE, "no detach is running", || {
            if self.user.detach_waits_for_tasks() {
                self.release_started_tasks();
            }
            self.poll();
            !self.user.is_detaching()
        });
        if self.user.is_detached() {
            self.user.reattach();
        }
        wait_until(PATIENCE, "the batch has a manager", || {
            self.poll();
            let status = self.scene.status();
            status["leader"].is_string() || status["pid"].is_number()
        });
    }

    /// Pauses the batch or drains a host. The duration is the subject: no task may start during it.
    fn hold(&mut self, host: Option<&'static str>, duration: Duration) {
        let [hold, release] = match host {
            Some(host) => ["drain", "undrain"].map(|verb| vec!["host", verb, "map", host]),
            None => ["pause", "unpause"].map(|verb| vec![verb, "map"]),
        };
        self.control(&hold, None);
        let from = tasks::now();
        // Running tasks end late in the hold, which frees their slots.
        thread::sleep(duration);
        self.release_started_tasks();
        thread::sleep(duration / 2);
        self.holds.push(Hold { host, from, until: tasks::now() });
        self.control(&release, None);
    }

    /// Lets the tasks that have started end, except for the last two, which later steps need.
    fn release_started_tasks(&self) {
        let started = tasks::records(&self.scene.rig).iter().map(|record| record.task).max().unwrap_or(0);
        tasks::set_limit(&self.scene.rig, started.min(self.schedule.tasks() - 2));
    }

    fn find(&mut self, target: Target) -> &'env Host {
        // During a fault, status may block until the fault is over, and then faults would never overlap.
        if target != Target::Worker && self.user.is_detached() && self.faults.are_healed() {
            wait_until(PATIENCE, "there is a leader", || {
                self.poll();
                let status = self.scene.status();
                let leader = MANAGERS.into_iter().find(|host| status["leader"] == *host);
                self.leader = leader.unwrap_or(self.leader);
                leader.is_some()
            });
        }
        self.scene.rig.host(match target {
            Target::Leader => self.leader,
            Target::Follower(index) => MANAGERS.into_iter().filter(|host| *host != self.leader).nth(index).unwrap(),
            Target::Worker => WORKER,
        })
    }

    /// Lets the batch finish, and collects its history.
    fn finish(mut self) -> History {
        tasks::set_limit(&self.scene.rig, self.schedule.tasks());
        let code = self.user.finish(self.cancel.is_some());
        let expected = i32::from(self.cancelled_task.is_some());
        assert!(self.cancel.is_some() || code == Some(expected), "the batch finished with exit code {code:?}");
        let remaining_processes = self.remaining_processes();
        let rows = self.user.run(&["export", "--json", "map"]).expect(0).json();
        let completed = rows.iter().filter(|row| row["state"] == "COMPLETED");
        let completed: BTreeSet<usize> = completed.map(|row| row["task"].as_u64().unwrap() as usize + 1).collect();
        History {
            tasks: self.schedule.tasks(),
            records: tasks::records(&self.scene.rig),
            outages: self.faults.wait_until_healed().to_vec(),
            cancel: self.cancel,
            holds: self.holds,
            cancelled_task: self.cancelled_task,
            state: self.scene.status()["state"].as_str().unwrap_or_default().to_owned(),
            completed,
            printed: self.user.printed(),
            files: (self.schedule.files != Files::None).then(|| data::output_files(self.scene)),
            remaining_processes,
        }
    }

    /// Lists the processes that outlive the lease. A host that titan could not reach may keep them until then.
    fn remaining_processes(&self) -> Vec<String> {
        let rig = &self.scene.rig;
        let mut remaining = Vec::new();
        holds_within(LEASE + KILLED_CLEAN_SPAN, || {
            let hosts = rig.hosts().iter().map(|host| (host.name(), host.processes()));
            remaining.clear();
            for (machine, processes) in hosts.chain([("laptop", rig.laptop().processes())]) {
                remaining.extend(processes.iter().map(|process| format!("{machine}: {}", process.line())));
            }
            remaining.is_empty()
        });
        remaining
    }
}
