//! A job or step whose stdin and stdout are the connection, so that it ends with the connection and with Titan.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use titan_config::cluster::Host;
use titan_platform::sync::lock;
use titan_proto::command::GPU_RESOURCE;
use tokio::time::timeout;

use super::super::durable::Durable;
use super::super::placeholder::GREETING;
use super::super::{AllocationTerms, Allocator, OnPending, Polling, Recovered, reserve_briefly};
use super::queue::{self, Entry, NodeShare};
use super::{Slurm, commands};
use crate::bootstrap::{Lines, Requirements};
use crate::{BoxFuture, LaunchError, LaunchErrorKind, Launcher, Launching, Link, Shell, bootstrap};

/// Maximum wait for the end of a cancelled step.
const END_TIMEOUT: Duration = Duration::from_secs(90);

pub(in crate::allocation) struct Srun {
    /// Takes over if the site refuses `srun` and accepts `sbatch`.
    batch: Durable<Slurm>,
    uses_batch: AtomicBool,
    requirements: Requirements,
    /// The shell of the allocation, until an agent is launched in it.
    shell: Mutex<Option<Shell>>,
    terms: Mutex<Option<AllocationTerms>>,
}

impl Srun {
    pub(in crate::allocation) fn new(host: &Host, slurm: Slurm) -> Self {
        Self {
            batch: Durable::new(host, slurm),
            uses_batch: AtomicBool::new(false),
            requirements: Requirements::of(host),
            shell: Mutex::default(),
            terms: Mutex::default(),
        }
    }

    fn slurm(&self) -> &Slurm {
        &self.batch.scheduler
    }

    /// True if the host is a node of the job that Titan runs in.
    fn is_step(&self) -> bool {
        self.slurm().node.node.is_some()
    }

    async fn allocate(&self, launching: &Launching, on_pending: OnPending<'_>) -> Result<(), LaunchError> {
        let slurm = self.slurm();
        let mut retries = Polling::new(on_pending);
        let mut arguments = slurm.node.command(&slurm.job_name(launching));
        let share = self.node_share(launching).await;
        if !share.gres.is_empty() {
            // Otherwise the step would ask this node for the GPUs of the whole job, or only for those of one task.
            arguments.insert(1, format!("--gres={}", share.gres.join(",")));
        }
        let script = if self.is_step() { commands::step(&arguments) } else { commands::new_job(&arguments) };
        loop {
            let mut shell = slurm.site.start(launching, script.clone()).await?;
            if let Some(greeting) = self.wait_for_greeting(&mut shell, launching, on_pending).await {
                let terms = self.read_terms(&greeting, launching).await;
                let memory_bytes = share.memory_bytes.or(terms.memory_bytes);
                *lock(&self.terms) = Some(AllocationTerms { memory_bytes, ..terms });
                *lock(&self.shell) = Some(shell);
                return Ok(());
            }
            let stderr = shell.stderr.wait_for_text().await;
            match queue::submit_limit(&stderr) {
                Some(limit) => retries.defer(limit).await,
                None => return self.fall_back(queue::failure("srun", &stderr), &stderr, launching, on_pending).await,
            }
        }
    }

    /// Returns what the job that Titan runs in has on this host, if it is one of that job's nodes.
    async fn node_share(&self, launching: &Launching) -> NodeShare {
        let slurm = self.slurm();
        let (Some(node), Ok(job)) = (&slurm.node.node, std::env::var("SLURM_JOB_ID")) else {
            return NodeShare::default();
        };
        let output =
            slurm.site.run(launching, commands::client(["scontrol", "--details", "show", "job", &job]), "").await;
        output.map(|output| queue::node_share(&output.stdout, &job, node)).unwrap_or_default()
    }

    /// Returns `None` if `srun` exits first. The queue is polled only to report why the job is pending.
    async fn wait_for_greeting(
        &self,
        shell: &mut Shell,
        launching: &Launching,
        on_pending: OnPending<'_>,
    ) -> Option<String> {
        let report = async {
            let mut polling = Polling::new(on_pending);
            loop {
                polling.sleep().await;
                let entries = self.slurm().list_by_name(launching).await.unwrap_or_default();
                let pending = entries.iter().filter(|entry| entry.state == "PENDING");
                pending.filter_map(Entry::pending_reason).for_each(|reason| polling.report(reason));
            }
        };
        let mut lines = Lines::new(GREETING);
        tokio::select! {
            greeting = lines.next(&mut shell.reader) => greeting.ok(),
            () = report, if !self.is_step() => None,
        }
    }

    /// The greeting has the job's ID, and its CPUs and GPUs on this node. The nodes of one job may differ in them.
    async fn read_terms(&self, greeting: &str, launching: &Launching) -> AllocationTerms {
        let mut words = greeting.split_whitespace();
        let id = words.next().unwrap_or_default();
        let slurm = self.slurm();
        let [cores, gpus] = [(); 2].map(|()| words.next().and_then(|count| count.parse::<u32>().ok()));
        let entries = slurm.list(launching, format!("--jobs={id}")).await.unwrap_or_default();
        // The ID of an array's last element also selects the others.
        let mut entry = entries.into_iter().find(|entry| entry.id == id).unwrap_or_default();
        entry.cores = cores.or(entry.cores);
        entry.resources.extend(gpus.map(|gpus| (GPU_RESOURCE.to_owned(), gpus)));
        slurm.terms(&entry)
    }

    /// Tries `sbatch` if the site has refused to queue the job. If that fails too, the options are probably wrong.
    async fn fall_back(
        &self,
        error: LaunchError,
        stderr: &str,
        launching: &Launching,
        on_pending: OnPending<'_>,
    ) -> Result<(), LaunchError> {
        let was_queued = stderr.contains(" queued and waiting") || stderr.contains("has been revoked");
        if self.is_step() || was_queued || error.kind != LaunchErrorKind::Permanent {
            return Err(error);
        }
        self.uses_batch.store(true, Ordering::Relaxed);
        if self.batch.submit(launching).await.is_err() {
            self.uses_batch.store(false, Ordering::Relaxed);
            return Err(error);
        }
        self.batch.reserve(launching, on_pending).await
    }

    async fn list_steps(&self, launching: &Launching) -> Result<Vec<String>, LaunchError> {
        let arguments = ["squeue", "--all", "--me", "--steps", "--noheader", "--format=%i %j"].map(str::to_owned);
        let listing = self.slurm().squeue(launching, arguments.to_vec()).await?;
        let name = self.slurm().job_name(launching);
        let steps = listing.lines().filter_map(|line| line.trim().split_once(' '));
        Ok(steps.filter(|(_, other)| *other == name).map(|(id, _)| id.to_owned()).collect())
    }

    async fn kill_steps(&self, launching: &Launching) -> Result<(), LaunchError> {
        let steps = self.list_steps(launching).await?;
        let polling = Polling::new(&|_| {});
        if !steps.is_empty() {
            let scancel = ["scancel", "--quiet"].into_iter().chain(steps.iter().map(String::as_str));
            self.slurm().site.run(launching, commands::client(scancel), "").await?;
            while !self.list_steps(launching).await?.is_empty() {
                polling.sleep().await;
            }
        }
        Ok(())
    }

    async fn open(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        if lock(&self.shell).is_none() && !self.uses_batch.load(Ordering::Relaxed) {
            reserve_briefly(self, launching).await?;
        }
        let shell = lock(&self.shell).take();
        match shell {
            Some(shell) => Ok(shell),
            None => self.batch.shell(launching).await,
        }
    }
}

impl Allocator for Srun {
    /// What an earlier manager has left cannot be reached any more.
    fn recover<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Recovered, LaunchError>> {
        Box::pin(async { Ok(if self.kill(launching).await { Recovered::Nothing } else { Recovered::Ending }) })
    }

    fn reserve<'a>(
        &'a self,
        launching: &'a Launching,
        on_pending: OnPending<'a>,
    ) -> BoxFuture<'a, Result<(), LaunchError>> {
        Box::pin(async move {
            // A connection that the manager has given up may have left its job running.
            let had_allocation = lock(&self.terms).take().is_some();
            let is_only = !had_allocation || self.kill(launching).await;
            self.allocate(launching, on_pending).await?;
            lock(&self.terms).iter_mut().for_each(|terms| terms.is_only = is_only);
            Ok(())
        })
    }

    fn release<'a>(&'a self, _launching: &'a Launching) -> BoxFuture<'a, bool> {
        lock(&self.shell).take();
        Box::pin(async { true })
    }

    fn kill<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, bool> {
        match self.is_step() {
            true => Box::pin(async { matches!(timeout(END_TIMEOUT, self.kill_steps(launching)).await, Ok(Ok(()))) }),
            false => self.batch.kill(launching),
        }
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn terms(&self) -> Option<AllocationTerms> {
        lock(&self.terms).clone()
    }
}

impl Launcher for Srun {
    fn allocator(&self) -> Option<&dyn Allocator> {
        Some(if self.uses_batch.load(Ordering::Relaxed) { &self.batch } else { self })
    }

    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(bootstrap::start_agent(self.open(launching), &self.requirements, launching, rendezvous))
    }

    fn shell<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(self.open(launching))
    }
}
