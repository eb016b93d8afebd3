//! `titan hosts`: probes all hosts concurrently without uploading anything, and prints hints for the unusable ones.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use titan_agent::gpu::detect::{GpuDevice, GpuInventory, GpuVendor};
use titan_config::cluster::{Cluster, ConnectionMethod, Host};
use titan_config::text::{display_width, printable};
use titan_config::units::{human_duration, human_size};
use titan_control::client::{ConnectivitySurvey, survey_connectivity};
use titan_launch::allocation::{AllocationTerms, Allocator};
use titan_launch::bootstrap::AgentSettings;
use titan_launch::each_host::{HostResult, on_each_host};
use titan_launch::{HostShell, LaunchContext, LaunchError, Launcher, bootstrap, launcher_for, script};
use titan_platform::machine;
use titan_spec::hosts::{DEFAULT_HOST_SUMMARY, HostSelection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::signals::SignalListener;
use crate::stdio::print;

/// Check each host's connectivity, latency and resources, without uploading anything
#[derive(Debug, Args)]
#[command(after_help = HOSTS_EXAMPLES)]
pub(crate) struct HostsArgs {
    #[command(flatten)]
    hosts: HostOptions,
    /// Also check which hosts can reach each other, and which would manage a detached batch
    #[arg(long = "detach", value_name = "DETACH", help_heading = "Output")]
    check_detach: bool,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const HOSTS_EXAMPLES: &str = "\
Examples:
  titan hosts                                    Check the hosts in ./cluster.toml
  titan hosts --hosts render1,me@10.0.0.7:2222   Check the listed hosts

Exit codes: 0 if all hosts are usable, 1 if only some are, 3 if none is.";

/// Number of round trips to measure per host. The shortest is reported.
const ROUND_TRIP_SAMPLES: usize = 3;

/// Number of terminal columns that the output must fit.
const MAX_WIDTH: usize = 80;
/// Width that the other columns of the table leave for a host's name.
const MAX_NAME_WIDTH: usize = 20;

/// The result of successfully probing a host.
#[derive(Debug, Clone)]
struct HostProbe {
    login_time: Duration,
    round_trip_time: Duration,
    /// Key-value pairs, such as `cores` and `memory_kib`, printed by the shell script that probes the host.
    facts: BTreeMap<String, String>,
    is_local: bool,
}

impl HostProbe {
    /// Returns whether the agent binary is cached on the host, or `None` for the local host, which needs no upload.
    fn is_agent_cached(&self) -> Option<bool> {
        // The `cached` fact is either the cache directory or `no`.
        (!self.is_local).then(|| self.facts.get("cached").is_some_and(|dir| dir != "no"))
    }

    /// Returns a fact as printable text, which is empty if the fact is unknown.
    fn fact(&self, key: &str) -> String {
        self.facts.get(key).map(|value| printable(value)).unwrap_or_default()
    }

    fn gpus(&self) -> Vec<GpuDevice> {
        GpuInventory::parse(self.facts.get("gpus").map_or("", String::as_str).split(script::LINE_SEPARATOR)).devices
    }
}

pub(super) fn run(args: &HostsArgs) -> Result<u8, CliError> {
    let HostSelection { summary, cluster, .. } = args.hosts.select()?;
    if !args.json {
        crate::stdio::print_stderr(&format!("titan: {}", summary.as_deref().unwrap_or(DEFAULT_HOST_SUMMARY)));
    }
    let survey = if args.check_detach && cluster.hosts.iter().any(|host| host.reach != ConnectionMethod::Local) {
        Some(titan_engine::runtime::block_on(async {
            let mut signals = SignalListener::install()?;
            let mut print_notice = |line: &str| crate::stdio::print_stderr(&format!("titan: {line}"));
            tokio::select! {
                survey = survey_connectivity(&cluster, &mut print_notice) => Ok(survey?),
                reason = signals.next() => Err(CliError::silent(exit::for_shutdown(reason))),
            }
        })?)
    } else {
        None
    };
    probe_and_print(&cluster, args.json, survey.as_ref())
}

/// Probes the hosts of a cluster, prints the results, and returns the exit code. Also prints the connectivity between
/// the hosts if `survey` is set.
pub(super) fn probe_and_print(
    cluster: &Cluster,
    as_json: bool,
    survey: Option<&ConnectivitySurvey>,
) -> Result<u8, CliError> {
    let results = probe_each_host(cluster)?;
    let usable_count = results.iter().filter(|(_, result)| result.is_ok()).count();
    if as_json {
        let survey_json = survey.map(|ConnectivitySurvey { unreachable_peers, manager_host_names }| {
            let hosts: Vec<Value> =
                unreachable_peers.iter().map(|(host, peers)| json!({"host": host, "unreachable": peers})).collect();
            json!({"managers": manager_host_names, "hosts": hosts})
        });
        let hosts: Vec<Value> = results.iter().map(host_json).collect();
        crate::stdio::print_json("hosts", json!({"hosts": hosts, "detached": survey_json}))?
    } else {
        print(format_table(&results) + &survey.map(format_survey).unwrap_or_default())?
    };
    Ok(match usable_count {
        usable_count if usable_count == results.len() => exit::SUCCESS,
        0 => exit::NO_WORKERS,
        // Only some hosts are usable. This partial failure uses the same exit code as a batch with failed tasks.
        _ => exit::TASKS_FAILED,
    })
}

/// Probes all hosts. If a pool of Slurm nodes or Kubernetes pods has several identical hosts, only the first is
/// allocated and probed, and the others share its result.
fn probe_each_host(cluster: &Cluster) -> Result<Vec<HostResult<HostProbe>>, CliError> {
    let mut hosts_to_probe: Vec<Host> = Vec::new();
    // Returns the index in `hosts_to_probe` of the host whose result applies to `host`.
    let mut find_or_add_probe = |host: &Host| {
        let is_identical =
            |previous: &Host| host.pool().is_some() && (previous.pool(), &previous.reach) == (host.pool(), &host.reach);
        if !hosts_to_probe.last().is_some_and(is_identical) {
            hosts_to_probe.push(host.clone());
        }
        hosts_to_probe.len() - 1
    };
    let probe_indices: Vec<usize> = cluster.hosts.iter().map(&mut find_or_add_probe).collect();
    let cluster_to_probe = cluster.with_hosts(hosts_to_probe);
    let results = run_on_each_host(&cluster_to_probe, "hosts", |host, context| async move {
        probe_and_release(&host, &context).await
    })?;
    Ok(cluster
        .hosts
        .iter()
        .zip(probe_indices)
        .map(|(host, index)| (host.name.clone(), results[index].1.clone()))
        .collect())
}

/// Formats the hosts that would manage a detached batch, and the hosts that cannot reach each other.
fn format_survey(ConnectivitySurvey { unreachable_peers, manager_host_names }: &ConnectivitySurvey) -> String {
    let join_names = |hosts: &[String]| hosts.iter().map(|host| printable(host)).collect::<Vec<_>>().join(", ");
    let mut text =
        format!("\n{}", wrap(&format!("a detached batch would be managed by {}", join_names(manager_host_names))));
    for (host, peers) in unreachable_peers.iter().filter(|(_, peers)| !peers.is_empty()) {
        text += &wrap(&format!("  {} cannot reach {}", printable(host), join_names(peers)));
    }
    text
}

/// Runs `action` on all hosts concurrently. Fails if a signal arrives first.
///
/// `purpose` is used to name temporary resources, such as the directory for SSH control sockets.
pub(super) fn run_on_each_host<T, F>(
    cluster: &Cluster,
    purpose: &str,
    action: impl Fn(Host, Arc<LaunchContext>) -> F + Clone + Send + Sync + 'static,
) -> Result<Vec<HostResult<T>>, CliError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, LaunchError>> + Send,
{
    let context = Arc::new(LaunchContext::new(cluster, &format!("{purpose}-{}", std::process::id()), None)?);
    titan_engine::runtime::block_on(async {
        let mut signals = SignalListener::install()?;
        tokio::select! {
            results = on_each_host(cluster, &context, action) => Ok(results),
            reason = signals.next() => Err(CliError::silent(exit::for_shutdown(reason))),
        }
    })
}

/// Probes a host, then releases the Slurm node or Kubernetes pod that was allocated for the probe, if any.
async fn probe_and_release(host: &Host, context: &LaunchContext) -> Result<HostProbe, LaunchError> {
    let launcher = launcher_for(host, &context.ssh);
    let result = probe_host(host, &*launcher, context).await;
    if let Some(allocator) = launcher.allocator() {
        allocator.release(context).await;
    }
    result
}

async fn probe_host(host: &Host, launcher: &dyn Launcher, context: &LaunchContext) -> Result<HostProbe, LaunchError> {
    let mut shell = launcher.shell(context).await?;
    let mut facts = bootstrap::probe(&mut shell, &AgentSettings::from_host(host), &context.binaries).await?;
    if host.reach == ConnectionMethod::Local && host.agent.is_none() {
        add_local_facts(&mut facts);
    } else {
        // The host is only usable if there is an agent binary for its platform.
        context.binaries.ensure_available(host.agent.as_deref(), facts.get("uname").map_or("", String::as_str)).await?;
    }
    if let Some(allocation) = launcher.allocator().and_then(Allocator::terms) {
        limit_to_allocation(&mut facts, &allocation);
    }
    let round_trip_time = measure_round_trip(&mut shell).await?;
    Ok(HostProbe {
        login_time: shell.login_time,
        round_trip_time,
        facts,
        is_local: host.reach == ConnectionMethod::Local,
    })
}

/// Fills in the facts that the probe script cannot determine on a system without `/proc`.
fn add_local_facts(facts: &mut BTreeMap<String, String>) {
    let load = titan_platform::machine::load_average().ok().map(|average| ("load", format!("{average:.2}")));
    let local_facts =
        [("cores", machine::cores().to_string()), ("memory_kib", (machine::memory_bytes() >> 10).to_string())];
    for (key, value) in local_facts.into_iter().chain(load) {
        facts.entry(key.to_owned()).or_insert(value);
    }
}

/// Caps the cores and memory at the amounts that were allocated to Titan, because the probe script reports those of the
/// entire node.
fn limit_to_allocation(facts: &mut BTreeMap<String, String>, allocation: &AllocationTerms) {
    let limits =
        [("cores", allocation.cores.map(u64::from)), ("memory_kib", allocation.memory_bytes.map(|bytes| bytes >> 10))];
    for (key, limit) in limits.into_iter().filter_map(|(key, limit)| Some((key, limit?))) {
        let node_total = facts.get(key).and_then(|value| value.parse().ok());
        facts.insert(key.to_owned(), limit.min(node_total.unwrap_or(limit)).to_string());
    }
}

/// Returns the shortest round-trip time of an `echo` command in the host's shell.
async fn measure_round_trip(shell: &mut HostShell) -> Result<Duration, LaunchError> {
    let mut shortest = Duration::MAX;
    for _ in 0..ROUND_TRIP_SAMPLES {
        let started = Instant::now();
        let echo = async {
            shell.writer.write_all(b"echo\n").await?;
            shell.writer.flush().await?;
            shell.reader.read_u8().await
        };
        if let Err(error) = echo.await {
            return Err(LaunchError::shell_exited(&error.to_string(), ""));
        }
        shortest = shortest.min(started.elapsed());
    }
    Ok(shortest)
}

fn format_table(results: &[HostResult<HostProbe>]) -> String {
    let probes: Vec<(String, &HostProbe)> =
        results.iter().filter_map(|(name, result)| Some((printable(name), result.as_ref().ok()?))).collect();
    let mut text = String::new();
    if !probes.is_empty() {
        text += &format_measurements(&probes);
        text.push('\n');
        text += &format_property("System", &probes, describe_system);
        text += &format_property("GPUs", &probes, |probe| describe_gpus(&probe.gpus()));
        text += &format_property("Waiting for 'titan fetch'", &probes, |probe| {
            kib_fact_as_bytes(&probe.facts, "waiting_kib").map(human_size).unwrap_or_default()
        });
        if probes.len() < results.len() {
            text.push('\n');
        }
    }
    for (name, result) in results {
        if let Err(error) = result {
            let hint = error.hint.as_ref().map(|hint| format!("\n    {hint}")).unwrap_or_default();
            text.push_str(&format!("{}: {}{hint}\n", printable(name), error.reason));
        }
    }
    text
}

/// Formats a table with one row per host. A name that is too long for its column gets a line of its own.
fn format_measurements(probes: &[(String, &HostProbe)]) -> String {
    let is_long = |name: &str| display_width(name) > MAX_NAME_WIDTH;
    let header = ["HOST", "LOGIN", "ROUND TRIP", "CORES", "MEMORY", "LOAD", "AGENT"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(probes.iter().map(|(name, probe)| table_row(if is_long(name) { "" } else { name }, probe)));
    let names = std::iter::once("").chain(probes.iter().map(|(name, _)| name.as_str()));
    let mut text = String::new();
    for (name, line) in names.zip(align_columns(&rows).lines()) {
        let _ = if is_long(name) { writeln!(text, "{name}\n{line}") } else { writeln!(text, "{line}") };
    }
    text
}

/// Formats a property that is too long for a column. Each distinct value appears once, followed by its hosts unless all
/// hosts have it. Empty values are omitted.
fn format_property(label: &str, probes: &[(String, &HostProbe)], describe: fn(&HostProbe) -> String) -> String {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for (name, probe) in probes {
        let description = describe(probe);
        match groups.iter_mut().find(|(other, _)| *other == description) {
            Some((_, names)) => names.push(name),
            None => groups.push((description, vec![name])),
        }
    }
    let mut text = String::new();
    for (description, names) in groups.iter().filter(|(description, _)| !description.is_empty()) {
        let hosts = if groups.len() > 1 { format!(" on {}", names.join(", ")) } else { String::new() };
        text += &wrap(&format!("{label}: {description}{hosts}"));
    }
    text
}

/// Wraps a line at spaces to fit [`MAX_WIDTH`], and indents the continuation lines.
fn wrap(line: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in line.split(' ') {
        match lines.last_mut() {
            Some(last) if display_width(last) + 1 + display_width(word) <= MAX_WIDTH => last.extend([" ", word]),
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

fn describe_system(probe: &HostProbe) -> String {
    let parts = [probe.fact("system"), target_name(&probe.fact("uname"))];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

fn table_row(name: &str, probe: &HostProbe) -> Vec<String> {
    let memory = kib_fact_as_bytes(&probe.facts, "memory_kib").map(human_size).unwrap_or_default();
    let agent_status = match probe.is_agent_cached() {
        None => "built in",
        Some(true) => "cached",
        Some(false) => "not cached",
    };
    vec![
        name.to_owned(),
        human_duration(probe.login_time),
        human_duration(probe.round_trip_time),
        probe.fact("cores"),
        memory,
        probe.fact("load"),
        agent_status.to_owned(),
    ]
}

/// Summarizes the GPUs by model, as in `2 x NVIDIA A100 (40 GiB), 1 in use`.
fn describe_gpus(devices: &[GpuDevice]) -> String {
    let models = devices.chunk_by(|a, b| (&a.name, a.memory_bytes) == (&b.name, b.memory_bytes)).map(|group| {
        let memory = if group[0].memory_bytes == 0 {
            String::new()
        } else {
            format!(" ({})", human_size(group[0].memory_bytes))
        };
        format!("{} x {}{memory}", group.len(), printable(&group[0].name))
    });
    let in_use_count = devices.iter().filter(|device| device.is_in_use()).count();
    models.chain((in_use_count > 0).then(|| format!("{in_use_count} in use"))).collect::<Vec<_>>().join(", ")
}

fn gpu_json(device: &GpuDevice) -> Value {
    let vendor = match device.vendor {
        GpuVendor::Nvidia => "nvidia",
        GpuVendor::Amd => "amd",
    };
    json!({
        "vendor": vendor, "index": device.index, "name": device.name, "memory": device.memory_bytes,
        "memory_used": device.used_bytes, "in_use": device.is_in_use(),
    })
}

/// Returns the name of the build target that matches a host's `uname` output, or that output itself if none matches.
fn target_name(uname: &str) -> String {
    titan_launch::binaries::target_name(uname).map_or_else(|| uname.to_owned(), str::to_owned)
}

fn kib_fact_as_bytes(facts: &BTreeMap<String, String>, key: &str) -> Option<u64> {
    facts.get(key)?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

/// Formats rows as a table, padding each column to its widest cell.
pub(super) fn align_columns(rows: &[Vec<String>]) -> String {
    let column_width = |column: usize| rows.iter().map(|row| display_width(&row[column])).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].len()).map(column_width).collect();
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| {
            let padding = " ".repeat(width - display_width(cell));
            format!("{cell}{padding}")
        });
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

fn host_json((name, result): &HostResult<HostProbe>) -> Value {
    let probe = match result {
        Ok(probe) => probe,
        Err(error) => return json!({ "host": name, "usable": false, "reason": error.reason, "hint": error.hint }),
    };
    let fact = |key: &str| probe.facts.get(key).cloned();
    let numeric_fact = |key: &str| probe.facts.get(key).and_then(|value| value.parse::<f64>().ok());
    json!({
        "host": name,
        "usable": true,
        "reason": null,
        "hint": null,
        "login_seconds": probe.login_time.as_secs_f64(),
        "round_trip_seconds": probe.round_trip_time.as_secs_f64(),
        "system": fact("system"),
        "target": fact("uname").map(|uname| target_name(&uname)),
        "cores": numeric_fact("cores").map(|cores| cores as u64),
        "memory": kib_fact_as_bytes(&probe.facts, "memory_kib"),
        "load": numeric_fact("load"),
        "gpus": probe.gpus().iter().map(gpu_json).collect::<Vec<_>>(),
        "agent_cached": probe.is_agent_cached(),
        "waiting_bytes": kib_fact_as_bytes(&probe.facts, "waiting_kib").unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(name: &str, system: &str) -> HostResult<HostProbe> {
        let facts = [
            ("system", system),
            ("uname", "Linux x86_64"),
            ("cores", "128"),
            ("memory_kib", "1000000000"),
            ("load", "127.25"),
        ];
        let probe = HostProbe {
            login_time: Duration::from_millis(1250),
            round_trip_time: Duration::from_millis(120),
            facts: facts.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            is_local: false,
        };
        (name.to_owned(), Ok(probe))
    }

    #[test]
    fn table_fits_80_columns_without_truncation() {
        let debian = "Debian GNU/Linux 12 (bookworm)";
        let table = format_table(&[
            probed("render1.lab.test.org", debian),
            probed("ann@ec2-203-0-113-25.compute-1.example.com", debian),
            probed("render3", "Red Hat Enterprise Linux 9.4 (Plow)"),
        ]);
        assert!(table.lines().all(|line| line.len() <= 80), "{table}");
        insta::assert_snapshot!(table, @"
        HOST                  LOGIN  ROUND TRIP  CORES  MEMORY     LOAD    AGENT
        render1.lab.test.org  1.3 s  120 ms      128    953.7 GiB  127.25  not cached
        ann@ec2-203-0-113-25.compute-1.example.com
                              1.3 s  120 ms      128    953.7 GiB  127.25  not cached
        render3               1.3 s  120 ms      128    953.7 GiB  127.25  not cached

        System: Debian GNU/Linux 12 (bookworm), x86_64-linux on render1.lab.test.org,
          ann@ec2-203-0-113-25.compute-1.example.com
        System: Red Hat Enterprise Linux 9.4 (Plow), x86_64-linux on render3
        ");
    }
}
