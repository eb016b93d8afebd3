//! Measures titan over ssh against plain ssh with the same host: start-up, copies of the agent, output of tasks, files, and how soon a
//! cancel arrives while a file or a task's output fills the link.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use titan_config::cluster::{Cluster, Host, Reach};
use titan_launch::binaries::{Binary, Executable};
use titan_launch::ssh::options::{Destination, SSH};
use titan_launch::{binaries, script};

use crate::figure::{Subject, Target};
use crate::runner::Runner;
use crate::{Bench, Targets, memory};

/// Bytes that are sent to measure the speed of the link.
const PROBE_BYTES: u64 = 4 << 20;
/// Approximate time for which a transfer keeps the link busy.
const STREAM_SPAN: Duration = Duration::from_secs(3);
/// Most bytes of one transfer.
const MOST_BYTES: u64 = 512 << 20;
/// Most hosts that are sent a file at the same time.
const BLOB_HOSTS: usize = 4;
/// Time that a cancel may take in addition to a round trip, in milliseconds.
const CANCEL_MS: f64 = 100.0;
/// Seconds that the failing task waits before it fails, so that the link is full by then.
const FULL_SPAN: &str = "1.5";

/// The measured hosts, and how plain ssh and titan reach them.
struct Site<'a> {
    cluster: &'a Cluster,
    hosts: Vec<&'a Host>,
    /// Options that tell titan where to run: on all hosts, and on the first one alone.
    place: Vec<String>,
    first_place: Vec<String>,
    /// Bytes per second that plain ssh moves from the first host.
    rate: f64,
}

/// Transfer that fills the link while a task is cancelled.
#[derive(Clone, Copy)]
enum Flow {
    FileThere,
    OutputHere,
}

pub(crate) fn measure(bench: &mut Bench, place: &Targets) -> io::Result<()> {
    let site = Site::new(&place.cluster, place.file.as_deref(), &bench.runner)?;
    start(bench, &site)?;
    copies(bench, &site)?;
    streams(bench, &site)?;
    agents_memory(bench, &site)?;
    blobs(bench, &site)?;
    cancels(bench, &site)
}

/// Measures the time from the start of the command to the first byte of its first task, when the host already has the agent.
fn start(bench: &mut Bench, site: &Site<'_>) -> io::Result<()> {
    let name = "time to first task, agent cached";
    let bound = site.named("ssh HOST true");
    let target = Target::AtMost(1.3, 1.1);
    bench.add(Subject::new(name, "ms", bound, target), |runner| {
        let theirs = runner.drain(&mut site.ssh(site.first(), "true"))?.seconds;
        Ok((site.first_byte(runner)? * 1e3, theirs * 1e3))
    })
}

/// Measures the upload of a missing agent, and the first task on a host that lacks it, against copying the agent's file.
fn copies(bench: &mut Bench, site: &Site<'_>) -> io::Result<()> {
    let agents = binaries::find(Executable::Agent).map_err(|error| io::Error::other(error.reason))?;
    let forget: Vec<String> = agents.iter().map(|agent| script::forget(&agent.hash)).collect();
    let forget = format!("exec /bin/sh -c {}", script::quote(&forget.join("; ")));
    let first_byte_on_new_host = |runner: &Runner| {
        runner.drain(&mut site.ssh(site.first(), &forget))?;
        site.first_byte(runner)
    };
    let agent = site.agent(&agents)?;
    let bytes = fs::metadata(agent)?.len() as f64;
    let baseline = site.named("ssh HOST 'cat > f'");
    bench.add(Subject::new("agent upload", "MB/s", &baseline, Target::AtLeast(0.8, 1.0)), |runner| {
        let warm = site.first_byte(runner)?;
        let login = runner.drain(&mut site.ssh(site.first(), "true"))?.seconds;
        let theirs = site.copy(site.first(), agent, runner)? - login;
        let ours = first_byte_on_new_host(runner)? - warm;
        // A difference that is lost in noise counts as a millisecond.
        let rate = |seconds: f64| bytes / seconds.max(1e-3) / 1e6;
        Ok((rate(ours), rate(theirs)))
    })?;
    bench.add(Subject::new("time to first task, new host", "ms", &baseline, Target::AtMost(1.3, 1.0)), |runner| {
        Ok((first_byte_on_new_host(runner)? * 1e3, site.copy(site.first(), agent, runner)? * 1e3))
    })
}

/// Measures how fast the output of a task reaches titan's stdout.
fn streams(bench: &mut Bench, site: &Site<'_>) -> io::Result<()> {
    let bytes = site.bytes_for(STREAM_SPAN);
    let source = format!("head -c {bytes} /dev/zero");
    for (how, options) in [("", &[][..]), (", --line-buffer", &["--line-buffer"])] {
        let name = format!("task output download{how}");
        let bound = site.named("ssh HOST cat");
        let target = Target::AtLeast(0.8, 0.95);
        bench.add(Subject::new(name, "MB/s", bound, target), |runner| {
            let theirs = runner.drain(&mut site.ssh(site.first(), &source))?.seconds;
            let command = [options, &["--", "sh", "-c", &source, ":::", "1"]].concat();
            let ours = runner.drain(&mut site.map_first(runner, &command))?.seconds;
            Ok((bytes as f64 / ours / 1e6, bytes as f64 / theirs / 1e6))
        })?;
    }
    Ok(())
}

/// Measures the peak memory of an agent while a task writes as fast as its output is taken.
fn agents_memory(bench: &mut Bench, site: &Site<'_>) -> io::Result<()> {
    let bytes = site.bytes_for(STREAM_SPAN);
    let name = "peak agent memory during download";
    let bound = "idle agent";
    bench.add(Subject::new(name, "MB", bound, Target::Told), |runner| {
        Ok((site.agent_bytes(runner, bytes)? as f64 / 1e6, site.agent_bytes(runner, 0)? as f64 / 1e6))
    })
}

/// Measures how fast a file reaches all hosts, and titan's peak memory meanwhile.
fn blobs(bench: &mut Bench, site: &Site<'_>) -> io::Result<()> {
    let bytes = site.bytes_for(STREAM_SPAN);
    let all = site.hosts.len() as f64;
    let name = format!("file upload to {} host(s)", site.hosts.len());
    let bound = "ssh HOST 'cat > f' to all hosts concurrently";
    let target = Target::AtLeast(0.8, 0.95);
    let mut peaks = Vec::new();
    bench.add(Subject::new(name, "MB/s", bound, target), |runner| {
        let file = new_file(runner.folder(), bytes)?;
        let start = Instant::now();
        thread::scope(|scope| {
            let copies: Vec<_> = site.hosts.iter().map(|host| scope.spawn(|| site.copy(host, &file, runner))).collect();
            copies.into_iter().try_for_each(|copy| copy.join().expect("it calls only the system").map(drop))
        })?;
        let theirs = start.elapsed().as_secs_f64();
        let base = file.to_string_lossy();
        let base = base.replacen("/titan-bench", "/./titan-bench", 1);
        let mut words = vec!["map"];
        words.extend(site.place.iter().map(String::as_str));
        words.extend(["--each-host", "--base", &base, "--", "true"]);
        let ours = runner.drain(&mut runner.batch(&words))?;
        peaks.push(ours.peak_bytes as f64 / 1e6);
        Ok((all * bytes as f64 / ours.seconds / 1e6, all * bytes as f64 / theirs / 1e6))
    })?;
    let name = "peak titan memory during upload";
    let bound = "titan --version".to_owned();
    let mut peaks = peaks.into_iter();
    bench.add(Subject::new(name, "MB", bound, Target::Told), |runner| {
        let idle = runner.drain(Command::new(runner.titan_file()).arg("--version"))?.peak_bytes as f64 / 1e6;
        Ok((peaks.next().unwrap_or(idle), idle))
    })
}

/// Measures how soon a task ends after another one's failure has halted the batch, while the link is full.
fn cancels(bench: &mut Bench, site: &Site<'_>) -> io::Result<()> {
    let round_trip = site.round_trip_ms(&bench.runner)?;
    for (what, flow) in [("upload", Flow::FileThere), ("download", Flow::OutputHere)] {
        let name = format!("cancel latency during {what}");
        let bound = "round trip + 100 ms";
        let target = Target::AtMost(1.0, 0.5);
        bench.add(Subject::new(name, "ms", bound, target), |runner| {
            Ok((site.cancel(runner, flow)? * 1e3, round_trip + CANCEL_MS))
        })?;
    }
    Ok(())
}

impl<'a> Site<'a> {
    /// Selects the first hosts of a cluster that are reached by ssh, and measures the link. `file` is the cluster's file, if it has one.
    fn new(cluster: &'a Cluster, file: Option<&Path>, runner: &Runner) -> io::Result<Self> {
        let by_ssh = cluster.hosts.iter().filter(|host| matches!(host.reach, Reach::Ssh { .. }));
        let hosts: Vec<&Host> = by_ssh.take(BLOB_HOSTS).collect();
        if hosts.is_empty() {
            return Err(io::Error::other("none of the selected hosts uses SSH"));
        }
        let mut place = Vec::new();
        if let Some(file) = file {
            place.push(format!("--cluster={}", std::path::absolute(file)?.display()));
        }
        let mut first_place = place.clone();
        let names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
        first_place.push(format!("--hosts={}", names[0]));
        place.push(format!("--hosts={}", names.join(",")));
        let mut site = Self { cluster, hosts, place, first_place, rate: 0.0 };
        let probe = runner.drain(&mut site.ssh(site.first(), &format!("head -c {PROBE_BYTES} /dev/zero")))?;
        site.rate = PROBE_BYTES as f64 / (probe.seconds - probe.first).max(1e-3);
        Ok(site)
    }

    fn first(&self) -> &Host {
        self.hosts[0]
    }

    fn named(&self, command: &str) -> String {
        command.replace("HOST", &self.first().name)
    }

    fn bytes_for(&self, span: Duration) -> u64 {
        ((self.rate * span.as_secs_f64()) as u64).clamp(1 << 20, MOST_BYTES)
    }

    /// Returns a command of plain ssh, with a login of its own.
    fn ssh(&self, host: &Host, remote: &str) -> Command {
        let mut command = Command::new(SSH);
        command.args(["-T", "-o", "ControlPath=none"]);
        command.args(Destination::of(host).arguments(&self.cluster.ssh)).arg(remote).stdin(Stdio::null());
        command
    }

    /// Returns the words of a titan command that concerns the first host alone.
    fn words<'w>(&'w self, command: &'w str, words: &[&'w str]) -> Vec<&'w str> {
        [command].into_iter().chain(self.first_place.iter().map(String::as_str)).chain(words.iter().copied()).collect()
    }

    /// Returns `titan map` on the first host alone.
    fn map_first(&self, runner: &Runner, words: &[&str]) -> Command {
        runner.batch(&self.words("map", words))
    }

    fn first_byte(&self, runner: &Runner) -> io::Result<f64> {
        let words = ["--line-buffer", "--", "echo", ":::", "1"];
        Ok(runner.drain(&mut self.map_first(runner, &words))?.first)
    }

    /// Returns the peak memory of the first host's agent after a task has written `bytes` to stderr.
    fn agent_bytes(&self, runner: &Runner, bytes: u64) -> io::Result<u64> {
        let script = format!("head -c {bytes} /dev/zero >&2; cat /proc/$PPID/status");
        let output = self.map_first(runner, &["--", "sh", "-c", &script, ":::", "1"]).stderr(Stdio::null()).output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!("titan map failed: {}", output.status)));
        }
        memory::peak_in(&String::from_utf8_lossy(&output.stdout))
            .ok_or_else(|| io::Error::other("cannot read the memory usage of the remote agent"))
    }

    /// Returns the file that the first host gets as its agent.
    fn agent<'b>(&self, agents: &'b [Binary]) -> io::Result<&'b Path> {
        let output = self.ssh(self.first(), "uname -sm").output()?;
        let uname = String::from_utf8_lossy(&output.stdout);
        let agent = agents.iter().find(|agent| uname.trim_end().ends_with(agent.uname));
        agent.map(|agent| agent.path.as_path()).ok_or_else(|| io::Error::other("no agent is installed for the host"))
    }

    /// Uploads a file with plain ssh, and returns the seconds that it took.
    fn copy(&self, host: &Host, file: &Path, runner: &Runner) -> io::Result<f64> {
        let mut command = self.ssh(host, "cat > .titan-bench && rm .titan-bench");
        runner.drain(command.stdin(File::open(file)?)).map(|drained| drained.seconds)
    }

    fn round_trip_ms(&self, runner: &Runner) -> io::Result<f64> {
        let ran = runner.titan(&self.words("hosts", &["--json"]), "")?;
        let told: Value = serde_json::from_slice(&ran.stdout).map_err(io::Error::other)?;
        Ok(told["hosts"][0]["round_trip_seconds"].as_f64().unwrap_or_default() * 1e3)
    }

    /// Measures the seconds from the reported failure of one task to the end of another one that is cancelled for it.
    fn cancel(&self, runner: &Runner, flow: Flow) -> io::Result<f64> {
        let bytes = self.bytes_for(STREAM_SPAN * 3);
        let shells = format!(
            "case {{}} in 1) exec sleep 600;; 2) sleep {FULL_SPAN}; exit 1;; *) exec head -c {} /dev/zero;; esac",
            if matches!(flow, Flow::OutputHere) { bytes } else { 0 },
        );
        let mut words = vec!["--progress", "json", "--halt", "now,fail=1", "-j3"];
        let file = new_file(runner.folder(), if matches!(flow, Flow::FileThere) { bytes } else { 1 })?;
        // Each task is given a file of its own. Only the third one's has content; the other two are empty.
        let pattern = runner.folder().join("./blob-{}").to_string_lossy().into_owned();
        fs::rename(&file, runner.folder().join("blob-3"))?;
        for other in ["blob-1", "blob-2"] {
            fs::write(runner.folder().join(other), "")?;
        }
        words.extend(["-i", &pattern, "-s", &shells, ":::", "1", "2", "3"]);
        let mut child = self.map_first(runner, &words).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let told = BufReader::new(child.stderr.take().expect("it is piped"));
        let mut failed = None;
        let mut span = None;
        for line in told.lines().map_while(Result::ok) {
            let event: Value = serde_json::from_str(&line).unwrap_or_default();
            match (event["type"].as_str(), event["task"].as_u64(), event["state"].as_str()) {
                (Some("task"), Some(1), Some("FAILED")) => failed = Some(Instant::now()),
                (Some("task"), Some(0), Some("CANCELLED")) => span = failed.map(|at| at.elapsed()),
                _ => {}
            }
        }
        child.wait()?;
        let span = span.ok_or_else(|| io::Error::other("no task was cancelled during the transfer"))?;
        Ok(span.as_secs_f64())
    }
}

/// Makes a file of random bytes, which no host can have yet.
fn new_file(folder: &Path, bytes: u64) -> io::Result<PathBuf> {
    let path = folder.join("blob");
    let mut random = File::open("/dev/urandom")?.take(bytes);
    io::copy(&mut random, &mut File::create(&path)?)?;
    Ok(path)
}
