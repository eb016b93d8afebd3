//! Parses the output of `squeue` and `scontrol`, and the error messages of `srun` and `sbatch`.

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
/// The states in which a job has no processes and will not start any.
const TERMINAL_STATES: [&str; 10] = [
    "BOOT_FAIL",
    "CANCELLED",
    "COMPLETED",
    "DEADLINE",
    "FAILED",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "PREEMPTED",
    "REVOKED",
    "TIMEOUT",
];
/// Substrings of the errors that indicate a limit on submitted jobs or a full queue.
const SUBMIT_LIMIT_PATTERNS: [&str; 3] = ["MaxSubmit", "GrpSubmit", "temporarily unable to accept job"];
const CONTROLLER_DOWN_PATTERNS: [&str; 4] =
    ["Socket timed out", "Unable to contact", "Connection refused", "Zero Bytes were"];

/// The state of a job in the output of `squeue`. States that Titan treats alike share a variant.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum SqueueState {
    Pending,
    Running,
    Stopping,
    /// Holds Slurm's name for the state, such as `TIMEOUT`.
    Ended(String),
    /// Any other state, such as `CONFIGURING`. The job may still start.
    #[default]
    Other,
}

impl SqueueState {
    fn parse(name: &str) -> Self {
        match name {
            "PENDING" => Self::Pending,
            "RUNNING" | "SUSPENDED" | "STOPPED" | "SIGNALING" | "RESIZING" => Self::Running,
            "COMPLETING" | "STAGE_OUT" => Self::Stopping,
            _ if TERMINAL_STATES.contains(&name) => Self::Ended(name.to_owned()),
            _ => Self::Other,
        }
    }
}

/// One job in the output of `squeue`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SqueueEntry {
    pub(super) id: String,
    /// Set only if `squeue` was called with `--clusters`.
    pub(super) cluster: Option<String>,
    pub(super) state: SqueueState,
    /// Slurm's explanation of the state, such as `Resources` for a pending job.
    pub(super) reason: String,
    pub(super) time_left: Option<Duration>,
    /// The name of the node that runs the job's script.
    pub(super) node: String,
    /// The number of CPUs per node. The memory and generic resources below are also per node.
    pub(super) cores: Option<u32>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) resources: BTreeMap<String, u32>,
}

/// Returns the `squeue` command line. The listing includes hidden partitions and recently finished jobs.
pub(super) fn squeue_arguments() -> Vec<String> {
    let columns = COLUMNS.map(|(name, width)| format!("{name}:{width}")).join(",");
    ["squeue", "--all", "--states=all", "--noheader", "--Format", &columns].map(str::to_owned).to_vec()
}

pub(super) fn parse_squeue(listing: &str) -> Vec<SqueueEntry> {
    let mut entries = Vec::new();
    let mut cluster = None;
    for line in listing.lines() {
        match line.strip_prefix("CLUSTER: ") {
            Some(name) => cluster = Some(name.trim().to_owned()),
            None => {
                entries.extend(SqueueEntry::parse(line).map(|entry| SqueueEntry { cluster: cluster.clone(), ..entry }));
            }
        }
    }
    entries
}

impl SqueueEntry {
    fn parse(line: &str) -> Option<Self> {
        let mut column_end = 0;
        let [id, state, time_left, node, allocated_tres, tres_per_node, reason] = COLUMNS.map(|(_, width)| {
            column_end += width;
            line.get(column_end - width..column_end.min(line.len())).unwrap_or_default().trim()
        });
        // TRES ("trackable resources") lists look like `cpu=4,mem=400M,node=2`.
        let tres_value =
            |name: &str| allocated_tres.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let tres_count =
            |name: &str| tres_value(name).and_then(|count| count.parse::<u32>().ok()).filter(|count| *count > 0);
        let node_count = tres_count("node").unwrap_or(1);
        let mut resources: BTreeMap<String, u32> = tres_per_node.split(',').filter_map(parse_gres).collect();
        // `allocated_tres` covers the entire job, so its GPU count is a per-node count only if there is one node.
        if node_count == 1
            && let Some(gpus) = tres_count("gres/gpu")
        {
            resources.insert("gpu".to_owned(), gpus);
        }
        if !is_job_id(id) || state.is_empty() {
            return None;
        }
        Some(Self {
            id: id.to_owned(),
            cluster: None,
            state: SqueueState::parse(state),
            reason: reason.to_owned(),
            time_left: time(time_left),
            node: node.to_owned(),
            cores: tres_count("cpu").map(|cores| cores.div_ceil(node_count)),
            memory_bytes: tres_value("mem")
                .and_then(|size| parse_size(size).ok())
                .map(|bytes| bytes / u64::from(node_count)),
            resources,
        })
    }

    /// Describes why the job is pending. Returns `None` if Slurm has not evaluated the job yet.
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

/// Parses a generic resource (GRES), such as `gres:gpu:a100:2` or `gres/gpu=2`, into its name and count.
fn parse_gres(text: &str) -> Option<(String, u32)> {
    let mut parts = text.strip_prefix("gres")?.get(1..)?.split([':', '=']);
    let name = parts.next().filter(|name| !name.is_empty())?.to_owned();
    Some((name, parts.next_back().and_then(|count| count.parse().ok()).unwrap_or(1)))
}

/// The resources that a job has on one of its nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NodeResources {
    pub(super) memory_bytes: Option<u64>,
    /// Generic resources in the syntax of `--gres`.
    pub(super) gres: Vec<String>,
}

/// Extracts the resources of `node` from the output of `scontrol --details show job`. The relevant line looks like
/// `Nodes=n[1-2] CPU_IDs=0-1 Mem=200 GRES=gpu:a100:2(IDX:0,3)`.
pub(super) fn parse_node_resources(details: &str, job_id: &str, node: &str) -> NodeResources {
    const MAX_NODES: usize = 100_000;
    let lists_node = |line: &&str| {
        let node_list = line.strip_prefix("Nodes=").and_then(|rest| rest.split(' ').next()).unwrap_or_default();
        ranges::split(node_list)
            .any(|item| ranges::expand(item, MAX_NODES).is_ok_and(|names| names.iter().any(|name| name == node)))
    };
    // The last element of a job array shares its ID with the array, so the output may include other jobs.
    let lines = details.lines().map(str::trim).skip_while(|line| !line.starts_with(&format!("JobId={job_id} ")));
    let line = lines.take_while(|line| !line.is_empty()).find(lists_node).unwrap_or_default();
    let field_value = |key: &str| line.split(' ').find_map(|field| field.strip_prefix(key)).unwrap_or_default();
    let gres_without_indices: String = field_value("GRES=").split(['(', ')']).step_by(2).collect();
    NodeResources {
        memory_bytes: field_value("Mem=")
            .parse::<u64>()
            .ok()
            .filter(|mib| *mib > 0)
            .and_then(|mib| mib.checked_mul(1 << 20)),
        gres: gres_without_indices
            .split(',')
            .filter(|item| item.contains(':') && !item.ends_with(":0"))
            .map(str::to_owned)
            .collect(),
    }
}

/// Returns the error messages in a Slurm tool's stderr, without their prefixes. Progress and usage lines are skipped.
fn error_lines(stderr: &str) -> impl Iterator<Item = &str> {
    let lines = stderr.lines().map(|line| {
        let line =
            ["srun: ", "sbatch: ", "squeue: "].iter().find_map(|prefix| line.strip_prefix(prefix)).unwrap_or(line);
        line.trim_start_matches("error: ").trim()
    });
    lines.filter(|line| !line.is_empty() && !["job ", "Try \""].iter().any(|prefix| line.starts_with(prefix)))
}

/// Returns a message for the user if a submission was rejected only because too many jobs are queued.
pub(super) fn submit_limit_reason(stderr: &str) -> Option<String> {
    let limit_line =
        error_lines(stderr).find(|line| SUBMIT_LIMIT_PATTERNS.iter().any(|pattern| line.contains(pattern)))?;
    Some(format!("waiting until Slurm accepts another job ({limit_line})"))
}

/// Converts the stderr of a failed Slurm tool into an error. The last few lines are included, because a site-specific
/// plugin prints its reason before Slurm's generic message.
pub(super) fn parse_error(program: &str, stderr: &str) -> LaunchError {
    const MAX_LINES: usize = 3;
    let lines: Vec<&str> = error_lines(stderr).collect();
    let reason = lines[lines.len().saturating_sub(MAX_LINES)..].join("; ");
    if reason.contains(&format!("{program}: not found")) {
        let hint = "Slurm must be on the PATH of this machine, or of the login node that 'ssh' names beside 'slurm' in a cluster file".to_owned();
        return LaunchError::new(format!("cannot run {program}: not found"), Some(hint), LaunchErrorKind::Permanent);
    }
    let reason = if reason.is_empty() { format!("{program} exited") } else { reason };
    match (program, CONTROLLER_DOWN_PATTERNS.iter().any(|pattern| stderr.contains(pattern))) {
        ("squeue", _) => LaunchError::new(format!("squeue failed: {reason}"), None, LaunchErrorKind::Transient),
        (_, is_controller_down) => LaunchError::new(
            format!("Slurm allocation failed: {reason}"),
            (!is_controller_down).then(|| format!("check that {program} accepts the same options")),
            if is_controller_down { LaunchErrorKind::Transient } else { LaunchErrorKind::Permanent },
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn squeue_line(cells: [&str; 7]) -> String {
        cells.iter().zip(COLUMNS).map(|(cell, (_, width))| format!("{cell:width$}")).collect::<String>() + "\n"
    }

    #[test]
    fn parses_per_node_resources_and_cluster_from_squeue() {
        let running = ["7", "RUNNING", "59:30", "n1", "cpu=4,mem=400M,node=2", "gres:gpu:a100:2,gres/x", "None"];
        let pending = ["8", "PENDING", "UNLIMITED", "n/a", "", "gres/gpu=3", "Resources"];
        let entries =
            parse_squeue(&format!("Welcome!\n{}CLUSTER: west\n{}", squeue_line(running), squeue_line(pending)));
        let [running, pending] = &entries[..] else { panic!("{entries:?}") };
        assert_eq!((running.time_left, running.pending_reason()), (Some(Duration::from_secs(3_570)), None));
        assert_eq!((running.cores, running.memory_bytes, &running.cluster), (Some(2), Some(200 << 20), &None));
        assert_eq!(running.resources, [("gpu".to_owned(), 2), ("x".to_owned(), 1)].into());
        assert_eq!((pending.time_left, pending.cluster.as_deref(), pending.resources["gpu"]), (None, Some("west"), 3));
        assert_eq!(pending.pending_reason().unwrap(), "pending in the Slurm queue (Resources)");
    }

    #[test]
    fn parses_resources_of_each_node_in_job() {
        let details = "JobId=8 JobName=a\n  Nodes=n2 Mem=1 GRES=\n\nJobId=7 JobName=a\n  Nodes=n1 CPU_IDs=0 Mem=100 GRES=\n  \
                       Nodes=m,n[2-3] CPU_IDs=0-1 Mem=200 GRES=gpu:a100:2(IDX:0,3),nic:1(IDX:0)\n";
        let gres = vec!["gpu:a100:2".to_owned(), "nic:1".to_owned()];
        assert_eq!(parse_node_resources(details, "7", "n2"), NodeResources { memory_bytes: Some(200 << 20), gres });
        assert_eq!(
            parse_node_resources(details, "7", "n1"),
            NodeResources { memory_bytes: Some(100 << 20), gres: Vec::new() }
        );
        assert_eq!(parse_node_resources(details, "8", "n1"), NodeResources::default());
    }

    #[test]
    fn submit_error_includes_specific_reason_before_generic_line() {
        let policy_error =
            "sbatch: error: Batch job submission failed: Job violates accounting/QOS policy (job submit limit)\n";
        let time_limit_error = format!("sbatch: error: QOSMaxWallDurationPerJobLimit\n{policy_error}");
        assert_eq!(submit_limit_reason(&time_limit_error), None);
        assert!(
            parse_error("sbatch", &time_limit_error)
                .reason
                .starts_with("Slurm allocation failed: QOSMaxWallDurationPerJobLimit; ")
        );
        assert!(submit_limit_reason(&format!("sbatch: error: AssocMaxSubmitJobLimit\n{policy_error}")).is_some());
        let controller_down =
            parse_error("srun", "srun: job 5 queued\nsrun: error: Unable to contact slurm controller\n");
        assert_eq!(controller_down.reason, "Slurm allocation failed: Unable to contact slurm controller");
        assert_eq!(controller_down.kind, LaunchErrorKind::Transient);
    }
}
