//! The state of a single command attempt, from which its environment variables and the values of placeholders in its
//! arguments are derived.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use titan_proto::command::{AgentPlaceholder, AttemptLimits, CommandJob, CommandTask};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, FailureCause};

use super::environment::{BaseEnvironment, SETUP_FILE_ENV, TaskEnvironment};
use super::host_context::HostContext;
use super::output_sink::OutputSink;
use super::path_search::ProgramCache;
use super::service::ServiceReplica;
use super::stop::StopHandle;
use crate::attempt_events::{AttemptEvent, AttemptReporter};
use crate::files::StagedInputs;
use crate::files::retained::AttemptKey;

/// The environment that a job's setup script produced, or the script's failure.
type SetupResult = Result<Arc<BaseEnvironment>, AttemptOutcome>;

/// A command job, together with the cached state that its attempts share.
#[derive(Debug, Clone)]
pub(super) struct LoadedCommandJob {
    pub(super) spec: CommandJob,
    /// `None` until the setup script has run.
    pub(super) setup_result: Arc<Mutex<Option<SetupResult>>>,
    pub(super) program_cache: Arc<ProgramCache>,
}

impl LoadedCommandJob {
    /// Returns the job as an attempt with its own limits sees it. The cached state remains shared.
    pub(super) fn with_limits(&self, AttemptLimits { cpus, memory_bytes, timeout_ms }: AttemptLimits) -> Self {
        let job = self.clone();
        Self { spec: CommandJob { cpus, memory_bytes, timeout_ms, ..job.spec }, ..job }
    }
}

/// Everything that a thread needs to run one attempt of a command task.
pub(super) struct CommandAttempt {
    pub(super) id: AttemptId,
    pub(super) task: TaskId,
    /// The 1-based attempt number, which increases with each retry of the task.
    pub(super) attempt_number: u32,
    /// The 1-based slot number, which is unique among running attempts.
    pub(super) slot: u32,
    pub(super) job: Arc<LoadedCommandJob>,
    pub(super) command: CommandTask,
    /// The value of [`AgentPlaceholder::TaskDirPrefix`].
    pub(super) task_dir_prefix: String,
    pub(super) inputs: StagedInputs,
    pub(super) host: Arc<HostContext>,
    /// Buffers the attempt's output and forwards it to the manager.
    pub(super) sink: OutputSink,
    /// The state of the service replica, if the attempt runs one.
    pub(super) replica: Option<ServiceReplica>,
    pub(super) reporter: AttemptReporter,
    pub(super) stop_handle: Arc<StopHandle>,
}

impl CommandAttempt {
    pub(super) fn key(&self) -> AttemptKey {
        AttemptKey { task: self.task, attempt: self.id }
    }

    pub(super) fn needs_gpus(&self) -> bool {
        self.job.spec.required_gpu_thousandths() > 0
    }

    pub(super) fn warn(&self, message: String) {
        self.host.warn(&self.reporter, message);
    }

    pub(super) fn is_persistent(&self) -> bool {
        self.command.worker_line.is_some()
    }

    /// Calls `acquire` to get the resources that the job requests. Warns the user if processes outside Titan occupy the
    /// GPUs.
    ///
    /// An attempt that needs GPUs reports its start once it has them.
    pub(super) fn wait_for_resources<T>(
        &self,
        acquire: impl FnOnce() -> Result<T, AttemptOutcome>,
    ) -> Result<T, AttemptOutcome> {
        if !self.needs_gpus() {
            return acquire();
        }
        let grant = self.stop_handle.allow_withdrawal_during(acquire).ok_or(AttemptOutcome::Cancelled)?;
        match &grant {
            Ok(_) => self.reporter.report(AttemptEvent::Started, false),
            Err(AttemptOutcome::Failed { reason, cause: FailureCause::GpuBusy, .. }) => {
                self.warn(format!("a task is waiting for a free GPU: {reason}"));
            }
            Err(_) => {}
        }
        grant
    }

    /// Builds the task's environment on top of `base_env`, which comes from the agent or from the job's setup script.
    pub(super) fn task_environment(&self, base_env: Arc<BaseEnvironment>) -> Result<TaskEnvironment, AttemptOutcome> {
        let mut environment = self.common_environment(base_env)?;
        self.host.services.set_env_vars(&self.job.spec.required_services, &mut environment)?;
        if let Some(replica) = &self.replica {
            replica.set_env_vars(&mut environment);
        }
        // Python buffers a pipe, and loses the buffer if it is killed.
        if (self.command.is_unbuffered || self.is_persistent()) && environment.get("PYTHONUNBUFFERED").is_none() {
            environment.set("PYTHONUNBUFFERED", "1");
        }
        if !self.is_persistent() {
            environment.set("TITAN_TASK_ID", self.command.number.to_string());
            environment.set("TITAN_ATTEMPT", self.attempt_number.to_string());
            environment.set("TITAN_SLOT", self.slot.to_string());
        }
        Ok(environment)
    }

    /// Records the attempt's task directory, and sets the variables that refer to it.
    pub(super) fn enter_task_dir(
        &mut self,
        path: &Path,
        environment: &mut TaskEnvironment,
    ) -> Result<(), AttemptOutcome> {
        environment.set("PWD", path);
        let needs_no_quotes = |text: &&str| text.chars().all(|c| c.is_alphanumeric() || "/._-+@".contains(c));
        let plain_path = path.to_str().filter(|text| path.is_absolute() && needs_no_quotes(text));
        self.task_dir_prefix = plain_path.map(|text| format!("{text}/")).unwrap_or_default();
        for (name, value) in &self.command.env {
            if value.0.placeholders.iter().any(|(_, placeholder)| *placeholder == AgentPlaceholder::TaskDirPrefix) {
                let value = value.0.expand(|placeholder| self.resolve_placeholder(placeholder))?;
                environment.set(OsString::from_vec(name.clone()), OsString::from_vec(value));
            }
        }
        Ok(())
    }

    /// Builds the environment of the job's setup script, which omits the task-specific variables. The script writes its
    /// final environment to `env_file`.
    pub(super) fn setup_environment(&self, env_file: &Path) -> Result<TaskEnvironment, AttemptOutcome> {
        let mut environment = self.common_environment(BaseEnvironment::from_agent())?;
        environment.set(SETUP_FILE_ENV, env_file);
        Ok(environment)
    }

    /// Builds the variables that tasks and setup scripts have in common.
    fn common_environment(&self, base_env: Arc<BaseEnvironment>) -> Result<TaskEnvironment, AttemptOutcome> {
        let mut environment = TaskEnvironment::new(base_env);
        for (name, value) in self.job.spec.env.iter().chain(&self.command.env) {
            let value = value.0.expand(|placeholder| self.resolve_placeholder(placeholder))?;
            environment.set(OsString::from_vec(name.clone()), OsString::from_vec(value));
        }
        environment.set("TITAN_BATCH_ID", &self.host.batch_id);
        environment.set("TITAN_JOB_ID", &self.job.spec.name);
        environment.set("TITAN_HOST", &self.host.name);
        Ok(environment)
    }

    /// Returns the value of a placeholder that only the agent can resolve, such as a slot number or a port.
    pub(super) fn resolve_placeholder(&self, placeholder: &AgentPlaceholder) -> Result<String, AttemptOutcome> {
        let endpoint = self.replica.as_ref().map(|replica| &replica.endpoint);
        let value = match placeholder {
            AgentPlaceholder::Slot => Some(self.slot.to_string()),
            AgentPlaceholder::TaskDirPrefix => Some(self.task_dir_prefix.clone()),
            AgentPlaceholder::Address => endpoint.map(|endpoint| endpoint.address.to_string()),
            AgentPlaceholder::Port(name) => endpoint.and_then(|endpoint| {
                let (_, port) = endpoint.ports.iter().find(|(port_name, _)| port_name == name)?;
                Some(port.to_string())
            }),
            AgentPlaceholder::Service { name, port } => {
                // Include the attempt number, so that a retry connects to a different replica.
                let round_robin_index = self.command.number + u64::from(self.attempt_number);
                self.host.services.select_address(name, port.as_deref(), round_robin_index)
            }
        };
        // The manager's announcement of the service's endpoints may still be in flight. The `inputs_changed` outcome
        // makes the manager retry the task once the service is up.
        value.ok_or_else(|| {
            AttemptOutcome::inputs_changed(format!("{placeholder} is not currently available on {}", self.host.name))
        })
    }

    /// Sends a replica's output to the service log instead of the task result. Returns false, and does nothing, if the
    /// attempt is not a replica.
    pub(super) fn try_log_replica_output(&mut self, chunk: &[u8]) -> bool {
        let Some(replica) = &mut self.replica else { return false };
        replica.append_log(chunk);
        self.reporter.report(AttemptEvent::ServiceLog(self.task, chunk.to_vec()), true);
        true
    }
}
