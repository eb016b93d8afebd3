//! Pools: groups of hosts that Slurm or Kubernetes allocates on demand.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_proto::command::EPHEMERAL_HOST_ENV;

use super::kubernetes::Pod;
use super::{ConnectionMethod, Host};

/// The pool that a host belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    pub name: String,
    /// Idle time after which a host is released. `None` if Titan itself runs inside a Slurm job and the pool consists
    /// of that job's nodes.
    pub idle: Option<Duration>,
}

#[doc(hidden)]
impl Host {
    /// Returns the pool that this host belongs to, or `None` if it is not a Slurm node or a Kubernetes pod.
    pub fn pool(&self) -> Option<Pool> {
        match &self.reach {
            ConnectionMethod::Slurm(request) => {
                // A request that names a node refers to an existing allocation, which Titan does not release.
                Some(Pool { name: request.pool.clone(), idle: request.node.is_none().then_some(request.idle) })
            }
            _ => self.pod().map(|pod| Pool { name: pod.pool.clone(), idle: Some(pod.idle) }),
        }
    }

    /// Returns the ssh login node from which this Slurm node is allocated, if any. The login node is named after the
    /// pool.
    pub fn login_node(&self) -> Option<Self> {
        let ConnectionMethod::Slurm(request) = &self.reach else { return None };
        let reach = request.login_node.clone()?.into();
        Some(Self { name: request.pool.clone(), reach, ..self.without_workdir() })
    }

    /// Returns the settings of this host's Kubernetes pod, or `None` if the host is not part of a Kubernetes pool.
    pub fn pod(&self) -> Option<&Pod> {
        if let ConnectionMethod::Kubernetes(pod) = &self.reach { Some(pod) } else { None }
    }

    /// Returns the number of cores that Titan requests from Slurm or Kubernetes, or `None` if the number is unknown.
    pub fn allocated_cores(&self) -> Option<u32> {
        if let ConnectionMethod::Slurm(request) = &self.reach {
            return request.cores;
        }
        // A pod template may request CPUs itself, so with a template their number is known only if it is specified.
        let pod = self.pod().filter(|pod| pod.template.is_none() || pod.millicpus.is_some())?;
        Some((pod.millicpus.unwrap_or(0) / 1_000).max(1))
    }

    /// Returns the memory that Titan requests for this host's pod, if it requests any.
    pub fn pod_memory_bytes(&self) -> Option<u64> {
        self.pod()?.memory_bytes.filter(|bytes| *bytes > 0)
    }

    /// Returns the environment variables of the host's agent and tasks.
    pub fn task_env(&self) -> BTreeMap<String, String> {
        let mut env = self.env.clone();
        if self.pod().is_some() {
            env.insert(EPHEMERAL_HOST_ENV.to_owned(), "1".to_owned());
        }
        env
    }

    /// Returns `count` copies of this host. If there are several, they are named `NAME-1`, `NAME-2` and so on.
    pub(super) fn numbered_copies(&self, count: u32) -> Vec<Self> {
        match count {
            1 => vec![self.clone()],
            _ => (1..=count).map(|number| Self { name: format!("{}-{number}", self.name), ..self.clone() }).collect(),
        }
    }
}
