//! Benchmarks Titan against plain `ssh` on the same hosts: startup, agent upload, task output download, file upload,
//! and cancellation latency on a saturated link.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use titan_config::cluster::{Cluster, ConnectionMethod, Host};
use titan_launch::binaries::{ExecutableKind, HostBinary};
use titan_launch::ssh::options::{SSH, SshDestination};
use titan_launch::{binaries, script};
use titan_proto::shell;

use crate::metric::{MetricSpec, Threshold};
use crate::process::ProcessStats;
use crate::runner::CommandRunner;
use crate::{Bench, BenchHosts, memory, workloads};

/// Size of the download that estimates the link's bandwidth.
const PROBE_BYTES: u64 = 4 << 20;
/// Transfers are sized to take about this long.
const TRANSFER_DURATION: Duration = Duration::from_secs(2);
const MAX_TRANSFER_BYTES: u64 = 512 << 20;
/// Maximum number of hosts in the concurrent upload benchmark.
const MAX_HOSTS: usize = 4;
/// The budget for cancelling a task, on top of one round trip.
const CANCEL_BUDGET_MS: f64 = 100.0;
/// How long the failing task in the cancellation benchmark sleeps before it exits. The delay gives the transfer time to
/// saturate the link.
const FAIL_DELAY_SECS: &str = "1.5";

/// The hosts being benchmarked. Builds the `ssh` and `titan` commands that run on them.
struct SshHosts<'a> {
    cluster: &'a Cluster,
    hosts: Vec<&'a Host>,
    /// The `titan` arguments that select all hosts.
    all_hosts_args: Vec<String>,
    /// The `titan` arguments that select only the first host.
    first_host_args: Vec<String>,
    /// The bandwidth of plain `ssh` from the first host.
    download_bytes_per_second: f64,
}

/// The transfer that saturates the link while a task is cancelled.
#[derive(Clone, Copy)]
enum TransferKind {
    FileUpload,
    OutputDownload,
}

/// Runs the SSH benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench, bench_hosts: &BenchHosts) -> io::Result<()> {
    let ssh_hosts = SshHosts::new(&bench_hosts.cluster, bench_hosts.cluster_file.as_deref())?;
    measure_startup(bench, &ssh_hosts)?;
    measure_agent_upload(bench, &ssh_hosts)?;
    measure_output_download(bench, &ssh_hosts)?;
    measure_agent_memory(bench, &ssh_hosts)?;
    measure_file_upload(bench, &ssh_hosts)?;
    measure_cancel_latency(bench, &ssh_hosts)
}

/// Measures the time to the first byte of task output when the agent is already cached on the host.
fn measure_startup(bench: &mut Bench, ssh_hosts: &SshHosts<'_>) -> io::Result<()> {
    let name = "time to first task, agent cached";
    let baseline_name = ssh_hosts.substitute_host_name("ssh HOST true");
    let threshold = Threshold::AtMost(2.0, 1.1);
    bench.measure(MetricSpec::new(name, "ms", baseline_name, threshold), |runner| {
        let ssh_seconds = ProcessStats::measure(&mut ssh_hosts.ssh_command(ssh_hosts.first_host(), "true"))?.seconds;
        Ok((ssh_hosts.seconds_to_first_byte(runner)? * 1e3, ssh_seconds * 1e3))
    })
}

/// Measures the agent's upload rate and the time to the first task on a host with no cached agent. The baseline uploads
/// the agent binary with plain `ssh`.
fn measure_agent_upload(bench: &mut Bench, ssh_hosts: &SshHosts<'_>) -> io::Result<()> {
    let agents = binaries::load_binaries(ExecutableKind::Agent).map_err(|error| io::Error::other(error.reason))?;
    let remove_commands: Vec<String> =
        agents.iter().map(|agent| script::remove_agent_command(&agent.file.hash)).collect();
    let remove_agents_script = format!("exec /bin/sh -c {}", shell::quote(&remove_commands.join("; ")));
    let time_first_byte_without_agent = |runner: &CommandRunner| {
        ProcessStats::measure(&mut ssh_hosts.ssh_command(ssh_hosts.first_host(), &remove_agents_script))?;
        ssh_hosts.seconds_to_first_byte(runner)
    };
    let agent_path = ssh_hosts.agent_path(&agents)?;
    let agent_bytes = fs::metadata(agent_path)?.len() as f64;
    let baseline_name = ssh_hosts.substitute_host_name("ssh HOST 'cat > f'");
    bench.measure(MetricSpec::new("agent upload", "MB/s", &baseline_name, Threshold::AtLeast(0.5, 1.0)), |runner| {
        // Subtract the fixed cost from each measurement, so that only the upload time remains.
        let cached_seconds = ssh_hosts.seconds_to_first_byte(runner)?;
        let login_seconds = ProcessStats::measure(&mut ssh_hosts.ssh_command(ssh_hosts.first_host(), "true"))?.seconds;
        let ssh_seconds = ssh_hosts.time_ssh_upload(ssh_hosts.first_host(), agent_path)? - login_seconds;
        let titan_seconds = time_first_byte_without_agent(runner)? - cached_seconds;
        // Noise can make the time difference zero or negative, so clamp it to at least 1 ms.
        let megabytes_per_second = |seconds: f64| agent_bytes / seconds.max(1e-3) / 1e6;
        Ok((megabytes_per_second(titan_seconds), megabytes_per_second(ssh_seconds)))
    })?;
    bench.measure(
        MetricSpec::new("time to first task, new host", "ms", &baseline_name, Threshold::AtMost(2.0, 1.0)),
        |runner| {
            Ok((
                time_first_byte_without_agent(runner)? * 1e3,
                ssh_hosts.time_ssh_upload(ssh_hosts.first_host(), agent_path)? * 1e3,
            ))
        },
    )
}

/// Measures the throughput from a remote task's stdout to Titan's stdout.
fn measure_output_download(bench: &mut Bench, ssh_hosts: &SshHosts<'_>) -> io::Result<()> {
    let transfer_size = ssh_hosts.transfer_size_for(TRANSFER_DURATION);
    let producer_command = workloads::print_command(transfer_size);
    for (name_suffix, options) in [("", ""), (", --line-buffer", "--line-buffer")] {
        let name = format!("task output download{name_suffix}");
        let baseline_name = ssh_hosts.substitute_host_name("ssh HOST cat");
        let threshold = Threshold::AtLeast(0.5, 0.95);
        bench.measure(MetricSpec::new(name, "MB/s", baseline_name, threshold), |runner| {
            let ssh_seconds =
                ProcessStats::measure(&mut ssh_hosts.ssh_command(ssh_hosts.first_host(), &producer_command))?.seconds;
            let workload = workloads::with_options(&workloads::single_task(&producer_command), options);
            let titan_seconds = ssh_hosts.run_on_first_host(runner, &workload)?.seconds;
            Ok((transfer_size as f64 / titan_seconds / 1e6, transfer_size as f64 / ssh_seconds / 1e6))
        })?;
    }
    Ok(())
}

/// Measures an agent's peak memory while a task produces output as fast as the link can carry it.
fn measure_agent_memory(bench: &mut Bench, ssh_hosts: &SshHosts<'_>) -> io::Result<()> {
    let transfer_size = ssh_hosts.transfer_size_for(TRANSFER_DURATION);
    let name = "peak agent memory during download";
    let baseline_name = "idle agent";
    bench.measure(MetricSpec::new(name, "MB", baseline_name, Threshold::Informational), |runner| {
        Ok((
            ssh_hosts.agent_peak_bytes(runner, transfer_size)? as f64 / 1e6,
            ssh_hosts.agent_peak_bytes(runner, 0)? as f64 / 1e6,
        ))
    })
}

/// Measures the rate of uploading a file to all hosts, and Titan's peak memory during the upload.
fn measure_file_upload(bench: &mut Bench, ssh_hosts: &SshHosts<'_>) -> io::Result<()> {
    let transfer_size = ssh_hosts.transfer_size_for(TRANSFER_DURATION);
    let host_count = ssh_hosts.hosts.len() as f64;
    let name = format!("file upload to {} host(s)", ssh_hosts.hosts.len());
    let baseline_name = "ssh HOST 'cat > f' to all hosts concurrently";
    let threshold = Threshold::AtLeast(0.5, 0.95);
    let mut peaks_mb = Vec::new();
    bench.measure(MetricSpec::new(name, "MB/s", baseline_name, threshold), |runner| {
        let file_path = create_random_file(runner.temp_dir(), transfer_size)?;
        let start = Instant::now();
        thread::scope(|scope| {
            let uploads: Vec<_> = ssh_hosts
                .hosts
                .iter()
                .map(|host| scope.spawn(|| ssh_hosts.time_ssh_upload(host, &file_path)))
                .collect();
            uploads
                .into_iter()
                .try_for_each(|upload| upload.join().expect("the upload thread does not panic").map(drop))
        })?;
        let ssh_seconds = start.elapsed().as_secs_f64();
        let upload_path = file_path.to_string_lossy();
        // Titan uploads `DIR/./PATH` as the relative path `PATH`. `--base` uploads the file once per host.
        let upload_path = upload_path.replacen("/titan-bench", "/./titan-bench", 1);
        let mut args = vec!["map"];
        args.extend(ssh_hosts.all_hosts_args.iter().map(String::as_str));
        args.extend(["--each-host", "--base", &upload_path, "--", "true"]);
        let titan_stats = ProcessStats::measure(&mut runner.batch_command(&args))?;
        peaks_mb.push(titan_stats.peak_bytes as f64 / 1e6);
        Ok((
            host_count * transfer_size as f64 / titan_stats.seconds / 1e6,
            host_count * transfer_size as f64 / ssh_seconds / 1e6,
        ))
    })?;
    let name = "peak titan memory during upload";
    let baseline_name = "a batch without files";
    // Reuse the peaks that were recorded during the uploads above, one per run.
    let mut peaks_mb = peaks_mb.into_iter();
    bench.measure(MetricSpec::new(name, "MB", baseline_name, Threshold::Informational), |runner| {
        let idle_mb = ssh_hosts.run_on_first_host(runner, workloads::FIRST_OUTPUT)?.peak_bytes as f64 / 1e6;
        Ok((peaks_mb.next().unwrap_or(idle_mb), idle_mb))
    })
}

/// Measures how quickly `--halt` cancels a running task while the link is saturated.
fn measure_cancel_latency(bench: &mut Bench, ssh_hosts: &SshHosts<'_>) -> io::Result<()> {
    let round_trip_ms = ssh_hosts.round_trip_ms(&bench.runner)?;
    for (direction, transfer) in [("upload", TransferKind::FileUpload), ("download", TransferKind::OutputDownload)] {
        let name = format!("cancel latency during {direction}");
        let baseline_name = "round trip + 100 ms";
        let threshold = Threshold::AtMost(2.0, 0.5);
        bench.measure(MetricSpec::new(name, "ms", baseline_name, threshold), |runner| {
            Ok((ssh_hosts.time_cancellation(runner, transfer)? * 1e3, round_trip_ms + CANCEL_BUDGET_MS))
        })?;
    }
    Ok(())
}

impl<'a> SshHosts<'a> {
    /// Selects up to [`MAX_HOSTS`] SSH hosts from `cluster`, and measures the bandwidth from the first one.
    fn new(cluster: &'a Cluster, cluster_file: Option<&Path>) -> io::Result<Self> {
        let ssh_reachable_hosts =
            cluster.hosts.iter().filter(|host| matches!(host.reach, ConnectionMethod::Ssh { .. }));
        let hosts: Vec<&Host> = ssh_reachable_hosts.take(MAX_HOSTS).collect();
        if hosts.is_empty() {
            return Err(io::Error::other("none of the selected hosts uses SSH"));
        }
        let mut all_hosts_args = Vec::new();
        if let Some(file) = cluster_file {
            all_hosts_args.push(format!("--cluster={}", std::path::absolute(file)?.display()));
        }
        let mut first_host_args = all_hosts_args.clone();
        let host_names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
        first_host_args.push(format!("--hosts={}", host_names[0]));
        all_hosts_args.push(format!("--hosts={}", host_names.join(",")));
        let mut ssh_hosts = Self { cluster, hosts, all_hosts_args, first_host_args, download_bytes_per_second: 0.0 };
        let probe = ProcessStats::measure(
            &mut ssh_hosts.ssh_command(ssh_hosts.first_host(), &workloads::print_command(PROBE_BYTES)),
        )?;
        ssh_hosts.download_bytes_per_second = PROBE_BYTES as f64 / (probe.seconds - probe.first_byte_seconds).max(1e-3);
        Ok(ssh_hosts)
    }

    fn first_host(&self) -> &Host {
        self.hosts[0]
    }

    /// Replaces the `HOST` placeholder in `command` with the first host's name.
    fn substitute_host_name(&self, command: &str) -> String {
        command.replace("HOST", &self.first_host().name)
    }

    /// Returns the size in bytes of a transfer that takes about `duration`.
    fn transfer_size_for(&self, duration: Duration) -> u64 {
        ((self.download_bytes_per_second * duration.as_secs_f64()) as u64).clamp(1 << 20, MAX_TRANSFER_BYTES)
    }

    /// Builds a plain `ssh` command. Connection sharing is disabled, so every command performs a full login.
    fn ssh_command(&self, host: &Host, remote_command: &str) -> Command {
        let mut command = Command::new(SSH);
        command.args(["-T", "-o", "ControlPath=none"]);
        command
            .args(SshDestination::from_host(host).non_interactive_arguments(&self.cluster.ssh))
            .arg(remote_command)
            .stdin(Stdio::null());
        command
    }

    /// Returns the arguments that run a `titan` subcommand on the first host only.
    fn args_for_first_host<'w>(&'w self, subcommand: &'w str, args: &[&'w str]) -> Vec<&'w str> {
        [subcommand]
            .into_iter()
            .chain(self.first_host_args.iter().map(String::as_str))
            .chain(args.iter().copied())
            .collect()
    }

    /// Builds a `titan map` command that runs on the first host only.
    fn map_command_for_first_host(&self, runner: &CommandRunner, args: &[&str]) -> Command {
        runner.batch_command(&self.args_for_first_host("map", args))
    }

    /// Measures the time from starting `titan map` until the first byte of its task's output arrives.
    fn seconds_to_first_byte(&self, runner: &CommandRunner) -> io::Result<f64> {
        Ok(self.run_on_first_host(runner, workloads::FIRST_OUTPUT)?.first_byte_seconds)
    }

    fn run_on_first_host(&self, runner: &CommandRunner, workload: &str) -> io::Result<ProcessStats> {
        let args: Vec<&str> = workload.split_whitespace().collect();
        ProcessStats::measure(&mut runner.batch_command(&self.args_for_first_host(args[0], &args[1..])))
    }

    /// Returns the peak memory of the first host's agent after a task has written `output_len` bytes to stderr.
    fn agent_peak_bytes(&self, runner: &CommandRunner, output_len: u64) -> io::Result<u64> {
        // The task's parent process is the agent.
        let script = format!("{} >&2; cat /proc/$PPID/status", workloads::print_command(output_len));
        let output = self
            .map_command_for_first_host(runner, &["--", "sh", "-c", &script, ":::", "1"])
            .stderr(Stdio::null())
            .output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!("titan map failed: {}", output.status)));
        }
        memory::parse_peak_bytes(&String::from_utf8_lossy(&output.stdout))
            .ok_or_else(|| io::Error::other("cannot read the memory usage of the remote agent"))
    }

    /// Returns the path of the agent binary that matches the first host's platform.
    fn agent_path<'b>(&self, agents: &'b [HostBinary]) -> io::Result<&'b Path> {
        let output = self.ssh_command(self.first_host(), "uname -sm").output()?;
        let uname = String::from_utf8_lossy(&output.stdout);
        let agent = agents.iter().find(|agent| uname.trim_end().ends_with(agent.uname));
        agent.map(|agent| agent.path.as_path()).ok_or_else(|| io::Error::other("no agent is installed for the host"))
    }

    /// Uploads a file with plain `ssh`, and returns the elapsed time in seconds.
    fn time_ssh_upload(&self, host: &Host, file_path: &Path) -> io::Result<f64> {
        let mut command = self.ssh_command(host, "cat > .titan-bench && rm .titan-bench");
        ProcessStats::measure(command.stdin(File::open(file_path)?)).map(|stats| stats.seconds)
    }

    fn round_trip_ms(&self, runner: &CommandRunner) -> io::Result<f64> {
        let mut command = Command::new(runner.titan_path());
        command.args(self.args_for_first_host("hosts", &["--json"])).env_remove("TITAN_CLUSTER");
        let stats = ProcessStats::measure(command.current_dir(runner.temp_dir()).stdin(Stdio::null()))?;
        let report: Value = serde_json::from_slice(stats.stdout.as_bytes())?;
        Ok(report["hosts"][0]["round_trip_seconds"].as_f64().unwrap_or_default() * 1e3)
    }

    /// Measures the time from one task's reported failure to the resulting cancellation of another task, in seconds.
    fn time_cancellation(&self, runner: &CommandRunner, transfer: TransferKind) -> io::Result<f64> {
        let transfer_size = self.transfer_size_for(TRANSFER_DURATION * 3);
        // The script runs as three tasks. Task 0 (value 1) sleeps until it is cancelled. Task 1 (value 2) fails, which
        // triggers `--halt`. Task 2 (value 3) saturates the link with its input or its output.
        let script = format!(
            "case {{}} in 1) exec sleep 600;; 2) sleep {FAIL_DELAY_SECS}; exit 1;; *) exec {};; esac",
            workloads::print_command(if matches!(transfer, TransferKind::OutputDownload) { transfer_size } else { 0 }),
        );
        let mut args = vec!["--progress", "json", "--halt", "now,fail=1", "-j3"];
        let file_path = create_random_file(
            runner.temp_dir(),
            if matches!(transfer, TransferKind::FileUpload) { transfer_size } else { 1 },
        )?;
        // Each task has its own input file. Only the last task performs the transfer, so the other two files are empty.
        let input_pattern = runner.temp_dir().join("./blob-{}").to_string_lossy().into_owned();
        fs::rename(&file_path, runner.temp_dir().join("blob-3"))?;
        for file_name in ["blob-1", "blob-2"] {
            fs::write(runner.temp_dir().join(file_name), "")?;
        }
        args.extend(["-i", &input_pattern, "-s", &script, ":::", "1", "2", "3"]);
        let mut child =
            self.map_command_for_first_host(runner, &args).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let stderr = BufReader::new(child.stderr.take().expect("stderr is piped"));
        let mut failed_at = None;
        let mut latency = None;
        for line in stderr.lines().map_while(Result::ok) {
            let event: Value = serde_json::from_str(&line).unwrap_or_default();
            match (event["type"].as_str(), event["task"].as_u64(), event["state"].as_str()) {
                (Some("task"), Some(1), Some("FAILED")) => failed_at = Some(Instant::now()),
                (Some("task"), Some(0), Some("CANCELLED")) => {
                    latency = failed_at.map(|failure_time| failure_time.elapsed());
                }
                _ => {}
            }
        }
        child.wait()?;
        let latency = latency.ok_or_else(|| io::Error::other("no task was cancelled during the transfer"))?;
        Ok(latency.as_secs_f64())
    }
}

/// Creates a file of `len` random bytes, so that no host has its content cached.
fn create_random_file(dir: &Path, len: u64) -> io::Result<PathBuf> {
    let path = dir.join("blob");
    let mut random_source = File::open("/dev/urandom")?.take(len);
    io::copy(&mut random_source, &mut File::create(&path)?)?;
    Ok(path)
}
