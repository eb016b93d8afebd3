//! Runs commands. Each task is a tree of processes with a group of its own. Its output is sent while it runs, and it ends as a whole.
//!
//! # Layout
//! A file uses only those listed before it.
//! - [`stop`]: tells an attempt's thread to stop; [`tree`]: finds all processes of a task and stops them.
//! - [`mod@line`]: finds the commands in a line of sh; [`search`]: finds a program; [`interpreter`]: finds what it needs to start.
//! - [`environment`]: the variables of a task or a setup; [`service`]: the addresses of replicas.
//! - [`exhaustion`]: detects the OOM killer; [`limits`]: an attempt's cores, counted resources and cgroup.
//! - [`overflow`]: output that waits on disk; [`output`]: passes a task's output on as records.
//! - [`host`]: the state that all commands share; [`attempt`]: the state of one.
//! - [`command`]: builds the program of an attempt; [`start`]: spawns it, or explains why that failed; [`chunk`]: writes its stdin.
//! - [`setup`]: runs a job's setup before its first task; [`checks`]: the readiness and liveness checks of a replica.
//! - [`checkpoint`]: restores and saves a checkpoint; [`directory`]: the task directory; [`outputs`]: sends a task's files.
//! - [`ending`]: the outcome of an attempt; [`run`]: runs it from its spawn to its exit.
//! - this file: the jobs, and the threads that run their attempts.

mod attempt;
mod checkpoint;
mod checks;
mod chunk;
mod command;
mod directory;
mod ending;
mod environment;
mod exhaustion;
mod host;
mod interpreter;
mod limits;
mod line;
mod output;
mod outputs;
mod overflow;
mod run;
mod search;
mod service;
mod setup;
mod start;
mod stop;
mod tree;

use std::sync::{Arc, Mutex};

use titan_collections::SortedMap;
use titan_proto::command::{CommandJob, CommandTask};
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::{MAX_SLOTS, Outcome};

use crate::core::Computed;
use crate::crew::{Crew, Turn};
use crate::executor::{AttemptEvent, AttemptReporter, Listener, UNKNOWN_JOB};
use crate::files::Staged;
use crate::files::kept::AttemptKey;
use crate::{panics, room};
use attempt::{Attempt, LoadedJob};
pub(crate) use host::{FILES_EACH, Host};
pub(crate) use output::Budget;
use output::Sink;
use search::Found;
use stop::{Order, Stop};

/// Stack of an attempt's thread, in bytes. The thread reads two pipes, 64 KiB at a time.
const STACK_BYTES: usize = 256 << 10;

/// Size from which on output is passed on at once, in bytes.
const URGENT_BYTES: usize = 4 << 10;

/// Commands that run.
pub(crate) struct Processes {
    host: Arc<Host>,
    jobs: SortedMap<JobId, Arc<LoadedJob>>,
    /// Attempts that run or wait for a slot.
    started: SortedMap<AttemptId, Arc<Stop>>,
    pub(crate) crew: Crew,
    /// Threads for services, which take no slot.
    pub(crate) services: Crew,
    listener: Arc<dyn Listener>,
    budget: Arc<Budget>,
}

impl Processes {
    pub(crate) fn new(host: Arc<Host>, slots: u32, budget: Arc<Budget>, listener: Arc<dyn Listener>) -> Self {
        let crew = Crew::new(slots, |_| "task".to_owned(), STACK_BYTES);
        let services = Crew::new(MAX_SLOTS, |_| "service".to_owned(), STACK_BYTES);
        Self { host, jobs: SortedMap::new(), started: SortedMap::new(), crew, services, listener, budget }
    }

    pub(crate) fn prepare(&mut self, job: JobId, spec: CommandJob) {
        self.jobs.insert(job, Arc::new(LoadedJob { spec, environment: Mutex::default(), found: Found::default() }));
    }

    /// Returns true if there are jobs of commands, and so may be attempts.
    pub(crate) fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Starts an attempt. If it `waits`, it begins in the next free slot, and the listener hears when it does. The listener also hears of
    /// its output and its end, unless the attempt is withdrawn or can't begin, which is an error.
    pub(crate) fn start(
        &mut self,
        key: AttemptKey,
        tried: u32,
        command: CommandTask,
        staged: Staged,
        waits: bool,
    ) -> Result<(), Outcome> {
        let AttemptKey { task, attempt: id } = key;
        let job = self.jobs.get(&task.job).cloned().ok_or_else(|| Outcome::failed(UNKNOWN_JOB))?;
        let crew = if job.spec.service.is_some() { &self.services } else { &self.crew };
        let reporter = AttemptReporter { attempt: id, listener: Arc::clone(&self.listener), backlog: crew.backlog() };
        let writes = reporter.clone();
        let chunk = move |bytes: Vec<u8>| {
            let is_little = bytes.len() < URGENT_BYTES;
            writes.report(AttemptEvent::Wrote(bytes), is_little);
        };
        let stop = Arc::new(Stop::default());
        self.started.insert(id, Arc::clone(&stop));
        let attempt = Box::new(Attempt {
            id,
            task,
            tried,
            slot: 0,
            job,
            command,
            staged,
            host: Arc::clone(&self.host),
            sink: Sink::new(Arc::clone(&self.budget), Arc::clone(&self.host.scratch), Box::new(chunk)),
            replica: None,
            reporter,
            stop,
        });
        crew.give(id, move |turn| {
            if waits {
                attempt.reporter.report(AttemptEvent::Begun, true);
            }
            attempt.take_turn(turn);
        });
        Ok(())
    }

    pub(crate) fn stop(&self, attempt: AttemptId) {
        if let Some(stop) = self.started.get(&attempt) {
            stop.stop();
        }
    }

    /// Stops a replica of a service gracefully.
    pub(crate) fn retire(&self, attempt: AttemptId) {
        if let Some(stop) = self.started.get(&attempt) {
            stop.order(Order::Retire);
        }
    }

    /// Withdraws an attempt. True: it hadn't begun and never will, and nothing is heard of it.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        let is_withdrawn = self.crew.withdraw(attempt) || self.services.withdraw(attempt);
        if is_withdrawn {
            self.ended(attempt);
        }
        is_withdrawn
    }

    /// Does what is due now and then.
    pub(crate) fn look_around(&self) {
        self.crew.replace_ended();
        self.services.replace_ended();
        if !self.started.is_empty() {
            self.host.shares.exhaustion.was_just_now();
        }
    }

    /// Returns true if that attempt is a command's and was started.
    pub(crate) fn has(&self, attempt: AttemptId) -> bool {
        self.started.contains_key(&attempt)
    }

    pub(crate) fn ended(&mut self, attempt: AttemptId) {
        self.started.remove(&attempt);
        self.crew.replace_ended();
        self.services.replace_ended();
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.started.values().for_each(|stop| stop.stop());
    }
}

impl Attempt {
    /// Runs the attempt on this thread, or puts it back if there is no room for it now.
    fn take_turn(mut self: Box<Self>, turn: &Turn<'_>) {
        self.slot = turn.slot;
        // The CPU affinity stays on the thread.
        let marks_thread = self.job.spec.cpus > 0;
        let ended = match panics::caught(|| run::run(&mut self)) {
            Ok(Ok(ended)) => ended,
            Ok(Err(error)) if turn.is_in_vain() => Computed::ended(room::none(&self.host.name, &error.to_string())),
            Ok(Err(error)) => return turn.put_back(self.id, &error, move |turn| self.take_turn(turn)),
            Err(panic) => {
                turn.end_thread();
                Computed::Failed { reason: format!("internal error in the agent (a bug in Titan): {panic}") }
            }
        };
        if marks_thread {
            turn.end_thread();
        }
        self.reporter.report(AttemptEvent::Ended(ended), !marks_thread);
    }
}
