//! Slurm.
//!
//! - This file: batch jobs, for login nodes and for sites that refuse interactive jobs.
//! - [`srun`]: jobs and steps that are attached to this process.
//! - [`commands`]: the clients' command lines. [`queue`]: their output.

mod commands;
mod queue;
mod srun;

use titan_config::cluster::Host;
use titan_config::cluster::slurm::SlurmNode;
use tokio::time::Instant;

use super::AllocationTerms;
use super::durable::{Job, JobState, Scheduler, Submitted};
use super::placeholder::{connector, placeholder};
use super::site::{Site, command_line};
use crate::{LaunchError, Launching};
use queue::Entry;
pub(super) use srun::Srun;

/// The states in which a job has no processes and gets none.
const ENDED: [&str; 10] = [
    "BOOT_FAIL",
    "CANCELLED",
    "COMPLETED",
    "DEADLINE",
    "FAILED",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "PREEMPTED",
    "REVOKED",
    "TIMEOUT",
];

pub(super) struct Slurm {
    host: String,
    node: SlurmNode,
    site: Site,
}

impl Slurm {
    pub(super) fn new(host: &Host, node: &SlurmNode, site: Site) -> Self {
        Self { host: host.name.clone(), node: node.clone(), site }
    }

    /// Returns the name by which a later manager finds the job.
    fn job_name(&self, launching: &Launching) -> String {
        format!("titan-{}-{}", launching.batch, self.host)
    }

    async fn squeue(&self, launching: &Launching, arguments: Vec<String>) -> Result<String, LaunchError> {
        let clusters = self.node.clusters().map(|clusters| format!("--clusters={clusters}"));
        let output = self.site.run(launching, commands::client(arguments.into_iter().chain(clusters)), "").await?;
        if output.is_success { Ok(output.stdout) } else { Err(queue::failure("squeue", &output.stderr)) }
    }

    async fn list(&self, launching: &Launching, filter: String) -> Result<Vec<Entry>, LaunchError> {
        let arguments = queue::arguments().into_iter().chain(["--me".to_owned(), filter]).collect();
        Ok(queue::parse(&self.squeue(launching, arguments).await?))
    }

    async fn list_by_name(&self, launching: &Launching) -> Result<Vec<Entry>, LaunchError> {
        self.list(launching, format!("--name={}", self.job_name(launching))).await
    }

    fn terms(&self, entry: &Entry) -> AllocationTerms {
        AllocationTerms {
            end: entry.time_left.and_then(|left| Instant::now().checked_add(left)),
            time_limit: self.node.time.as_ref().map_or("the time limit of its partition", |(_, it)| it).to_owned(),
            // Slurm rounds up to whole cores, which may have two CPUs each.
            cores: self.node.cores.or(entry.cores),
            memory_bytes: entry.memory_bytes,
            resources: entry.resources.clone(),
            is_only: true,
        }
    }

    fn job(&self, entry: &Entry, launching: &Launching) -> Job {
        let Entry { id, state, node, .. } = entry;
        let state = match state.as_str() {
            "RUNNING" | "SUSPENDED" | "STOPPED" | "SIGNALING" | "RESIZING" => JobState::Running(self.terms(entry)),
            "COMPLETING" | "STAGE_OUT" => JobState::Ending(format!("Slurm is stopping job {id}")),
            state if ENDED.contains(&state) => JobState::Ended(format!("Slurm job {id} has ended ({state})")),
            _ => JobState::Pending(entry.pending_reason()),
        };
        let cluster = entry.cluster.as_ref().map(|cluster| format!("--clusters={cluster}"));
        let scancel = ["scancel".to_owned(), "--quiet".to_owned()].into_iter().chain(cluster.clone());
        let shell = ["/bin/sh".to_owned(), "-c".to_owned(), connector(&format!("{}-{id}", launching.token))];
        // The step only relays, so it needs no resources of its own.
        let srun =
            ["srun", "-u", "-N1", "-n1", "--overlap", "--mem=0", "--gres=none", "--cpu-bind=none", "--export=ALL"];
        let srun =
            srun.map(str::to_owned).into_iter().chain([format!("--jobid={id}")]).chain(cluster).chain(shell.clone());
        // Sites that allow no `srun` on their login nodes usually let users log in to the nodes of their jobs.
        let ssh = command_line(["ssh", "-T", "-o", "BatchMode=yes", "--", node, &command_line(shell)]);
        Job {
            id: id.clone(),
            cancel: (!matches!(state, JobState::Ended(_))).then(|| commands::client(scancel)),
            connect: vec![commands::step_in_other_job(&srun.collect::<Vec<_>>()), format!("exec {ssh}")],
            state,
        }
    }
}

impl Scheduler for Slurm {
    fn site(&self) -> &Site {
        &self.site
    }

    async fn submit(&self, launching: &Launching) -> Result<Submitted, LaunchError> {
        let sbatch = commands::new_job(&self.node.batch_command(&self.job_name(launching)));
        let script = placeholder(&format!("{}-$SLURM_JOB_ID", launching.token), launching.lease);
        let output = self.site.run(launching, sbatch, &script).await?;
        let ids = output.stdout.lines().map(|line| line.trim().split_once(';').unwrap_or((line.trim(), "")));
        match ids.filter(|_| output.is_success).rfind(|(id, _)| queue::is_job_id(id)) {
            Some((id, cluster)) => {
                let cluster = Some(cluster.to_owned()).filter(|cluster| !cluster.is_empty());
                Ok(Submitted::Accepted(self.job(&Entry { id: id.to_owned(), cluster, ..Entry::default() }, launching)))
            }
            None => {
                let limit = queue::submit_limit(&output.stderr);
                limit.map(Submitted::Deferred).ok_or_else(|| queue::failure("sbatch", &output.stderr))
            }
        }
    }

    async fn jobs(&self, launching: &Launching) -> Result<Vec<Job>, LaunchError> {
        Ok(self.list_by_name(launching).await?.iter().map(|entry| self.job(entry, launching)).collect())
    }
}
