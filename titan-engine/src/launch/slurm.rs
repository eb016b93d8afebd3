//! A node of Slurm. Its job is the agent: it ends with the connection, and the connection with it. `srun` stays on this machine as long as
//! the job is there.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Mutex;
use std::time::Duration;

use titan_manager::Allocation;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::bootstrap::{self, Requirements};
use super::child::{Ending, detached, spawn_with};
use super::{AllocationTerms, BoxFuture, LaunchError, LaunchErrorKind, Launcher, Launching, Link, Shell};
use crate::faults::lock;
use titan_config::cluster::Host;
use titan_config::cluster::slurm::{SlurmNode, time};
use titan_config::units::parse_size;

/// First and longest time between two looks at the queue: each is a question to Slurm's controller, which all users share.
const FIRST_LOOK: Duration = Duration::from_millis(100);
const LONGEST_LOOK: Duration = Duration::from_secs(15);
/// Most questions to Slurm's controller at once.
static QUESTIONS: Semaphore = Semaphore::const_new(4);
/// Longest wait for the end of a job that was told to end: Slurm kills what is left after half a minute.
const END_SPAN: Duration = Duration::from_secs(90);
/// Time for which a node is waited for when nothing is to run there.
const LOOK_AROUND_SPAN: Duration = Duration::from_secs(10);

pub(crate) struct Slurm {
    node: SlurmNode,
    host: String,
    requirements: Requirements,
    granted: Mutex<Option<Granted>>,
}

/// A node that is there.
struct Granted {
    shell: Option<Shell>,
    terms: AllocationTerms,
}

/// Columns that `squeue` prints, each with its width.
const COLUMNS: [(&str, usize); 5] =
    [("State", 20), ("Reason", 60), ("TimeLeft", 20), ("tres-alloc", 200), ("tres-per-node", 200)];

/// The way in which a host's agent runs: as a job, or as a step of titan's own job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Job,
    Step,
}

/// What Slurm says of a job.
#[derive(Debug, Default, PartialEq, Eq)]
struct Said {
    state: String,
    reason: String,
    left: Option<Duration>,
    /// Memory on each of its nodes.
    memory_bytes: Option<u64>,
    /// Generic resources of each node.
    resources: BTreeMap<String, u32>,
}

impl Said {
    /// Reads a line of `squeue`.
    fn parse(line: &str) -> Option<Self> {
        let mut at = 0;
        let cells = COLUMNS.map(|(_, width)| {
            at += width;
            line.get(at - width..at.min(line.len())).unwrap_or_default().trim()
        });
        let [state, reason, left, given, each] = cells;
        let given = |name: &str| given.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let nodes = given("node").and_then(|nodes| nodes.parse().ok()).filter(|nodes| *nodes > 0).unwrap_or(1);
        let memory_bytes = given("mem").and_then(|size| parse_size(size).ok()).map(|bytes| bytes / nodes);
        let is_state = !state.is_empty() && state.bytes().all(|b| b.is_ascii_uppercase() || b == b'_');
        is_state.then(|| Self {
            state: state.to_owned(),
            reason: reason.to_owned(),
            left: time(left),
            memory_bytes,
            resources: each.split(',').filter_map(resource).collect(),
        })
    }
}

/// Reads a generic resource as Slurm writes it, such as `gres:gpu:a100:2`.
fn resource(text: &str) -> Option<(String, u32)> {
    let mut parts = text.strip_prefix("gres")?.get(1..)?.split(':');
    let name = parts.next().filter(|name| !name.is_empty())?.to_owned();
    Some((name, parts.next_back().and_then(|count| count.parse().ok()).unwrap_or(1)))
}

/// Asks `squeue` for the only job that these words find.
async fn ask(words: &[&str]) -> Option<Said> {
    let mut squeue = Command::new("squeue");
    let columns = COLUMNS.map(|(name, width)| format!("{name}:{width}")).join(",");
    squeue.args(["--noheader", "--Format", &columns]).args(words).stdin(Stdio::null()).kill_on_drop(true);
    let output = squeue.output().await.ok()?;
    String::from_utf8_lossy(&output.stdout).lines().next().and_then(Said::parse)
}

/// Lists this user's jobs, or their steps, as numbers and names. None: Slurm doesn't answer.
async fn list(kind: Kind) -> Option<Vec<(String, String)>> {
    // All hosts may ask at the same time.
    let _turn = QUESTIONS.acquire().await.ok()?;
    let mut squeue = Command::new("squeue");
    if kind == Kind::Step {
        squeue.arg("--steps");
    }
    let output = squeue
        .args(["--user", &user(), "--noheader", "--format", "%i %j"])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = output.await.ok().filter(|output| output.status.success())?;
    let lines = String::from_utf8_lossy(&output.stdout).into_owned();
    Some(
        lines
            .lines()
            .filter_map(|line| line.trim().split_once(' '))
            .map(|(id, name)| (id.into(), name.into()))
            .collect(),
    )
}

/// Ends the jobs, or steps, that have this name now. Returns true if nothing of them is left.
async fn end(name: &str, kind: Kind) -> bool {
    let Some(mut left) = list(kind).await else { return false };
    left.retain(|(_, known)| known == name);
    if left.is_empty() {
        return true;
    }
    let mut scancel = Command::new("scancel");
    scancel.arg("--quiet").args(left.iter().map(|(id, _)| id));
    let _ = scancel.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).status().await;
    let gone = async {
        let mut span = FIRST_LOOK;
        while list(kind).await.is_none_or(|there| left.iter().any(|job| there.contains(job))) {
            sleep(span).await;
            span = (span * 2).min(LONGEST_LOOK);
        }
    };
    timeout(END_SPAN, gone).await.is_ok()
}

fn user() -> String {
    rustix::process::getuid().as_raw().to_string()
}

impl Slurm {
    pub(crate) fn new(host: &Host, node: &SlurmNode) -> Self {
        let requirements = Requirements::of(host);
        Self { node: node.clone(), host: host.name.clone(), requirements, granted: Mutex::default() }
    }

    /// Returns the name of the job, by which it is found when titan has forgotten it.
    fn job_name(&self, launching: &Launching) -> String {
        format!("titan-{}-{}", launching.batch, self.host)
    }

    fn start(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        let words = self.node.command(&self.job_name(launching));
        let mut srun = detached(&words[0]);
        srun.args(&words[1..]);
        if self.node.node.is_none() && std::env::var_os("SLURM_JOB_ID").is_some() {
            // It would else be a step of the job that titan runs in.
            let own = |name: &std::ffi::OsString| name.to_string_lossy().starts_with("SLURM_") && name != "SLURM_CONF";
            for name in std::env::vars_os().map(|(name, _)| name).filter(own) {
                srun.env_remove(name);
            }
        }
        if let Some(folder) = &launching.folder {
            srun.current_dir(folder);
        }
        // Killed at once, it would leave its job.
        spawn_with(srun, &words[0], launching.control.as_ref(), Ending::Gentle)
    }

    /// Ends what runs under this host's name, and was left by a killed titan or a broken connection.
    async fn kill_leftovers(&self, launching: &Launching) -> bool {
        let kind = if self.node.node.is_some() { Kind::Step } else { Kind::Job };
        end(&self.job_name(launching), kind).await
    }

    async fn wait_for_allocation(
        &self,
        launching: &Launching,
        on_pending: &(dyn Fn(String) + Sync),
    ) -> Result<(), LaunchError> {
        let asked = self.node.time.as_ref().map_or("the time limit of its partition", |(_, asked)| asked).to_owned();
        let terms = |said: &Said| AllocationTerms {
            allocation: Allocation { left: said.left, asked: asked.clone() },
            memory_bytes: said.memory_bytes,
            resources: said.resources.clone(),
        };
        if self.node.node.is_some() {
            let job = std::env::var("SLURM_JOB_ID").unwrap_or_default();
            let said = ask(&["--jobs", &job]).await.unwrap_or_default();
            *lock(&self.granted) = Some(Granted { shell: Some(self.start(launching)?), terms: terms(&said) });
            return Ok(());
        }
        self.kill_leftovers(launching).await;
        let mut shell = self.start(launching)?;
        let (user, name) = (user(), self.job_name(launching));
        let (mut span, mut told) = (FIRST_LOOK, String::new());
        loop {
            tokio::select! {
                _ = shell.guard.closed() => {
                    let said = shell.stderr.wait_for_text().await;
                    return Err(refused(&said));
                }
                () = sleep(span) => {}
            }
            let Some(said) = ask(&["--user", &user, "--name", &name]).await else {
                span = (span * 2).min(LONGEST_LOOK);
                continue;
            };
            if said.state == "RUNNING" {
                *lock(&self.granted) = Some(Granted { shell: Some(shell), terms: terms(&said) });
                return Ok(());
            }
            if said.state == "PENDING" && said.reason != told && said.reason != "None" {
                on_pending(format!("pending in the Slurm queue ({}){}", said.reason, advice(&said.reason)));
                told = said.reason;
            }
            span = (span * 2).min(LONGEST_LOOK);
        }
    }

    async fn open(&self, launching: &Launching) -> Result<Shell, LaunchError> {
        let granted = || lock(&self.granted).as_mut().and_then(|granted| granted.shell.take());
        if let Some(shell) = granted() {
            return Ok(shell);
        }
        // Nobody has waited for a node: somebody only wants to look around.
        let told = Mutex::new("Slurm has not allocated a node yet".to_owned());
        let standing = async { self.wait_for_allocation(launching, &|reason| *lock(&told) = reason).await };
        match timeout(LOOK_AROUND_SPAN, standing).await {
            Ok(stood) => stood?,
            Err(_) => return Err(LaunchError::new(lock(&told).clone(), None, LaunchErrorKind::Transient)),
        }
        granted().ok_or_else(|| LaunchError::lost("the Slurm job no longer exists"))
    }
}

/// Says what to do about a reason that may not go away by itself.
fn advice(reason: &str) -> &'static str {
    match reason {
        "PartitionTimeLimit" => ": -t exceeds the partition's time limit, so the job may never start",
        "PartitionNodeLimit" | "PartitionConfig" | "BadConstraints" | "ReqNodeNotAvail" => {
            ": the job will not start unless the partition has a node that matches the request"
        }
        _ => "",
    }
}

/// Explains why Slurm gives no node.
fn refused(said: &str) -> LaunchError {
    let mut lines = said.lines().map(|line| line.trim_start_matches("srun: ").trim_start_matches("error: "));
    let why = lines
        .rfind(|line| !line.is_empty() && !["job ", "Try \"srun"].iter().any(|noise| line.starts_with(noise)))
        .unwrap_or("srun exited");
    let is_transient =
        ["Socket timed out", "Unable to contact", "Connection refused"].iter().any(|text| said.contains(text));
    let kind = if is_transient { LaunchErrorKind::Transient } else { LaunchErrorKind::Permanent };
    LaunchError::new(
        format!("Slurm allocation failed: {why}"),
        Some("check that srun accepts the same options".to_owned()),
        kind,
    )
}

impl Launcher for Slurm {
    fn reserve<'a>(
        &'a self,
        launching: &'a Launching,
        on_pending: &'a (dyn Fn(String) + Sync),
    ) -> BoxFuture<'a, Result<(), LaunchError>> {
        Box::pin(self.wait_for_allocation(launching, on_pending))
    }

    fn is_allocated(&self) -> bool {
        true
    }

    fn kill_leftovers<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, bool> {
        Box::pin(self.kill_leftovers(launching))
    }

    fn terms(&self) -> Option<AllocationTerms> {
        lock(&self.granted).as_ref().map(|granted| granted.terms.clone())
    }

    fn launch<'a>(&'a self, launching: &'a Launching, rendezvous: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(bootstrap::start_agent(self.open(launching), &self.requirements, launching, rendezvous))
    }

    fn shell<'a>(&'a self, launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(self.open(launching))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_slurm_says_is_read_or_told() {
        let line = |cells: [&str; 5]| {
            cells.iter().zip(COLUMNS).map(|(cell, (_, width))| format!("{cell:width$}")).collect::<String>()
        };
        let said = Said::parse(&line([
            "RUNNING",
            "None",
            "59:30",
            "cpu=4,mem=400M,node=2,billing=4",
            "gres:gpu:a100:2,gres/x",
        ]))
        .unwrap();
        assert_eq!((said.state.as_str(), said.left), ("RUNNING", Some(Duration::from_secs(3_570))));
        assert_eq!(said.memory_bytes, Some(200 << 20));
        assert_eq!(said.resources, [("gpu".to_owned(), 2), ("x".to_owned(), 1)].into());
        let waiting = Said::parse(&line(["PENDING", "Resources", "UNLIMITED", "", ""])).unwrap();
        assert_eq!((waiting.left, waiting.memory_bytes, waiting.reason.as_str()), (None, None, "Resources"));
        assert_eq!(Said::parse("slurm_load_jobs error"), None);
        let why = refused(
            "srun: job 5 queued\nsrun: error: Unable to allocate resources: Invalid partition name specified\n",
        );
        assert_eq!(
            why.reason,
            "Slurm allocation failed: Unable to allocate resources: Invalid partition name specified"
        );
    }
}
