//! The state of one attempt of a command, and the values that depend on it: its environment and its placeholders.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use titan_proto::command::{Blank, CommandJob, CommandTask};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Fault, Outcome};

use super::environment::{Environment, Inherited, SETUP_FILE};
use super::host::Host;
use super::limits::Share;
use super::output::Sink;
use super::search::Found;
use super::service::Replica;
use super::stop::Stop;
use crate::executor::{AttemptEvent, AttemptReporter};
use crate::files::Staged;
use crate::files::kept::AttemptKey;

/// A job, and the environment that its setup left once that has run.
#[derive(Debug)]
pub(super) struct LoadedJob {
    pub(super) spec: CommandJob,
    pub(super) environment: Mutex<Option<Result<Arc<Inherited>, Outcome>>>,
    pub(super) found: Found,
}

/// An attempt, with all that its thread needs.
pub(super) struct Attempt {
    pub(super) id: AttemptId,
    pub(super) task: TaskId,
    pub(super) tried: u32,
    /// Number of its slot, from 1. No two running attempts have the same.
    pub(super) slot: u32,
    pub(super) job: Arc<LoadedJob>,
    pub(super) command: CommandTask,
    pub(super) staged: Staged,
    pub(super) host: Arc<Host>,
    pub(super) sink: Sink,
    /// The replica, if the attempt runs a service.
    pub(super) replica: Option<Replica>,
    pub(super) reporter: AttemptReporter,
    pub(super) stop: Arc<Stop>,
}

impl Attempt {
    pub(super) fn key(&self) -> AttemptKey {
        AttemptKey { task: self.task, attempt: self.id }
    }

    pub(super) fn warn(&self, text: String) {
        self.host.warn(&self.reporter, text);
    }

    /// Takes the resources that the job asks for, and warns if other processes occupy the GPUs.
    pub(super) fn take_share(
        &self,
        environment: &Environment,
        is_stopped: impl Fn() -> bool,
    ) -> Result<Share, Outcome> {
        let share = self.host.shares.take(&self.job.spec, &self.host.name, environment, is_stopped);
        if let Err(Outcome::Failed { reason, fault: Fault::Busy, .. }) = &share {
            self.warn(format!("a task is waiting for a free GPU: {reason}"));
        }
        share
    }

    pub(super) fn task_environment(&self, inherited: Arc<Inherited>) -> Result<Environment, Outcome> {
        let mut environment = self.common_environment(inherited)?;
        self.host.services.tell(&self.job.spec.needs, &mut environment)?;
        if let Some(replica) = &self.replica {
            replica.tell(&mut environment);
        }
        environment.set("TITAN_TASK_ID", self.command.number.to_string());
        environment.set("TITAN_ATTEMPT", self.tried.to_string());
        environment.set("TITAN_SLOT", self.slot.to_string());
        Ok(environment)
    }

    /// Makes the environment of the setup of the attempt's job: what its tasks have, but for what differs between them. The
    /// setup leaves its own environment in `file`.
    pub(super) fn setup_environment(&self, file: &Path) -> Result<Environment, Outcome> {
        let mut environment = self.common_environment(Inherited::of_agent())?;
        environment.set(SETUP_FILE, file);
        Ok(environment)
    }

    /// Makes the part that a task's environment and a setup's have in common.
    fn common_environment(&self, inherited: Arc<Inherited>) -> Result<Environment, Outcome> {
        let mut environment = Environment::new(inherited);
        for (name, value) in self.job.spec.env.iter().chain(&self.command.env) {
            let value = value.0.filled(|blank| self.fill(blank))?;
            environment.set(OsString::from_vec(name.clone()), OsString::from_vec(value));
        }
        environment.set("TITAN_BATCH_ID", &self.host.batch);
        environment.set("TITAN_JOB_ID", &self.job.spec.name);
        environment.set("TITAN_HOST", &self.host.name);
        Ok(environment)
    }

    /// Returns the text for a part of a word that only the agent knows.
    pub(super) fn fill(&self, blank: &Blank) -> Result<String, Outcome> {
        let own = self.replica.as_ref().map(|replica| &replica.endpoint);
        let found = match blank {
            Blank::Slot => Some(self.slot.to_string()),
            Blank::Address => own.map(|own| own.address.to_string()),
            Blank::Port(name) => own.and_then(|own| {
                let port = own.ports.iter().find(|(port, _)| port == name)?;
                Some(port.1.to_string())
            }),
            Blank::Service { name, port } => {
                // Another try asks another replica.
                let turn = self.command.number + u64::from(self.tried);
                self.host.services.place(name, port.as_deref(), turn)
            }
        };
        // The manager looks again when the service is up. Its word of that may be on the way.
        found.ok_or_else(|| Outcome::inputs_moved(format!("{blank} is not currently available on {}", self.host.name)))
    }

    /// Takes what a replica has written. It goes to the service's log, and is no result.
    pub(super) fn take_words(&mut self, piece: &[u8]) -> bool {
        let Some(replica) = &mut self.replica else { return false };
        replica.hear(piece);
        self.reporter.report(AttemptEvent::Said(self.task, piece.to_vec()), true);
        true
    }
}
