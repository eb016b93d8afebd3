//! Kubernetes pools, as configured by `--kubernetes` or by the `kubernetes` key of a host.
//!
//! A pool is a group of hosts that are created on demand. Each host is one pod.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::command::GPU_RESOURCE;

use super::pod_settings::parse_pod;
use super::slurm::DEFAULT_IDLE_TIMEOUT;
use super::{ConnectionMethod, Host};
use crate::as_text;

/// Default pool name.
pub const NAME: &str = "kubernetes";
/// Maximum number of CPUs that one pod can request.
const MAX_CPUS: f64 = 10_000.0;

/// The settings of a pool's pods. Unset fields fall back to the `template` manifest or to the user's kubeconfig.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pod {
    /// Name of the pool.
    pub pool: String,
    /// The container image.
    pub image: Option<String>,
    /// The namespace in which the pods are created.
    pub namespace: Option<String>,
    /// Name of the kubeconfig context.
    pub context: Option<String>,
    /// CPU request per pod, in thousandths of a CPU.
    pub millicpus: Option<u32>,
    /// Memory request per pod.
    pub memory_bytes: Option<u64>,
    /// Number of GPUs per pod.
    pub gpus: Option<u32>,
    /// Maximum number of pods in the pool.
    pub pods: u32,
    /// Local path of a pod manifest. Its first container runs the tasks.
    #[serde(with = "as_text")]
    pub template: Option<PathBuf>,
    /// Idle time after which a pod is deleted.
    pub idle: Duration,
}

impl Pod {
    pub(super) fn new() -> Self {
        Self {
            pool: NAME.to_owned(),
            image: None,
            namespace: None,
            context: None,
            millicpus: None,
            memory_bytes: None,
            gpus: None,
            pods: 1,
            template: None,
            idle: DEFAULT_IDLE_TIMEOUT,
        }
    }

    /// Parses `[IMAGE,]KEY=VALUE,…`. The error describes the problem and how to fix it.
    pub fn parse(text: &str) -> Result<Self, String> {
        parse_pod(text).map_err(|error| error.to_string())
    }

    /// Returns one host per pod, each with the settings of `base_host`. The pool is named after `base_host`.
    pub fn hosts(&self, base_host: &Host) -> Vec<Host> {
        let mut host = base_host.clone();
        host.reach = ConnectionMethod::Kubernetes(Self { pool: base_host.name.clone(), ..self.clone() });
        if let Some(gpus) = self.gpus.filter(|gpus| *gpus > 0) {
            host.resources.entry(GPU_RESOURCE.to_owned()).or_insert(gpus);
        }
        host.numbered_copies(self.pods)
    }
}

/// Parses a Kubernetes CPU quantity, such as `4`, `0.5` or `500m`, into thousandths of a CPU.
#[doc(hidden)]
pub fn millicpus(text: &str) -> Option<u32> {
    let (number, cpus_per_unit) = text.strip_suffix('m').map_or((text, 1.0), |number| (number, 0.001));
    let cpus = number.parse::<f64>().ok()? * cpus_per_unit;
    (0.001..=MAX_CPUS).contains(&cpus).then(|| (cpus * 1_000.0).round() as u32)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{Cluster, Trust};

    fn parse_cluster(text: &str, trust: Trust) -> Result<Cluster, String> {
        Cluster::parse(text, Path::new("c.toml"), trust).map_err(|error| error.to_string())
    }

    #[test]
    fn string_and_table_forms_are_equivalent() {
        let pod = Pod::parse("lab/tools:1.2, namespace=ml,cpus=1500m,memory=4Gi,gpus=1,pods=2").unwrap();
        assert_eq!((pod.millicpus, pod.memory_bytes), (Some(1_500), Some(4 << 30)));
        let table = "{ image = 'lab/tools:1.2', namespace = 'ml', cpus = 1.5, memory = '4GiB', gpus = 1, pods = 2 }";
        let hosts = parse_cluster(&format!("[[host]]\nkubernetes = {table}"), Trust::Named).unwrap().hosts;
        assert_eq!(hosts.iter().map(|host| &host.name).collect::<Vec<_>>(), ["kubernetes-1", "kubernetes-2"]);
        assert_eq!((hosts[1].pod(), hosts[1].allocated_gpus()), (Some(&pod), Some(1)));
        assert!(hosts[0].task_env().keys().eq([titan_proto::command::EPHEMERAL_HOST_ENV]));
    }

    #[test]
    fn invalid_settings_are_rejected_with_hints() {
        for (text, expected) in [
            ("", "expected a name"),
            ("pods=2", "need an 'image' or a 'template'"),
            ("box pods=2", "unknown setting"),
            ("image=box pods=2", "separate the settings with commas"),
            ("box,4", "expected KEY=VALUE"),
            ("box,cpu=1", "did you mean 'cpus'?"),
            ("box,cpus=0", "such as 4 or 500m"),
            ("box,pods=0", "from 1 to 1000"),
            ("box,namespace=--all", "expected a name"),
        ] {
            let error = Pod::parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
        assert!(parse_cluster("[[host]]\nkubernetes = { imag = 'a' }", Trust::Named).unwrap_err().contains("'image'"));
        assert!(parse_cluster("[[host]]\nkubernetes = 'a'", Trust::Found).unwrap_err().contains("auto-discovered"));
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text in "((cpus|memory|pods|image)?=?[0-9.a-zGM-]{0,9},?){0,4}|.*") {
            let _ = Pod::parse(&text);
        }
    }
}
