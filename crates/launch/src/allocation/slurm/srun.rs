//! Launches an agent in an interactive Slurm job or step. The stdin and stdout of `srun` carry the connection, so the
//! job ends when the connection closes or Titan exits.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use titan_config::cluster::Host;
use titan_platform::sync::lock;
use titan_proto::command::GPU_RESOURCE;
use tokio::time::timeout;

use super::super::durable::DurableLauncher;
use super::super::placeholder::GREETING_MARKER;
use super::super::{
    AllocationTerms, Allocator, PendingCallback, RecoveredAllocation, SchedulerPoller, reserve_with_short_timeout,
};
use super::parser::{self, NodeResources, SqueueEntry, SqueueState};
use super::{SlurmScheduler, commands};
use crate::bootstrap::{AgentSettings, MarkedLineReader};
use crate::{
    AgentLink, BoxFuture, HostShell, LaunchContext, LaunchError, LaunchErrorKind, LaunchFuture, Launcher, bootstrap,
};

/// How long to wait for a cancelled step to exit.
const STEP_EXIT_TIMEOUT: Duration = Duration::from_secs(90);

pub(in crate::allocation) struct SrunLauncher {
    /// The fallback for clusters that reject `srun` but accept `sbatch`.
    sbatch_launcher: DurableLauncher<SlurmScheduler>,
    /// Whether this launcher has switched to the fallback.
    uses_sbatch: AtomicBool,
    settings: AgentSettings,
    /// The shell that runs in the allocation. `None` once it has been handed out to launch an agent.
    shell: Mutex<Option<HostShell>>,
    /// The limits and resources of the most recent allocation.
    terms: Mutex<Option<AllocationTerms>>,
}

impl SrunLauncher {
    pub(in crate::allocation) fn new(host: &Host, slurm: SlurmScheduler) -> Self {
        Self {
            sbatch_launcher: DurableLauncher::new(host, slurm),
            uses_sbatch: AtomicBool::new(false),
            settings: AgentSettings::from_host(host),
            shell: Mutex::default(),
            terms: Mutex::default(),
        }
    }

    fn slurm(&self) -> &SlurmScheduler {
        &self.sbatch_launcher.scheduler
    }

    /// Returns `true` if the host is a node of the job that Titan itself is running in. The agent then runs as a step
    /// of that job, rather than in a new job.
    fn runs_as_step(&self) -> bool {
        self.slurm().node_config.node.is_some()
    }

    /// Runs `srun` until it has opened a shell on the node, and stores that shell and the allocation's terms.
    async fn allocate(&self, context: &LaunchContext, on_pending: PendingCallback<'_>) -> Result<(), LaunchError> {
        let slurm = self.slurm();
        let mut retry_poller = SchedulerPoller::new(on_pending);
        let mut arguments = slurm.node_config.command(&slurm.job_name(context));
        let node_resources = self.query_node_resources(context).await;
        if !node_resources.gres.is_empty() {
            // Without `--gres`, the step would request the GPUs of the entire job, or only those of a single task.
            arguments.insert(1, format!("--gres={}", node_resources.gres.join(",")));
        }
        let script =
            if self.runs_as_step() { commands::step_script(&arguments) } else { commands::new_job_script(&arguments) };
        loop {
            let mut shell = slurm.submit_host.spawn_shell(context, script.clone()).await?;
            if let Some(greeting) = self.wait_for_greeting(&mut shell, context, on_pending).await {
                let terms = self.query_terms(&greeting, context).await;
                let memory_bytes = node_resources.memory_bytes.or(terms.memory_bytes);
                *lock(&self.terms) = Some(AllocationTerms { memory_bytes, ..terms });
                *lock(&self.shell) = Some(shell);
                return Ok(());
            }
            let stderr = shell.stderr.wait_for_text().await;
            match parser::submit_limit_reason(&stderr) {
                Some(reason) => retry_poller.back_off(reason).await,
                None => {
                    return self
                        .fall_back_to_sbatch(parser::parse_error("srun", &stderr), &stderr, context, on_pending)
                        .await;
                }
            }
        }
    }

    /// Returns the resources that Titan's own job has on this host. They are empty if the host is not part of that job.
    async fn query_node_resources(&self, context: &LaunchContext) -> NodeResources {
        let slurm = self.slurm();
        let (Some(node), Ok(job_id)) = (&slurm.node_config.node, std::env::var("SLURM_JOB_ID")) else {
            return NodeResources::default();
        };
        let output = slurm
            .submit_host
            .run(context, commands::client_script(["scontrol", "--details", "show", "job", &job_id]), "")
            .await;
        output.map(|output| parser::parse_node_resources(&output.stdout, &job_id, node)).unwrap_or_default()
    }

    /// Waits for the greeting, the line that the shell prints once it runs on the node. Meanwhile polls the queue to
    /// report why the job is pending. Returns `None` if `srun` exits first.
    async fn wait_for_greeting(
        &self,
        shell: &mut HostShell,
        context: &LaunchContext,
        on_pending: PendingCallback<'_>,
    ) -> Option<String> {
        let report_pending = async {
            let mut poller = SchedulerPoller::new(on_pending);
            loop {
                poller.sleep().await;
                let entries = self.slurm().list_host_squeue_entries(context).await.unwrap_or_default();
                let pending_entries = entries.iter().filter(|entry| entry.state == SqueueState::Pending);
                for reason in pending_entries.filter_map(SqueueEntry::pending_reason) {
                    poller.report_if_changed(reason);
                }
            }
        };
        let mut line_reader = MarkedLineReader::new(GREETING_MARKER);
        tokio::select! {
            greeting = line_reader.next_line(&mut shell.reader) => greeting.ok(),
            () = report_pending, if !self.runs_as_step() => None,
        }
    }

    /// Determines the allocation's terms from the greeting and `squeue`.
    ///
    /// The greeting contains the job ID and the numbers of CPUs and GPUs on this node. Those take precedence, because
    /// they can differ between the nodes of a job.
    async fn query_terms(&self, greeting: &str, context: &LaunchContext) -> AllocationTerms {
        let mut fields = greeting.split_whitespace();
        let id = fields.next().unwrap_or_default();
        let slurm = self.slurm();
        let [cores, gpus] = [(); 2].map(|()| fields.next().and_then(|count| count.parse::<u32>().ok()));
        let entries = slurm.list_squeue_entries(context, format!("--jobs={id}")).await.unwrap_or_default();
        // The last element of a job array shares its ID with the array, so the output may include other jobs.
        let mut entry = entries.into_iter().find(|entry| entry.id == id).unwrap_or_default();
        entry.cores = cores.or(entry.cores);
        entry.resources.extend(gpus.map(|gpus| (GPU_RESOURCE.to_owned(), gpus)));
        slurm.allocation_terms(&entry)
    }

    /// Retries with `sbatch` if the cluster has refused to queue the `srun` job. If `sbatch` also fails, the options
    /// are probably invalid, so the original `error` is returned.
    async fn fall_back_to_sbatch(
        &self,
        error: LaunchError,
        stderr: &str,
        context: &LaunchContext,
        on_pending: PendingCallback<'_>,
    ) -> Result<(), LaunchError> {
        let was_queued = stderr.contains(" queued and waiting") || stderr.contains("has been revoked");
        if self.runs_as_step() || was_queued || error.kind != LaunchErrorKind::Permanent {
            return Err(error);
        }
        self.uses_sbatch.store(true, Ordering::Relaxed);
        if self.sbatch_launcher.submit(context).await.is_err() {
            self.uses_sbatch.store(false, Ordering::Relaxed);
            return Err(error);
        }
        self.sbatch_launcher.reserve(context, on_pending).await
    }

    /// Returns the IDs of this host's job steps.
    async fn list_steps(&self, context: &LaunchContext) -> Result<Vec<String>, LaunchError> {
        let arguments = ["squeue", "--all", "--me", "--steps", "--noheader", "--format=%i %j"].map(str::to_owned);
        let listing = self.slurm().squeue(context, arguments.to_vec()).await?;
        let name = self.slurm().job_name(context);
        let steps = listing.lines().filter_map(|line| line.trim().split_once(' '));
        Ok(steps.filter(|(_, step_name)| *step_name == name).map(|(id, _)| id.to_owned()).collect())
    }

    async fn kill_steps(&self, context: &LaunchContext) -> Result<(), LaunchError> {
        let step_ids = self.list_steps(context).await?;
        let poller = SchedulerPoller::new(&|_| {});
        if !step_ids.is_empty() {
            let scancel_args = ["scancel", "--quiet"].into_iter().chain(step_ids.iter().map(String::as_str));
            self.slurm().submit_host.run(context, commands::client_script(scancel_args), "").await?;
            while !self.list_steps(context).await?.is_empty() {
                poller.sleep().await;
            }
        }
        Ok(())
    }

    async fn open_shell(&self, context: &LaunchContext) -> Result<HostShell, LaunchError> {
        if lock(&self.shell).is_none() && !self.uses_sbatch.load(Ordering::Relaxed) {
            reserve_with_short_timeout(self, context).await?;
        }
        let shell = lock(&self.shell).take();
        match shell {
            Some(shell) => Ok(shell),
            None => self.sbatch_launcher.shell(context).await,
        }
    }
}

impl Allocator for SrunLauncher {
    /// Kills any job of a previous manager, because it is impossible to reconnect to an interactive job.
    fn recover<'a>(&'a self, context: &'a LaunchContext) -> LaunchFuture<'a, RecoveredAllocation> {
        Box::pin(async {
            Ok(if self.kill(context).await { RecoveredAllocation::Absent } else { RecoveredAllocation::Stopping })
        })
    }

    fn reserve<'a>(
        &'a self,
        context: &'a LaunchContext,
        on_pending: PendingCallback<'a>,
    ) -> BoxFuture<'a, Result<(), LaunchError>> {
        Box::pin(async move {
            // If this host had an allocation before, its job may still be running even though the manager has abandoned
            // the connection. Kill that job first.
            let had_allocation = lock(&self.terms).take().is_some();
            let is_sole_allocation = !had_allocation || self.kill(context).await;
            self.allocate(context, on_pending).await?;
            if let Some(terms) = &mut *lock(&self.terms) {
                terms.is_sole_allocation = is_sole_allocation;
            }
            Ok(())
        })
    }

    fn release<'a>(&'a self, _context: &'a LaunchContext) -> BoxFuture<'a, bool> {
        // Dropping the shell stops `srun`, which ends the job.
        lock(&self.shell).take();
        Box::pin(async { true })
    }

    fn kill<'a>(&'a self, context: &'a LaunchContext) -> BoxFuture<'a, bool> {
        if self.runs_as_step() {
            Box::pin(async { matches!(timeout(STEP_EXIT_TIMEOUT, self.kill_steps(context)).await, Ok(Ok(()))) })
        } else {
            self.sbatch_launcher.kill(context)
        }
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn terms(&self) -> Option<AllocationTerms> {
        lock(&self.terms).clone()
    }
}

impl Launcher for SrunLauncher {
    fn allocator(&self) -> Option<&dyn Allocator> {
        Some(if self.uses_sbatch.load(Ordering::Relaxed) { &self.sbatch_launcher } else { self })
    }

    fn launch<'a>(&'a self, context: &'a LaunchContext, rendezvous: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(bootstrap::start_agent(self.open_shell(context), &self.settings, context, rendezvous))
    }

    fn shell<'a>(&'a self, context: &'a LaunchContext) -> LaunchFuture<'a, HostShell> {
        Box::pin(self.open_shell(context))
    }
}
