//! Slurm pools: groups of hosts configured with `srun` options. Each node is allocated as a separate Slurm job.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::command::GPU_RESOURCE;

use super::srun_options::{gpu_request, listed_nodes, parse_srun_options};
use super::{Host, Reach};
use crate::units::parse_duration;

/// Default pool name.
pub const NAME: &str = "slurm";
/// Maximum number of nodes in a pool.
pub const MOST_NODES: u32 = 1_000;
/// Default idle timeout after which a node is released.
pub const IDLE: Duration = Duration::from_secs(120);

/// The Slurm allocation request for one node of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlurmNode {
    /// Name of the pool.
    pub pool: String,
    /// Arguments for `srun`, excluding those that Titan adds.
    pub words: Vec<String>,
    /// Time limit of the job, and the option as the user specified it, such as `-t 1h`.
    pub time: Option<(Duration, String)>,
    /// Idle timeout after which the node is released.
    pub idle: Duration,
    /// Number of cores, if known before the node is allocated.
    pub cores: Option<u32>,
    /// Name of a node in the allocation that Titan is running in. If set, no new allocation is requested.
    pub node: Option<String>,
}

/// Parsed `srun` options.
#[derive(Debug, PartialEq, Eq)]
pub struct Asked {
    /// The allocation request for each node.
    pub node: SlurmNode,
    /// Number of nodes requested with `-N`.
    pub nodes: Option<u32>,
    /// Countable resources per node, such as GPUs.
    pub resources: BTreeMap<String, u32>,
}

/// The script of a job or step that `srun` is attached to. Its first line of output shows that the node is allocated.
const SHELL: &str = "echo titan-allocated $SLURM_JOB_ID $SLURM_CPUS_ON_NODE $SLURM_GPUS_ON_NODE; /bin/sh";
/// Ends the job if `srun` was killed, which would leave it allocated but empty. Unlike `scancel`, this prints no error
/// if `srun` is still there.
const END_JOB: &str = "scontrol update JobId=$SLURM_JOB_ID TimeLimit=1 >/dev/null 2>&1";

impl SlurmNode {
    /// Returns the `srun` command that starts a shell on the node, with `job` as the Slurm job name.
    pub fn command(&self, job: &str) -> Vec<String> {
        // Without -u it would pass on whole lines alone.
        let mut words = ["srun", "-u", "-N1", "-n1"].map(str::to_owned).to_vec();
        words.push(format!("--job-name={job}"));
        // Otherwise the step would get only the CPUs of one task.
        let whole = ["--whole", "--cpu-bind=none"].map(str::to_owned);
        let script = match &self.node {
            Some(node) => {
                // Other steps of the job may have all of its memory.
                words.extend(whole.into_iter().chain(["--overlap", "--mem=0", "-w", node].map(str::to_owned)));
                SHELL.to_owned()
            }
            None => {
                words.extend(whole.into_iter().filter(|_| self.is_exclusive() && self.cores.is_none()));
                words.extend(self.words.clone());
                format!("{SHELL}; {END_JOB}")
            }
        };
        // The environment may have no PATH, as with `--export=NONE`.
        words.extend(["/bin/sh".to_owned(), "-c".to_owned(), script]);
        words
    }

    /// Returns the `sbatch` command that submits the script on its stdin, with `job` as the Slurm job name.
    #[doc(hidden)]
    pub fn batch_command(&self, job: &str) -> Vec<String> {
        let own = ["sbatch", "--parsable", "-N1", "-n1", "--no-requeue", "--output=/dev/null"].map(str::to_owned);
        own.into_iter().chain([format!("--job-name={job}")]).chain(self.words.clone()).collect()
    }

    /// Returns the value of `--clusters`.
    #[doc(hidden)]
    pub fn clusters(&self) -> Option<&str> {
        self.option("--clusters=")
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.words.iter().any(|word| word == "--exclusive")
    }

    pub(super) fn option(&self, prefix: &str) -> Option<&str> {
        self.words.iter().rev().find_map(|word| word.strip_prefix(prefix))
    }
}

impl Asked {
    /// Parses `srun` options. The error describes the problem and how to fix it.
    pub fn parse(text: &str) -> Result<Self, String> {
        parse_srun_options(text).map_err(|error| error.to_string())
    }

    /// Returns the number of nodes that the options ask for.
    #[doc(hidden)]
    pub fn max_nodes(&self) -> u32 {
        self.nodes.unwrap_or_else(|| listed_nodes(&self.node).map_or(1, |nodes| nodes.len().max(1) as u32))
    }

    /// Returns the `nodes` hosts of a pool, with `like` as the template. Names are numbered if there are several.
    pub fn hosts(&self, like: &Host, nodes: u32) -> Vec<Host> {
        let listed = listed_nodes(&self.node).unwrap_or_default();
        let mut hosts = like.numbered(nodes);
        for (index, host) in hosts.iter_mut().enumerate() {
            let mut node = SlurmNode { pool: like.name.clone(), ..self.node.clone() };
            let mut resources = self.resources.clone();
            if !listed.is_empty() {
                node.words.retain(|word| !word.starts_with("--nodelist="));
                // As for Slurm, the nodes that -N adds to the list may be any.
                let name = if self.nodes.is_some() { listed.get(index) } else { listed.get(index % listed.len()) };
                node.words.extend(name.map(|name| format!("--nodelist={name}")));
            }
            if let Some((kind, total)) = self.node.option("--gpus=").map(gpu_request) {
                let index = index as u32;
                let nodes = self.max_nodes();
                let share = (total / nodes + u32::from(index % nodes < total % nodes)).max(total.min(1));
                node.words.retain(|word| !word.starts_with("--gpus="));
                node.words.push(format!("--gpus-per-node={kind}{share}"));
                resources.insert(GPU_RESOURCE.to_owned(), share);
            }
            resources.extend(like.resources.clone());
            host.reach = Reach::Slurm(node);
            host.resources = resources;
        }
        hosts
    }
}

/// Reads a time as Slurm does (`90`: minutes, `1:30:00`, `2-12`), or with a unit as titan does.
#[doc(hidden)]
pub fn time(text: &str) -> Option<Duration> {
    if text.contains(|c: char| c.is_ascii_alphabetic()) {
        return parse_duration(text).ok().filter(|time| !time.is_zero());
    }
    let (days, rest) = text.split_once('-').map_or((None, text), |(days, rest)| (Some(days), rest));
    let parts: Vec<u64> = rest.split(':').map(str::parse).collect::<Result<_, _>>().ok()?;
    let seconds = match (days, &parts[..]) {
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
    let time = Duration::from_secs(days.checked_mul(86_400)?.checked_add(seconds)?);
    (!time.is_zero()).then_some(time)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn words_are_those_of_srun_and_the_nodes_are_jobs_of_their_own() {
        let asked = Asked::parse("-p batch -N 4 -c8 -t 1h --gres=gpu:a100:2 --constraint 'a b'").unwrap();
        let words = ["-p", "batch", "--cpus-per-task=8", "--time=60", "--gres=gpu:a100:2", "--constraint", "a b"];
        assert_eq!(asked.node.words, words);
        assert_eq!((asked.nodes, asked.node.cores, asked.resources["gpu"]), (Some(4), Some(8), 2));
        assert_eq!(asked.node.time, Some((Duration::from_secs(3_600), "-t 1h".to_owned())));
        let like = Host { labels: vec!["big".to_owned()], ..Host::new("night", Reach::Local) };
        let hosts = asked.hosts(&like, 2);
        assert_eq!(hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>(), ["night-1", "night-2"]);
        assert!(hosts.iter().all(|host| host.labels == like.labels && host.resources["gpu"] == 2));
    }

    fn jobs(options: &str) -> Vec<String> {
        let asked = Asked::parse(options).unwrap();
        let words = |host: Host| match host.reach {
            Reach::Slurm(node) => node.words.join(" "),
            other => panic!("{other:?}"),
        };
        asked.hosts(&Host::new("a", Reach::Local), asked.max_nodes()).into_iter().map(words).collect()
    }

    #[test]
    fn a_request_for_several_nodes_is_divided_among_their_jobs() {
        assert_eq!(jobs("-N 2 --gpus=4"), ["--gpus-per-node=2"; 2]);
        assert_eq!(jobs("-N 2 -G a100:3"), ["--gpus-per-node=a100:2", "--gpus-per-node=a100:1"]);
        assert_eq!(jobs("-N 2 --gpus=1"), ["--gpus-per-node=1"; 2]);
        assert_eq!(jobs("-N 2 --gpus-per-node=4"), ["--gpus-per-node=4"; 2]);
        assert_eq!(jobs("-w n[1-2] -N 2"), ["--nodelist=n1", "--nodelist=n2"]);
        assert_eq!(jobs("--nodelist n[08-09],b"), ["--nodelist=n08", "--nodelist=n09", "--nodelist=b"]);
        assert_eq!(jobs("-wn1 -N2"), ["--nodelist=n1", ""]);
        assert_eq!(jobs("-w ./nodes"), ["--nodelist=./nodes"]);
        assert_eq!(jobs("-N 1-2").len(), 2);
    }

    #[test]
    fn every_spelling_of_no_time_limit_is_accepted() {
        for options in ["-t 0", "-t 0:00:00", "-t UNLIMITED", "--time=infinite", "--time=-1"] {
            assert_eq!((jobs(options), Asked::parse(options).unwrap().node.time), (vec!["--time=0".to_owned()], None));
        }
    }

    #[test]
    fn a_host_with_ssh_and_slurm_is_a_pool_behind_a_login_node() {
        let text = "[[host]]\nssh = 'ann@hpc:2222'\nslurm = '-c 2'\nnodes = 2";
        let cluster = crate::cluster::Cluster::parse(text, "c.toml".as_ref(), crate::cluster::Trust::Found).unwrap();
        assert_eq!(cluster.names().collect::<Vec<_>>(), ["hpc-1", "hpc-2"]);
        let reach = Reach::Ssh { destination: "hpc".to_owned(), user: Some("ann".to_owned()), port: Some(2222) };
        assert_eq!(cluster.hosts[1].login_node(), Some(Host::new("hpc", reach)));
    }

    #[test]
    fn what_titan_says_itself_is_refused_with_the_reason() {
        for (text, problem) in [
            ("-n 4", "-n is not allowed: Titan starts one agent per node"),
            ("--ntasks=4", "--ntasks is not allowed"),
            ("batch", "'batch' is not an option"),
            ("-N", "-N requires a value"),
            ("-N many", "expected a number from 1 to 1000"),
            ("-w n[2-1]", "has a descending range"),
            ("-t soon", "expected a time such as 1h"),
            ("-p 'a", "unclosed quote"),
        ] {
            let said = Asked::parse(text).unwrap_err();
            assert!(said.contains(problem), "{text}: {said}");
        }
    }

    #[test]
    fn a_cluster_file_shows_the_whole_hint_about_a_node_list() {
        let error = crate::cluster::tests::refusal("[[host]]\nslurm = '-w n[2-1]'");
        assert!(error.contains("-w n[2-1] has a descending range (hint: write 1-2)\n"), "{error}");
    }

    #[test]
    fn times_are_read_as_slurm_writes_them() {
        let minutes = |text| time(text).map(|time| time.as_secs() as f64 / 60.0);
        for (text, expected) in [
            ("90", 90.0),
            ("1:30", 1.5),
            ("1:30:00", 90.0),
            ("2-12", 3_600.0),
            ("1-0:30", 1_470.0),
            ("1-00:00:30", 1_440.5),
            ("1h30m", 90.0),
        ] {
            assert_eq!(minutes(text), Some(expected), "{text}");
        }
        for text in ["", "0", "UNLIMITED", "1:2:3:4", "-1", "99999999999999999999", "9999999999999999999"] {
            assert_eq!(time(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_words_get_an_answer(text in "(-[a-zA-Z]{1,2}=?|--[a-z-]{0,9}|[0-9:'\"-]{0,9}| ){0,12}|.*") {
            let _ = Asked::parse(&text).map(|asked| asked.hosts(&Host::new("a", Reach::Local), 2));
            let _ = time(&text);
        }
    }
}
