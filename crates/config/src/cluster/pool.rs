//! Pools: groups of hosts that Slurm or Kubernetes allocates on demand.
//!
//! A Slurm pool's login node and a Kubernetes pool's pod settings are stored in [`Host::env`] for backward
//! compatibility. A new field in `Host`, or a new variant of [`ConnectionMethod`], would break programs that
//! construct or match these types.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_proto::command::EPHEMERAL_HOST_ENV;

use super::destination::Destination;
use super::kubernetes::Pod;
use super::{ConnectionMethod, Host};

const LOGIN_NODE_ENV_KEY: &str = "TITAN_POOL_LOGIN_NODE";
const POD_ENV_KEY: &str = "TITAN_POOL_POD";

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
            _ => self.pod().map(|pod| Pool { name: pod.pool, idle: Some(pod.idle) }),
        }
    }

    /// Returns the ssh login node from which this Slurm node is allocated, if any. The login node is named after the
    /// pool.
    pub fn login_node(&self) -> Option<Self> {
        let ConnectionMethod::Slurm(request) = &self.reach else { return None };
        let connection_method = Destination::parse(self.env.get(LOGIN_NODE_ENV_KEY)?).ok()?.into();
        Some(Self {
            name: request.pool.clone(),
            reach: connection_method,
            env: self.task_env(),
            workdir: None,
            ..self.clone()
        })
    }

    /// Returns the settings of this host's Kubernetes pod, or `None` if the host is not part of a Kubernetes pool.
    pub fn pod(&self) -> Option<Pod> {
        let ConnectionMethod::Command(_) = &self.reach else { return None };
        serde_json::from_str(self.env.get(POD_ENV_KEY)?).ok()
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

    /// Returns the environment variables for tasks, which exclude the entries that store pool settings.
    pub fn task_env(&self) -> BTreeMap<String, String> {
        let mut env = self.env.clone();
        env.retain(|name, _| name != LOGIN_NODE_ENV_KEY && name != POD_ENV_KEY);
        if self.env.contains_key(POD_ENV_KEY) {
            env.insert(EPHEMERAL_HOST_ENV.to_owned(), "1".to_owned());
        }
        env
    }

    pub(super) fn set_login_node(&mut self, destination: &Destination) {
        self.env.insert(LOGIN_NODE_ENV_KEY.to_owned(), destination.to_string());
    }

    /// Turns this host into a Kubernetes pod with the given settings.
    pub(super) fn set_pod(&mut self, pod: &Pod) {
        self.reach = ConnectionMethod::Command(vec!["kubectl".to_owned()]);
        self.env
            .insert(POD_ENV_KEY.to_owned(), serde_json::to_string(pod).expect("pod settings are always serializable"));
    }

    /// Returns `count` copies of this host. If there are several, they are named `NAME-1`, `NAME-2` and so on.
    pub(super) fn numbered_copies(&self, count: u32) -> Vec<Self> {
        match count {
            1 => vec![self.clone()],
            _ => (1..=count).map(|number| Self { name: format!("{}-{number}", self.name), ..self.clone() }).collect(),
        }
    }
}
