//! Kubernetes pools: the value of `--kubernetes`, and the host key `kubernetes`. Each host of a pool is one pod.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::command::GPU_RESOURCE;

use super::Host;
use super::slurm::{IDLE, MOST_NODES};
use crate::as_text;
use crate::suggest::nearest;
use crate::text::shorten;
use crate::toml_file::{Rules, Section, written};
use crate::units::parse_memory;

/// Default pool name.
pub const NAME: &str = "kubernetes";
const MAX_CPUS: f64 = 10_000.0;
const MAX_GPUS: u32 = 1_000;

pub(super) const RULES: Rules = Rules {
    name: "'kubernetes'",
    keys: &["image", "namespace", "context", "cpus", "memory", "gpus", "pods", "template"],
    aliases: &[],
    instead_of: &[
        ("cpu", "cpus"),
        ("cores", "cpus"),
        ("gpu", "gpus"),
        ("mem", "memory"),
        ("nodes", "pods"),
        ("replicas", "pods"),
    ],
};

/// The settings of a pool's pods. What is unset comes from the template or from the user's kubeconfig.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pod {
    pub pool: String,
    pub image: Option<String>,
    pub namespace: Option<String>,
    pub context: Option<String>,
    pub millicpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub gpus: Option<u32>,
    /// Maximum number of pods.
    pub pods: u32,
    /// Local path of a pod manifest. Its first container runs the tasks.
    #[serde(with = "as_text")]
    pub template: Option<PathBuf>,
    /// Idle time after which a pod is deleted.
    pub idle: Duration,
}

impl Pod {
    fn new() -> Self {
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
            idle: IDLE,
        }
    }

    /// Parses `[IMAGE,]KEY=VALUE,…`. The error describes the problem and how to fix it.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_partial(text)?.checked()
    }

    /// Like [`Pod::parse`], but accepts settings that are enough to find pods and not to create one.
    pub fn parse_partial(text: &str) -> Result<Self, String> {
        let mut pod = Self::new();
        for (index, item) in text.split(',').map(str::trim).enumerate() {
            let (key, value) = match item.split_once('=') {
                Some(pair) => pair,
                None if index == 0 => ("image", item),
                None => return Err(format!("'{}' is not a setting: expected KEY=VALUE", shorten(item))),
            };
            pod.set(key, value).map_err(|problem| format!("{}={}: {problem}", shorten(key), shorten(value)))?;
        }
        Ok(pod)
    }

    /// Reads the host key `kubernetes`: a table, or a string as for [`Pod::parse`].
    pub(super) fn read(host: &mut Section<'_, '_>) -> Option<Self> {
        let value = host.value("kubernetes")?;
        if value.get_ref().is_str() {
            return host.parsed("kubernetes", Self::parse);
        }
        let mut section = Section::open_value(&RULES, value, host.problems())?;
        let (mut pod, mut is_valid) = (Self::new(), true);
        for key in RULES.keys {
            let Some(value) = section.value(key) else { continue };
            let text = written(value.get_ref()).ok_or_else(|| "expected a string or a number".to_owned());
            if let Err(problem) = text.and_then(|text| pod.set(key, &text)) {
                section.refuse(key, format!("invalid value for {key}"), problem);
                is_valid = false;
            }
        }
        is_valid.then_some(pod)?.checked().map_err(|problem| host.refuse("kubernetes", problem, "")).ok()
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        let count = |min: u32, max: u32| {
            let count = value.parse().ok().filter(|count| (min..=max).contains(count));
            count.ok_or_else(|| format!("expected an integer from {min} to {max}"))
        };
        let name = || match value.is_empty() || value.starts_with('-') || value.contains(char::is_control) {
            true => Err("expected a name".to_owned()),
            false => Ok(Some(value.to_owned())),
        };
        match key {
            "image" if value.contains(char::is_whitespace) => {
                return Err("an image name has no spaces; separate the settings with commas".to_owned());
            }
            "image" => self.image = name()?,
            "namespace" => self.namespace = name()?,
            "context" => self.context = name()?,
            "template" => self.template = name()?.map(PathBuf::from),
            "cpus" => self.millicpus = Some(millicpus(value).ok_or("expected a number of CPUs, such as 4 or 500m")?),
            // `4Gi` is how Kubernetes writes `4GiB`.
            "memory" if value.ends_with('i') => self.memory_bytes = Some(parse_memory(&format!("{value}B"))?),
            "memory" => self.memory_bytes = Some(parse_memory(value)?),
            "gpus" => self.gpus = Some(count(0, MAX_GPUS)?),
            "pods" => self.pods = count(1, MOST_NODES)?,
            _ => {
                let meant = RULES.instead_of.iter().find(|(other, _)| *other == key).map(|(_, meant)| *meant);
                return Err(match meant.or_else(|| nearest(key, RULES.keys.iter().copied())) {
                    Some(meant) => format!("unknown setting; did you mean '{meant}'?"),
                    None => format!("unknown setting; the settings are {}", RULES.keys.join(", ")),
                });
            }
        }
        Ok(())
    }

    fn checked(self) -> Result<Self, String> {
        match self.image.is_some() || self.template.is_some() {
            true => Ok(self),
            false => Err("Kubernetes pods need an 'image' or a 'template'".to_owned()),
        }
    }

    /// Returns the hosts of the pool, with `like` as the template.
    pub fn hosts(&self, like: &Host) -> Vec<Host> {
        let mut host = like.clone();
        host.set_pod(&Self { pool: like.name.clone(), ..self.clone() });
        if let Some(gpus) = self.gpus.filter(|gpus| *gpus > 0) {
            host.resources.entry(GPU_RESOURCE.to_owned()).or_insert(gpus);
        }
        host.numbered(self.pods)
    }
}

/// Parses a number of CPUs as Kubernetes writes it: `4`, `0.5` or `500m`.
pub fn millicpus(text: &str) -> Option<u32> {
    let (number, unit) = text.strip_suffix('m').map_or((text, 1.0), |number| (number, 0.001));
    let cpus = number.parse::<f64>().ok()? * unit;
    (0.001..=MAX_CPUS).contains(&cpus).then(|| (cpus * 1_000.0).round() as u32)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{Cluster, Trust};

    fn cluster(text: &str, trust: Trust) -> Result<Cluster, String> {
        Cluster::parse(text, Path::new("c.toml"), trust).map_err(|error| error.to_string())
    }

    #[test]
    fn the_option_and_the_table_give_the_same_pods() {
        let pod = Pod::parse("lab/tools:1.2, namespace=ml,cpus=1500m,memory=4Gi,gpus=1,pods=2").unwrap();
        assert_eq!((pod.millicpus, pod.memory_bytes), (Some(1_500), Some(4 << 30)));
        let table = "{ image = 'lab/tools:1.2', namespace = 'ml', cpus = 1.5, memory = '4GiB', gpus = 1, pods = 2 }";
        let hosts = cluster(&format!("[[host]]\nkubernetes = {table}"), Trust::Named).unwrap().hosts;
        assert_eq!(hosts.iter().map(|host| &host.name).collect::<Vec<_>>(), ["kubernetes-1", "kubernetes-2"]);
        assert_eq!((hosts[1].pod(), hosts[1].allocated_gpus()), (Some(pod), Some(1)));
        assert!(hosts[0].task_env().is_empty());
    }

    #[test]
    fn a_mistake_is_refused_with_its_remedy() {
        for (text, problem) in [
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
            assert!(error.contains(problem), "{text}: {error}");
        }
        assert!(cluster("[[host]]\nkubernetes = { imag = 'a' }", Trust::Named).unwrap_err().contains("'image'"));
        assert!(cluster("[[host]]\nkubernetes = 'a'", Trust::Found).unwrap_err().contains("auto-discovered"));
    }

    proptest! {
        #[test]
        fn any_text_gets_an_answer(text in "((cpus|memory|pods|image)?=?[0-9.a-zGM-]{0,9},?){0,4}|.*") {
            let _ = Pod::parse(&text);
        }
    }
}
