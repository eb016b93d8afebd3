//! Allocates hosts on Slurm.
//!
//! This module submits batch jobs with `sbatch`. Titan uses batch jobs when it reaches Slurm through a login node, or
//! when the cluster rejects interactive jobs.
//!
//! - [`srun`]: runs interactive jobs and steps that are attached to this process.
//! - [`commands`]: builds the command lines for Slurm's tools.
//! - [`parser`]: parses their output.

mod commands;
mod parser;
mod srun;

use titan_config::cluster::Host;
use titan_config::cluster::slurm::SlurmNode;
use tokio::time::Instant;

use super::AllocationTerms;
use super::durable::{ExternalScheduler, SchedulerJob, SchedulerJobState, SubmitOutcome};
use super::placeholder::{connector_script, placeholder_script};
use super::submit_host::{SubmitHost, shell_join};
use crate::{LaunchContext, LaunchError};
use parser::{SqueueEntry, SqueueState};
pub(super) use srun::SrunLauncher;

pub(super) struct SlurmScheduler {
    host_name: String,
    node_config: SlurmNode,
    submit_host: SubmitHost,
}

impl SlurmScheduler {
    pub(super) fn new(host: &Host, node: &SlurmNode, submit_host: SubmitHost) -> Self {
        Self { host_name: host.name.clone(), node_config: node.clone(), submit_host }
    }

    /// Returns the name of this host's Slurm job. The name depends only on the batch and the host, so another Titan
    /// process that takes over the batch can find the job.
    fn job_name(&self, context: &LaunchContext) -> String {
        format!("titan-{}-{}", context.batch_id, self.host_name)
    }

    async fn squeue(&self, context: &LaunchContext, arguments: Vec<String>) -> Result<String, LaunchError> {
        let clusters_arg = self.node_config.clusters().map(|clusters| format!("--clusters={clusters}"));
        let output = self
            .submit_host
            .run(context, commands::client_script(arguments.into_iter().chain(clusters_arg)), "")
            .await?;
        if output.is_success { Ok(output.stdout) } else { Err(parser::parse_error("squeue", &output.stderr)) }
    }

    async fn list_squeue_entries(
        &self,
        context: &LaunchContext,
        filter_arg: String,
    ) -> Result<Vec<SqueueEntry>, LaunchError> {
        let arguments = parser::squeue_arguments().into_iter().chain(["--me".to_owned(), filter_arg]).collect();
        Ok(parser::parse_squeue(&self.squeue(context, arguments).await?))
    }

    async fn list_host_squeue_entries(&self, context: &LaunchContext) -> Result<Vec<SqueueEntry>, LaunchError> {
        self.list_squeue_entries(context, format!("--name={}", self.job_name(context))).await
    }

    fn allocation_terms(&self, entry: &SqueueEntry) -> AllocationTerms {
        AllocationTerms {
            expires_at: entry.time_left.and_then(|time_left| Instant::now().checked_add(time_left)),
            time_limit_label: self
                .node_config
                .time
                .as_ref()
                .map_or("the time limit of its partition", |(_, label)| label)
                .to_owned(),
            // Prefer the requested count, because Slurm rounds up to physical cores, which may have two CPUs each.
            cores: self.node_config.cores.or(entry.cores),
            memory_bytes: entry.memory_bytes,
            resources: entry.resources.clone(),
            is_sole_allocation: true,
        }
    }

    fn job_from_entry(&self, entry: &SqueueEntry, context: &LaunchContext) -> SchedulerJob {
        let SqueueEntry { id, state, node, .. } = entry;
        let state = match state {
            SqueueState::Running => SchedulerJobState::Running(self.allocation_terms(entry)),
            SqueueState::Stopping => SchedulerJobState::Stopping(format!("Slurm is stopping job {id}")),
            SqueueState::Ended(name) => SchedulerJobState::Ended(format!("Slurm job {id} has ended ({name})")),
            SqueueState::Pending | SqueueState::Other => SchedulerJobState::Pending(entry.pending_reason()),
        };
        let cluster_arg = entry.cluster.as_ref().map(|cluster| format!("--clusters={cluster}"));
        let scancel_args = ["scancel".to_owned(), "--quiet".to_owned()].into_iter().chain(cluster_arg.clone());
        let connector_args =
            ["/bin/sh".to_owned(), "-c".to_owned(), connector_script(&format!("{}-{id}", context.batch_token))];
        // This job step only runs the connector script, which relays the connection to a shell in the job. The step
        // therefore needs no resources of its own.
        let srun_args =
            ["srun", "-u", "-N1", "-n1", "--overlap", "--mem=0", "--gres=none", "--cpu-bind=none", "--export=ALL"];
        let srun_args = srun_args
            .map(str::to_owned)
            .into_iter()
            .chain([format!("--jobid={id}")])
            .chain(cluster_arg)
            .chain(connector_args.clone());
        // Fall back to ssh: clusters that forbid `srun` on login nodes usually let users log in to the nodes of their
        // jobs.
        let ssh_command = shell_join(["ssh", "-T", "-o", "BatchMode=yes", "--", node, &shell_join(connector_args)]);
        SchedulerJob {
            id: id.clone(),
            cancel_command: (!matches!(state, SchedulerJobState::Ended(_)))
                .then(|| commands::client_script(scancel_args)),
            connect_commands: vec![
                commands::step_in_other_job_script(&srun_args.collect::<Vec<_>>()),
                format!("exec {ssh_command}"),
            ],
            state,
        }
    }
}

impl ExternalScheduler for SlurmScheduler {
    fn submit_host(&self) -> &SubmitHost {
        &self.submit_host
    }

    async fn submit(&self, context: &LaunchContext) -> Result<SubmitOutcome, LaunchError> {
        let sbatch_script = commands::new_job_script(&self.node_config.batch_command(&self.job_name(context)));
        let job_script = placeholder_script(&format!("{}-$SLURM_JOB_ID", context.batch_token), context.lease);
        let output = self.submit_host.run(context, sbatch_script, &job_script).await?;
        // `sbatch --parsable` prints `ID` or `ID;CLUSTER`.
        let mut ids_and_clusters =
            output.stdout.lines().map(|line| line.trim().split_once(';').unwrap_or((line.trim(), "")));
        let submitted_job =
            if output.is_success { ids_and_clusters.rfind(|(id, _)| parser::is_job_id(id)) } else { None };
        match submitted_job {
            Some((id, cluster)) => {
                let cluster = Some(cluster.to_owned()).filter(|cluster| !cluster.is_empty());
                Ok(SubmitOutcome::Accepted(
                    self.job_from_entry(&SqueueEntry { id: id.to_owned(), cluster, ..SqueueEntry::default() }, context),
                ))
            }
            None => {
                let limit_reason = parser::submit_limit_reason(&output.stderr);
                limit_reason.map(SubmitOutcome::Deferred).ok_or_else(|| parser::parse_error("sbatch", &output.stderr))
            }
        }
    }

    async fn list_jobs(&self, context: &LaunchContext) -> Result<Vec<SchedulerJob>, LaunchError> {
        Ok(self
            .list_host_squeue_entries(context)
            .await?
            .iter()
            .map(|entry| self.job_from_entry(entry, context))
            .collect())
    }
}
