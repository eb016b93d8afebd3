//! Compares what tasks request with what is known of hosts before they are contacted.

use titan_config::Diagnostic;
use titan_config::cluster::labels::labels;
use titan_config::cluster::slots::Slots;
use titan_config::cluster::{Cluster, Host, Reach};
use titan_config::text::counted;
use titan_config::units::human_size;
use titan_manager::{Capacity, Request};
use titan_proto::command::WHOLE_GPU;

use crate::batch::{Batch, Job, Values};

/// Known properties of a host. Unknown ones have no bound.
#[derive(Debug, Clone)]
pub struct KnownHost {
    pub(crate) capacity: Capacity,
    /// True for this machine, whose operating system is known.
    pub(crate) is_here: bool,
}

impl KnownHost {
    /// Returns the hosts of a cluster.
    pub(crate) fn all(cluster: &Cluster) -> Vec<Self> {
        let share = cluster.local_share_bytes();
        cluster.hosts.iter().map(|host| Self::of(host, share)).collect()
    }

    fn of(host: &Host, share: u64) -> Self {
        let is_here = host.reach == Reach::Local;
        let cores = if is_here { titan_platform::machine::cores() } else { u32::MAX };
        let memory_bytes = host.memory.into_iter().chain(host.pod_memory_bytes()).min().unwrap_or(u64::MAX);
        let target = if is_here { titan_platform::machine::target() } else { String::new() };
        let slots = match host.slots {
            Slots::Exactly(slots) => slots,
            Slots::Cores | Slots::Jobs(_) => 0,
        };
        let capacity = Capacity {
            slots,
            cores,
            memory_bytes: if is_here { memory_bytes.min(share) } else { memory_bytes },
            resources: host.resources.clone(),
            labels: labels(&host.name, &target, &host.labels),
            gpus: host.allocated_gpus(),
            loan: None,
        };
        Self { capacity, is_here }
    }

    /// Checks whether the host may have what a task requests. It may have what isn't known.
    pub(crate) fn may_meet(&self, request: &Request) -> bool {
        let mut request = request.clone();
        if !self.is_here {
            request.wanted.retain(|condition| !["os", "arch"].contains(&condition.label.as_str()));
        }
        self.capacity.meets(&request)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RequirementError {
    #[error("no host meets the task's requirements")]
    NoHost,
    #[error("each task needs {}, but the Slurm options request fewer", counted((*gpus).into(), "GPU"))]
    SlurmGpus { gpus: u32 },
    #[error("each task needs {}, but the Kubernetes settings request fewer", counted((*gpus).into(), "GPU"))]
    PodGpus { gpus: u32 },
    #[error("each task needs {} of memory, but a pod has {}", human_size(*task_bytes), human_size(*pod_bytes))]
    PodMemory { task_bytes: u64, pod_bytes: u64 },
}

impl Diagnostic for RequirementError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoHost => None,
            Self::SlurmGpus { gpus } => Some(format!("add --gres=gpu:{gpus} to the Slurm options")),
            Self::PodGpus { gpus } => Some(format!("add gpus={gpus} to the Kubernetes settings")),
            Self::PodMemory { .. } => Some("raise 'memory' in the Kubernetes settings, or lower --memory".to_owned()),
        }
    }
}

impl Batch {
    /// Gives each host that may meet the request of `job` a copy of it with one task, and removes the other hosts.
    pub fn run_on_each_host(&mut self, job: &Job) -> Result<(), RequirementError> {
        let mut known = KnownHost::all(&self.cluster).into_iter();
        self.cluster.hosts.retain(|_| known.next().is_some_and(|host| host.may_meet(&job.request)));
        let on_host = |host: &Host| Job { values: Values::OnHost(host.name.clone()), ..job.clone() };
        self.jobs = self.cluster.hosts.iter().map(on_host).collect();
        if self.jobs.is_empty() { Err(RequirementError::NoHost) } else { Ok(()) }
    }

    /// Rejects a request if all hosts are Slurm nodes or pods that would be allocated with too few GPUs or too little memory.
    pub fn check_allocations(&self, request: &Request) -> Result<(), RequirementError> {
        let hosts = &self.cluster.hosts;
        let gpus = request.gpu_thousandths.div_ceil(WHOLE_GPU);
        let Some(first) = hosts.first() else { return Ok(()) };
        if hosts.iter().all(|host| host.allocated_gpus().is_some_and(|allocated| allocated < gpus)) {
            return Err(match first.pod() {
                Some(_) => RequirementError::PodGpus { gpus },
                None => RequirementError::SlurmGpus { gpus },
            });
        }
        let pod_bytes = hosts.iter().map(|host| host.pod_memory_bytes().unwrap_or(u64::MAX)).fold(0, u64::max);
        if pod_bytes < request.memory_bytes {
            return Err(RequirementError::PodMemory { task_bytes: request.memory_bytes, pod_bytes });
        }
        Ok(())
    }
}
