//! Slurm pools: groups of hosts configured with `srun` options. Each node is allocated as a separate Slurm job.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::command::GPU_RESOURCE;

use super::destination::Destination;
use super::srun_options::{listed_nodes, parse_gpu_request, parse_srun_options};
use super::{ConnectionMethod, Host};
use crate::units::parse_duration;

/// Default pool name.
pub const NAME: &str = "slurm";
/// Maximum number of nodes in a pool.
pub const MAX_NODES: u32 = 1_000;
/// Default idle timeout after which a node is released.
pub const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The Slurm allocation request for one node of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlurmNode {
    /// Name of the pool.
    pub pool: String,
    /// Command-line arguments for `srun`, one shell word each, excluding those that Titan adds.
    pub words: Vec<String>,
    /// Time limit of the Slurm job, and the option that set it, such as `-t 1h`, for use in messages.
    pub time: Option<(Duration, String)>,
    /// Idle timeout after which the node is released.
    pub idle: Duration,
    /// Number of cores, if known before the node is allocated.
    pub cores: Option<u32>,
    /// Name of the node to use, if Titan itself runs inside a Slurm allocation that contains this node. If set, no new
    /// allocation is requested.
    pub node: Option<String>,
    /// The ssh login node from which the node is allocated, or `None` to allocate it from the local machine.
    pub login_node: Option<Destination>,
}

/// The resources to request from Slurm: the parsed `srun` options of a pool.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AllocationRequest {
    /// The allocation request for each node.
    pub node: SlurmNode,
    /// Number of nodes requested with `-N`.
    pub nodes: Option<u32>,
    /// Countable resources per node, such as GPUs.
    pub resources: BTreeMap<String, u32>,
}

/// The script that `srun` runs on the node. Its first line of output signals that the node has been allocated.
const SHELL_SCRIPT: &str = "echo titan-allocated $SLURM_JOB_ID $SLURM_CPUS_ON_NODE $SLURM_GPUS_ON_NODE; /bin/sh";
/// Ends the Slurm job after the shell exits. If `srun` was killed, the node would otherwise stay allocated but idle.
///
/// This script lowers the time limit instead of calling `scancel`, which would make a still-running `srun` print an
/// error.
const END_JOB_SCRIPT: &str = "scontrol update JobId=$SLURM_JOB_ID TimeLimit=1 >/dev/null 2>&1";

impl SlurmNode {
    /// Returns the `srun` command that starts a shell on the node.
    pub fn command(&self, job_name: &str) -> Vec<String> {
        // `-u` disables line buffering, so `srun` forwards output immediately.
        let mut args = ["srun", "-u", "-N1", "-n1"].map(str::to_owned).to_vec();
        args.push(format!("--job-name={job_name}"));
        // Without these options, the shell's job step would get only the CPUs of one Slurm task.
        let all_cpus_args = ["--whole", "--cpu-bind=none"].map(str::to_owned);
        let script = match &self.node {
            Some(node_name) => {
                // Share the job's resources, because other steps may already have reserved all of its memory.
                args.extend(
                    all_cpus_args.into_iter().chain(["--overlap", "--mem=0", "-w", node_name].map(str::to_owned)),
                );
                SHELL_SCRIPT.to_owned()
            }
            None => {
                if self.is_exclusive() && self.cores.is_none() {
                    args.extend(all_cpus_args);
                }
                args.extend(self.words.clone());
                format!("{SHELL_SCRIPT}; {END_JOB_SCRIPT}")
            }
        };
        // Use an absolute path, because `PATH` may be unset, for example with `--export=NONE`.
        args.extend(["/bin/sh".to_owned(), "-c".to_owned(), script]);
        args
    }

    /// Returns the `sbatch` command that requests this node as a Slurm batch job. The command reads the job script from
    /// stdin.
    #[doc(hidden)]
    pub fn batch_command(&self, job_name: &str) -> Vec<String> {
        let base_args = ["sbatch", "--parsable", "-N1", "-n1", "--no-requeue", "--output=/dev/null"].map(str::to_owned);
        base_args.into_iter().chain([format!("--job-name={job_name}")]).chain(self.words.clone()).collect()
    }

    /// Returns the value of `--clusters`.
    #[doc(hidden)]
    pub fn clusters(&self) -> Option<&str> {
        self.option_value("--clusters=")
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.words.iter().any(|arg| arg == "--exclusive")
    }

    /// Returns the value of the last argument that starts with `prefix`, such as `--gpus=`.
    pub(super) fn option_value(&self, prefix: &str) -> Option<&str> {
        self.words.iter().rev().find_map(|arg| arg.strip_prefix(prefix))
    }
}

impl AllocationRequest {
    /// Parses `srun` options. The error describes the problem and how to fix it.
    pub fn parse(text: &str) -> Result<Self, String> {
        parse_srun_options(text).map_err(|error| error.to_string())
    }

    /// Returns the number of nodes requested with `-N`, or else the number of nodes in `--nodelist`. Defaults to 1.
    #[doc(hidden)]
    pub fn max_nodes(&self) -> u32 {
        self.nodes.unwrap_or_else(|| listed_nodes(&self.node).map_or(1, |nodes| nodes.len().max(1) as u32))
    }

    /// Returns the `node_count` hosts of a pool, each with the settings of `base_host`. If there are several, their
    /// names get a numeric suffix.
    pub fn hosts(&self, base_host: &Host, node_count: u32) -> Vec<Host> {
        let node_names = listed_nodes(&self.node).unwrap_or_default();
        let mut hosts = base_host.numbered_copies(node_count);
        for (index, host) in hosts.iter_mut().enumerate() {
            let mut node = SlurmNode { pool: base_host.name.clone(), ..self.node.clone() };
            let mut resources = self.resources.clone();
            if !node_names.is_empty() {
                node.words.retain(|arg| !arg.starts_with("--nodelist="));
                // Give each job one node from the list. As in Slurm, if `-N` exceeds the length of the list, the extra
                // jobs may run on any node. Without `-N`, cycle through the list.
                let node_name =
                    if self.nodes.is_some() { node_names.get(index) } else { node_names.get(index % node_names.len()) };
                node.words.extend(node_name.map(|node_name| format!("--nodelist={node_name}")));
            }
            // `--gpus` is a total for all nodes. Divide it evenly, but give each node at least one GPU unless the total
            // is zero.
            if let Some((type_prefix, total_gpus)) = self.node.option_value("--gpus=").map(parse_gpu_request) {
                let index = index as u32;
                let requested_node_count = self.max_nodes();
                let node_gpus = (total_gpus / requested_node_count
                    + u32::from(index % requested_node_count < total_gpus % requested_node_count))
                .max(total_gpus.min(1));
                node.words.retain(|arg| !arg.starts_with("--gpus="));
                node.words.push(format!("--gpus-per-node={type_prefix}{node_gpus}"));
                resources.insert(GPU_RESOURCE.to_owned(), node_gpus);
            }
            resources.extend(base_host.resources.clone());
            host.reach = ConnectionMethod::Slurm(node);
            host.resources = resources;
        }
        hosts
    }
}

/// Parses a time limit, either in Slurm's format or with units (`1h30m`). Examples of Slurm's format are `90`
/// (minutes), `1:30:00` (hours, minutes and seconds) and `2-12` (days and hours).
///
/// Returns `None` if the text is invalid or the time is zero.
#[doc(hidden)]
pub fn time(text: &str) -> Option<Duration> {
    if text.contains(|c: char| c.is_ascii_alphabetic()) {
        return parse_duration(text).ok().filter(|time| !time.is_zero());
    }
    let (days, rest) = text.split_once('-').map_or((None, text), |(days, rest)| (Some(days), rest));
    let parts: Vec<u64> = rest.split(':').map(str::parse).collect::<Result<_, _>>().ok()?;
    let seconds_excluding_days = match (days, &parts[..]) {
        (None, [minutes]) => minutes.checked_mul(60)?,
        (None, [minutes, seconds]) => minutes.checked_mul(60)?.checked_add(*seconds)?,
        (_, [hours]) => hours.checked_mul(3_600)?,
        (Some(_), [hours, minutes]) => hours.checked_mul(3_600)?.checked_add(minutes.checked_mul(60)?)?,
        (_, [hours, minutes, seconds]) => {
            hours.checked_mul(3_600)?.checked_add(minutes.checked_mul(60)?)?.checked_add(*seconds)?
        }
        _ => return None,
    };
    let days: u64 = days.map_or(Some(0), |days| days.parse().ok())?;
    let time = Duration::from_secs(days.checked_mul(86_400)?.checked_add(seconds_excluding_days)?);
    (!time.is_zero()).then_some(time)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn srun_options_expand_to_one_host_per_node() {
        let options = AllocationRequest::parse("-p batch -N 4 -c8 -t 1h --gres=gpu:a100:2 --constraint 'a b'").unwrap();
        let expected_args =
            ["-p", "batch", "--cpus-per-task=8", "--time=60", "--gres=gpu:a100:2", "--constraint", "a b"];
        assert_eq!(options.node.words, expected_args);
        assert_eq!((options.nodes, options.node.cores, options.resources["gpu"]), (Some(4), Some(8), 2));
        assert_eq!(options.node.time, Some((Duration::from_secs(3_600), "-t 1h".to_owned())));
        let base_host = Host { labels: vec!["big".to_owned()], ..Host::new("night", ConnectionMethod::Local) };
        let hosts = options.hosts(&base_host, 2);
        assert_eq!(hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>(), ["night-1", "night-2"]);
        assert!(hosts.iter().all(|host| host.labels == base_host.labels && host.resources["gpu"] == 2));
    }

    /// Parses `srun` options, and returns the space-separated arguments of each resulting Slurm job.
    fn args_per_job(text: &str) -> Vec<String> {
        let options = AllocationRequest::parse(text).unwrap();
        let joined_args = |host: Host| match host.reach {
            ConnectionMethod::Slurm(node) => node.words.join(" "),
            other => panic!("{other:?}"),
        };
        options
            .hosts(&Host::new("a", ConnectionMethod::Local), options.max_nodes())
            .into_iter()
            .map(joined_args)
            .collect()
    }

    #[test]
    fn multi_node_request_is_split_across_jobs() {
        assert_eq!(args_per_job("-N 2 --gpus=4"), ["--gpus-per-node=2"; 2]);
        assert_eq!(args_per_job("-N 2 -G a100:3"), ["--gpus-per-node=a100:2", "--gpus-per-node=a100:1"]);
        assert_eq!(args_per_job("-N 2 --gpus=1"), ["--gpus-per-node=1"; 2]);
        assert_eq!(args_per_job("-N 2 --gpus-per-node=4"), ["--gpus-per-node=4"; 2]);
        assert_eq!(args_per_job("-w n[1-2] -N 2"), ["--nodelist=n1", "--nodelist=n2"]);
        assert_eq!(args_per_job("--nodelist n[08-09],b"), ["--nodelist=n08", "--nodelist=n09", "--nodelist=b"]);
        assert_eq!(args_per_job("-wn1 -N2"), ["--nodelist=n1", ""]);
        assert_eq!(args_per_job("-w ./nodes"), ["--nodelist=./nodes"]);
        assert_eq!(args_per_job("-N 1-2").len(), 2);
    }

    #[test]
    fn every_spelling_of_no_time_limit_is_accepted() {
        for text in ["-t 0", "-t 0:00:00", "-t UNLIMITED", "--time=infinite", "--time=-1"] {
            assert_eq!(
                (args_per_job(text), AllocationRequest::parse(text).unwrap().node.time),
                (vec!["--time=0".to_owned()], None)
            );
        }
    }

    #[test]
    fn ssh_with_slurm_defines_pool_behind_login_node() {
        let text = "[[host]]\nssh = 'ann@hpc:2222'\nslurm = '-c 2'\nnodes = 2";
        let cluster = crate::cluster::Cluster::parse(text, "c.toml".as_ref(), crate::cluster::Trust::Found).unwrap();
        assert_eq!(cluster.names().collect::<Vec<_>>(), ["hpc-1", "hpc-2"]);
        let connection_method =
            ConnectionMethod::Ssh { destination: "hpc".to_owned(), user: Some("ann".to_owned()), port: Some(2222) };
        assert_eq!(cluster.hosts[1].login_node(), Some(Host::new("hpc", connection_method)));
    }

    #[test]
    fn reserved_and_invalid_options_are_rejected() {
        for (text, expected) in [
            ("-n 4", "-n is not allowed: Titan starts one agent per node"),
            ("--ntasks=4", "--ntasks is not allowed"),
            ("batch", "'batch' is not an option"),
            ("-N", "-N requires a value"),
            ("-N many", "expected a number from 1 to 1000"),
            ("-w n[2-1]", "has a descending range"),
            ("-t soon", "expected a time such as 1h"),
            ("-p 'a", "unclosed quote"),
        ] {
            let error = AllocationRequest::parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn node_list_error_includes_complete_hint() {
        let error = crate::cluster::tests::parse_error("[[host]]\nslurm = '-w n[2-1]'");
        assert!(error.contains("-w n[2-1] has a descending range (hint: write 1-2)\n"), "{error}");
    }

    #[test]
    fn parses_slurm_time_formats() {
        let parse_minutes = |text| time(text).map(|time| time.as_secs() as f64 / 60.0);
        for (text, expected) in [
            ("90", 90.0),
            ("1:30", 1.5),
            ("1:30:00", 90.0),
            ("2-12", 3_600.0),
            ("1-0:30", 1_470.0),
            ("1-00:00:30", 1_440.5),
            ("1h30m", 90.0),
        ] {
            assert_eq!(parse_minutes(text), Some(expected), "{text}");
        }
        for text in ["", "0", "UNLIMITED", "1:2:3:4", "-1", "99999999999999999999", "9999999999999999999"] {
            assert_eq!(time(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_options_do_not_panic(text in "(-[a-zA-Z]{1,2}=?|--[a-z-]{0,9}|[0-9:'\"-]{0,9}| ){0,12}|.*") {
            let base_host = Host::new("a", ConnectionMethod::Local);
            let _ = AllocationRequest::parse(&text).map(|options| options.hosts(&base_host, 2));
            let _ = time(&text);
        }
    }
}
