//! Reads the output of `squeue`, and the errors of `srun` and `sbatch`.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_config::cluster::slurm::time;
use titan_config::ranges;
use titan_config::units::parse_size;

use crate::{LaunchError, LaunchErrorKind};

/// The columns that `squeue` prints, with their widths.
const COLUMNS: [(&str, usize); 7] = [
    ("JobID", 20),
    ("State", 20),
    ("TimeLeft", 20),
    ("BatchHost", 100),
    ("tres-alloc", 200),
    ("tres-per-node", 200),
    ("Reason", 200),
];
/// Parts of the messages for a limit on submitted jobs, and for a full queue.
const SUBMIT_LIMITS: [&str; 3] = ["MaxSubmit", "GrpSubmit", "temporarily unable to accept job"];
const CONTROLLER_DOWN: [&str; 4] = ["Socket timed out", "Unable to contact", "Connection refused", "Zero Bytes were"];

/// A line of `squeue`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) id: String,
    /// Set if the query named clusters.
    pub(super) cluster: Option<String>,
    pub(super) state: String,
    pub(super) reason: String,
    pub(super) time_left: Option<Duration>,
    pub(super) node: String,
    /// CPUs, memory and generic resources of each node.
    pub(super) cores: Option<u32>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) resources: BTreeMap<String, u32>,
}

/// Returns the arguments for a listing that includes hidden partitions and recently ended jobs.
pub(super) fn arguments() -> Vec<String> {
    let columns = COLUMNS.map(|(name, width)| format!("{name}:{width}")).join(",");
    ["squeue", "--all", "--states=all", "--noheader", "--Format", &columns].map(str::to_owned).to_vec()
}

pub(super) fn parse(listing: &str) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut cluster = None;
    for line in listing.lines() {
        match line.strip_prefix("CLUSTER: ") {
            Some(name) => cluster = Some(name.trim().to_owned()),
            None => entries.extend(Entry::parse(line).map(|entry| Entry { cluster: cluster.clone(), ..entry })),
        }
    }
    entries
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let mut at = 0;
        let [id, state, time_left, node, allocated, per_node, reason] = COLUMNS.map(|(_, width)| {
            at += width;
            line.get(at - width..at.min(line.len())).unwrap_or_default().trim()
        });
        let allocated = |name: &str| allocated.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let count = |name: &str| allocated(name).and_then(|count| count.parse::<u32>().ok()).filter(|count| *count > 0);
        let nodes = count("node").unwrap_or(1);
        let mut resources: BTreeMap<String, u32> = per_node.split(',').filter_map(resource).collect();
        resources.extend(count("gres/gpu").filter(|_| nodes == 1).map(|gpus| ("gpu".to_owned(), gpus)));
        (is_job_id(id) && !state.is_empty()).then(|| Self {
            id: id.to_owned(),
            cluster: None,
            state: state.to_owned(),
            reason: reason.to_owned(),
            time_left: time(time_left),
            node: node.to_owned(),
            cores: count("cpu").map(|cores| cores.div_ceil(nodes)),
            memory_bytes: allocated("mem").and_then(|size| parse_size(size).ok()).map(|bytes| bytes / u64::from(nodes)),
            resources,
        })
    }

    /// Describes why the job is waiting. Returns `None` until Slurm has considered it.
    pub(super) fn pending_reason(&self) -> Option<String> {
        let advice = match self.reason.split(',').next().unwrap_or_default() {
            "None" | "" => return None,
            "PartitionTimeLimit" => ": -t exceeds the partition's time limit, so the job may never start",
            "PartitionNodeLimit" | "PartitionConfig" | "BadConstraints" | "ReqNodeNotAvail" => {
                ": the job will not start unless the partition has a node that matches the request"
            }
            _ => "",
        };
        Some(format!("pending in the Slurm queue ({}){advice}", self.reason))
    }
}

pub(super) fn is_job_id(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Reads a generic resource as Slurm writes it, such as `gres:gpu:a100:2` or `gres/gpu=2`.
fn resource(text: &str) -> Option<(String, u32)> {
    let mut parts = text.strip_prefix("gres")?.get(1..)?.split([':', '=']);
    let name = parts.next().filter(|name| !name.is_empty())?.to_owned();
    Some((name, parts.next_back().and_then(|count| count.parse().ok()).unwrap_or(1)))
}

/// What a job has on one of its nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NodeShare {
    pub(super) memory_bytes: Option<u64>,
    /// Generic resources as `--gres` takes them.
    pub(super) gres: Vec<String>,
}

/// Finds a node in the output of `scontrol --details show job`, in a line such as
/// `Nodes=n[1-2] CPU_IDs=0-1 Mem=200 GRES=gpu:a100:2(IDX:0,3)`.
pub(super) fn node_share(details: &str, job: &str, node: &str) -> NodeShare {
    const MAX_NODES: usize = 100_000;
    let lists_node = |line: &&str| {
        let list = line.strip_prefix("Nodes=").and_then(|rest| rest.split(' ').next()).unwrap_or_default();
        ranges::split(list).any(|item| ranges::expand(item, MAX_NODES).is_ok_and(|all| all.iter().any(|it| it == node)))
    };
    // The ID of an array's last element also selects the others.
    let lines = details.lines().map(str::trim).skip_while(|line| !line.starts_with(&format!("JobId={job} ")));
    let line = lines.take_while(|line| !line.is_empty()).find(lists_node).unwrap_or_default();
    let value = |key: &str| line.split(' ').find_map(|field| field.strip_prefix(key)).unwrap_or_default();
    let without_indices: String = value("GRES=").split(['(', ')']).step_by(2).collect();
    NodeShare {
        memory_bytes: value("Mem=").parse::<u64>().ok().filter(|mib| *mib > 0).and_then(|mib| mib.checked_mul(1 << 20)),
        gres: without_indices
            .split(',')
            .filter(|item| item.contains(':') && !item.ends_with(":0"))
            .map(str::to_owned)
            .collect(),
    }
}

/// Returns the lines of a client's stderr that give a reason.
fn reasons(stderr: &str) -> impl Iterator<Item = &str> {
    let lines = stderr.lines().map(|line| {
        let line = ["srun: ", "sbatch: ", "squeue: "].iter().find_map(|it| line.strip_prefix(it)).unwrap_or(line);
        line.trim_start_matches("error: ").trim()
    });
    lines.filter(|line| !line.is_empty() && !["job ", "Try \""].iter().any(|noise| line.starts_with(noise)))
}

/// Describes the limit, if a submission was refused only because too many jobs are queued.
pub(super) fn submit_limit(stderr: &str) -> Option<String> {
    let limit = reasons(stderr).find(|line| SUBMIT_LIMITS.iter().any(|limit| line.contains(limit)))?;
    Some(format!("waiting until Slurm accepts another job ({limit})"))
}

/// Explains why a client has failed. A site's own plugin gives its reason in the lines before the last.
pub(super) fn failure(program: &str, stderr: &str) -> LaunchError {
    const MAX_LINES: usize = 3;
    let lines: Vec<&str> = reasons(stderr).collect();
    let reason = lines[lines.len().saturating_sub(MAX_LINES)..].join("; ");
    if reason.contains(&format!("{program}: not found")) {
        let hint = "Slurm must be on the PATH of this machine, or of the login node that 'ssh' names beside 'slurm' in a cluster file".to_owned();
        return LaunchError::new(format!("cannot run {program}: not found"), Some(hint), LaunchErrorKind::Permanent);
    }
    let reason = if reason.is_empty() { format!("{program} exited") } else { reason };
    match (program, CONTROLLER_DOWN.iter().any(|text| stderr.contains(text))) {
        ("squeue", _) => LaunchError::new(format!("squeue failed: {reason}"), None, LaunchErrorKind::Transient),
        (_, is_down) => LaunchError::new(
            format!("Slurm allocation failed: {reason}"),
            (!is_down).then(|| format!("check that {program} accepts the same options")),
            if is_down { LaunchErrorKind::Transient } else { LaunchErrorKind::Permanent },
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(cells: [&str; 7]) -> String {
        cells.iter().zip(COLUMNS).map(|(cell, (_, width))| format!("{cell:width$}")).collect::<String>() + "\n"
    }

    #[test]
    fn a_listing_gives_the_resources_of_each_node_and_the_cluster() {
        let running = ["7", "RUNNING", "59:30", "n1", "cpu=4,mem=400M,node=2", "gres:gpu:a100:2,gres/x", "None"];
        let pending = ["8", "PENDING", "UNLIMITED", "n/a", "", "gres/gpu=3", "Resources"];
        let entries = parse(&format!("Welcome!\n{}CLUSTER: west\n{}", line(running), line(pending)));
        let [running, pending] = &entries[..] else { panic!("{entries:?}") };
        assert_eq!((running.time_left, running.pending_reason()), (Some(Duration::from_secs(3_570)), None));
        assert_eq!((running.cores, running.memory_bytes, &running.cluster), (Some(2), Some(200 << 20), &None));
        assert_eq!(running.resources, [("gpu".to_owned(), 2), ("x".to_owned(), 1)].into());
        assert_eq!((pending.time_left, pending.cluster.as_deref(), pending.resources["gpu"]), (None, Some("west"), 3));
        assert_eq!(pending.pending_reason().unwrap(), "pending in the Slurm queue (Resources)");
    }

    #[test]
    fn each_node_of_a_job_has_its_own_share() {
        let details = "JobId=8 JobName=a\n  Nodes=n2 Mem=1 GRES=\n\nJobId=7 JobName=a\n  Nodes=n1 CPU_IDs=0 Mem=100 GRES=\n  \
                       Nodes=m,n[2-3] CPU_IDs=0-1 Mem=200 GRES=gpu:a100:2(IDX:0,3),nic:1(IDX:0)\n";
        let gres = vec!["gpu:a100:2".to_owned(), "nic:1".to_owned()];
        assert_eq!(node_share(details, "7", "n2"), NodeShare { memory_bytes: Some(200 << 20), gres });
        assert_eq!(node_share(details, "7", "n1"), NodeShare { memory_bytes: Some(100 << 20), gres: Vec::new() });
        assert_eq!(node_share(details, "8", "n1"), NodeShare::default());
    }

    #[test]
    fn a_refusal_keeps_the_reason_that_precedes_the_generic_line() {
        let policy =
            "sbatch: error: Batch job submission failed: Job violates accounting/QOS policy (job submit limit)\n";
        let too_long = format!("sbatch: error: QOSMaxWallDurationPerJobLimit\n{policy}");
        assert_eq!(submit_limit(&too_long), None);
        assert!(
            failure("sbatch", &too_long).reason.starts_with("Slurm allocation failed: QOSMaxWallDurationPerJobLimit; ")
        );
        assert!(submit_limit(&format!("sbatch: error: AssocMaxSubmitJobLimit\n{policy}")).is_some());
        let down = failure("srun", "srun: job 5 queued\nsrun: error: Unable to contact slurm controller\n");
        assert_eq!(down.reason, "Slurm allocation failed: Unable to contact slurm controller");
        assert_eq!(down.kind, LaunchErrorKind::Transient);
    }
}
