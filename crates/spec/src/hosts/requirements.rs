//! Checks the resource requests of tasks against the hosts' configuration, before any host is contacted.

use titan_config::Diagnostic;
use titan_config::cluster::labels::labels;
use titan_config::cluster::slots::Slots;
use titan_config::cluster::{Cluster, ConnectionMethod, Host};
use titan_config::text::pluralize;
use titan_config::units::human_size;
use titan_manager::{ResourceRequest, WorkerCapacity};
use titan_proto::command::THOUSANDTHS_PER_GPU;

use crate::batch::{Batch, Job, JobValues};

/// The properties of a host that are known without contacting it. Unknown capacities are treated as unlimited.
#[derive(Debug, Clone)]
pub struct StaticHostInfo {
    pub(crate) capacity: WorkerCapacity,
    /// Whether this is the local machine, whose operating system and architecture are known.
    pub(crate) is_local: bool,
}

impl StaticHostInfo {
    /// Returns the properties of each host in `cluster`, in order.
    pub(crate) fn for_cluster(cluster: &Cluster) -> Vec<Self> {
        let local_host_memory_bytes = cluster.local_share_bytes();
        cluster.hosts.iter().map(|host| Self::new(host, local_host_memory_bytes)).collect()
    }

    /// `local_host_memory_bytes` is the share of the local machine's memory that each local host gets.
    fn new(host: &Host, local_host_memory_bytes: u64) -> Self {
        let is_local = host.reach == ConnectionMethod::Local;
        let cores = if is_local { titan_platform::machine::cores() } else { u32::MAX };
        let memory_bytes = host.memory.into_iter().chain(host.pod_memory_bytes()).min().unwrap_or(u64::MAX);
        let target_triple = if is_local { titan_platform::machine::target() } else { String::new() };
        let slots = match host.slots {
            Slots::Exactly(slots) => slots,
            // The slot count is not known yet. Tasks may request as many cores as the larger of the slot count and the
            // core count, so with 0 slots the core count alone sets that limit.
            _ => 0,
        };
        let capacity = WorkerCapacity {
            slots,
            cores,
            memory_bytes: if is_local { memory_bytes.min(local_host_memory_bytes) } else { memory_bytes },
            resources: host.resources.clone(),
            labels: labels(&host.name, &target_triple, &host.labels),
            gpus: host.allocated_gpus(),
            allocation: None,
        };
        Self { capacity, is_local }
    }

    /// Returns `false` if the host definitely cannot satisfy `request`. Unknown properties are assumed to be
    /// sufficient.
    pub(crate) fn may_satisfy(&self, request: &ResourceRequest) -> bool {
        let mut request = request.clone();
        if !self.is_local {
            request.constraints.retain(|constraint| !["os", "arch"].contains(&constraint.label.as_str()));
        }
        self.capacity.satisfies(&request)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RequirementError {
    #[error("no host meets the task's requirements")]
    NoHost,
    #[error("job '{0}' needs the local machine, but a detached batch runs without it")]
    NeedsLocalMachine(String),
    #[error("each task needs {}, but the Slurm options request fewer", pluralize((*gpus).into(), "GPU"))]
    SlurmGpus { gpus: u32 },
    #[error("each task needs {}, but the Kubernetes settings request fewer", pluralize((*gpus).into(), "GPU"))]
    PodGpus { gpus: u32 },
    #[error("each task needs {} of memory, but a pod has {}", human_size(*task_bytes), human_size(*pod_bytes))]
    PodMemory { task_bytes: u64, pod_bytes: u64 },
}

impl Diagnostic for RequirementError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoHost => None,
            Self::NeedsLocalMachine(_) => Some(
                "run it attached, or in the background on the local machine with --detach --managers local; or detach \
                 only the other jobs, with --until or --only"
                    .to_owned(),
            ),
            Self::SlurmGpus { gpus } => Some(format!("add --gres=gpu:{gpus} to the Slurm options")),
            Self::PodGpus { gpus } => Some(format!("add gpus={gpus} to the Kubernetes settings")),
            Self::PodMemory { .. } => Some("raise 'memory' in the Kubernetes settings, or request less".to_owned()),
        }
    }
}

impl Batch {
    /// Replaces the batch's jobs with one single-task copy of `job` for each host that may satisfy the job's request,
    /// and removes the other hosts.
    pub fn assign_job_to_each_host(&mut self, job: &Job) -> Result<(), RequirementError> {
        let host_infos = StaticHostInfo::for_cluster(&self.cluster);
        let hosts = std::mem::take(&mut self.cluster.hosts).into_iter().zip(host_infos);
        self.cluster.hosts =
            hosts.filter(|(_, info)| info.may_satisfy(&job.limits.request)).map(|(host, _)| host).collect();
        let job_for_host = |host: &Host| Job { values: JobValues::OnHost(host.name.clone()), ..job.clone() };
        self.jobs = self.cluster.hosts.iter().map(job_for_host).collect();
        if self.jobs.is_empty() { Err(RequirementError::NoHost) } else { Ok(()) }
    }

    /// Fails if one of `jobs` fits only hosts that a detached batch leaves out.
    pub fn check_detachable<'j>(
        &self,
        jobs: impl Iterator<Item = &'j Job>,
        can_run_detached: fn(&Host) -> bool,
    ) -> Result<(), RequirementError> {
        let hosts: Vec<(&Host, StaticHostInfo)> =
            self.cluster.hosts.iter().zip(StaticHostInfo::for_cluster(&self.cluster)).collect();
        for job in jobs {
            let mut suitable_hosts = hosts.iter().filter(|(_, info)| info.may_satisfy(&job.limits.request)).peekable();
            if suitable_hosts.peek().is_some() && !suitable_hosts.any(|(host, _)| can_run_detached(host)) {
                return Err(RequirementError::NeedsLocalMachine(job.name.clone()));
            }
        }
        Ok(())
    }

    /// Rejects a request that the hosts' Slurm or Kubernetes allocations cannot satisfy: if every host would be
    /// allocated too few GPUs, or if every host is a pod with too little memory.
    pub fn check_allocations(&self, request: &ResourceRequest) -> Result<(), RequirementError> {
        let hosts = &self.cluster.hosts;
        let required_gpus = request.gpu_thousandths.div_ceil(THOUSANDTHS_PER_GPU);
        let Some(first_host) = hosts.first() else { return Ok(()) };
        if hosts.iter().all(|host| host.allocated_gpus().is_some_and(|allocated_gpus| allocated_gpus < required_gpus)) {
            return Err(match first_host.pod() {
                Some(_) => RequirementError::PodGpus { gpus: required_gpus },
                None => RequirementError::SlurmGpus { gpus: required_gpus },
            });
        }
        let max_pod_bytes = hosts.iter().map(|host| host.pod_memory_bytes().unwrap_or(u64::MAX)).fold(0, u64::max);
        if max_pod_bytes < request.memory_bytes {
            return Err(RequirementError::PodMemory { task_bytes: request.memory_bytes, pod_bytes: max_pod_bytes });
        }
        Ok(())
    }
}
