//! `titan hosts`: looks at all hosts at once without copying anything to them, and says what to do about those that don't work.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use titan_agent::gpu::detect::{Device, Inventory, Vendor};
use titan_config::cluster::{Cluster, Host, Reach};
use titan_config::text::{columns, printable};
use titan_config::units::{human_duration, human_size};
use titan_control::client::{Survey, survey};
use titan_launch::allocation::{AllocationTerms, Allocator};
use titan_launch::bootstrap::Requirements;
use titan_launch::each_host::{Answer, on_each_host};
use titan_launch::{LaunchError, Launcher, Launching, Shell, bootstrap, launcher_for, script};
use titan_platform::machine;
use titan_spec::hosts::{DEFAULT, HostSelection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::signals::Signals;
use crate::tell::print;

/// Check each host's connectivity, latency and resources, without uploading anything
#[derive(Debug, Args)]
#[command(after_help = HOSTS_EXAMPLES)]
pub(crate) struct HostsArgs {
    #[command(flatten)]
    place: HostOptions,
    /// Also check which hosts can reach each other, and which would manage a detached batch
    #[arg(long, help_heading = "Output")]
    detach: bool,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const HOSTS_EXAMPLES: &str = "\
Examples:
  titan hosts                                    Check the hosts in ./cluster.toml
  titan hosts --hosts render1,me@10.0.0.7:2222   Check the listed hosts

Exit codes: 0 if all hosts are usable, 1 if only some are, 3 if none is.";

/// Number of round trips that are measured; the shortest counts.
const ROUND_TRIPS: usize = 3;

/// Measurements and facts of a host that could be reached.
#[derive(Debug, Clone)]
struct Seen {
    login: Duration,
    round_trip: Duration,
    facts: BTreeMap<String, String>,
    is_local: bool,
}

impl Seen {
    /// Returns whether the host has the agent already, or `None` for this machine, which needs no copy.
    fn cached(&self) -> Option<bool> {
        (!self.is_local).then(|| self.facts.get("cached").is_some_and(|folder| folder != "no"))
    }

    fn gpus(&self) -> Vec<Device> {
        Inventory::parse(self.facts.get("gpus").map_or("", String::as_str).split(script::LINE_SEPARATOR)).devices
    }
}

pub(super) fn run(args: &HostsArgs) -> Result<u8, Failure> {
    let HostSelection { source, cluster, .. } = args.place.select()?;
    if !args.json {
        crate::tell::to_stderr(&format!("titan: {}", source.as_deref().unwrap_or(DEFAULT)));
    }
    let survey = match args.detach && cluster.hosts.iter().any(|host| host.reach != Reach::Local) {
        true => Some(titan_engine::runtime::block_on(async {
            let mut signals = Signals::listen()?;
            let mut say = |line: &str| crate::tell::to_stderr(&format!("titan: {line}"));
            tokio::select! {
                survey = survey(&cluster, &mut say) => Ok(survey?),
                ending = signals.next() => Err(Failure::silent(exit::of_ending(ending))),
            }
        })?),
        false => None,
    };
    look_and_print(&cluster, args.json, survey.as_ref())
}

/// Looks at the hosts of a cluster that is already resolved, and prints the result.
pub(super) fn look_and_print(cluster: &Cluster, json: bool, survey: Option<&Survey>) -> Result<u8, Failure> {
    let looks = probe_each_host(cluster)?;
    let usable = looks.iter().filter(|(_, seen)| seen.is_ok()).count();
    match json {
        true => {
            let detached = survey.map(|Survey { unreachable, replicas }| {
                let hosts: Vec<Value> = unreachable
                    .iter()
                    .map(|(host, lacks)| json!({"host": host, "unreachable": lacks, "lacks": lacks}))
                    .collect();
                json!({"managers": replicas, "hosts": hosts})
            });
            let hosts: Vec<Value> = looks.iter().map(host_json).collect();
            crate::tell::print_json("hosts", json!({"hosts": hosts, "detached": detached}))?
        }
        false => print(table(&looks) + &survey.map(reach).unwrap_or_default())?,
    };
    Ok(match usable {
        usable if usable == looks.len() => exit::SUCCESS,
        0 => exit::NO_WORKERS,
        _ => exit::TASKS_FAILED,
    })
}

/// Probes all hosts. Of those that a pool requests alike, the first is allocated and stands for the others.
fn probe_each_host(cluster: &Cluster) -> Result<Vec<Answer<Seen>>, Failure> {
    let mut probed: Vec<Host> = Vec::new();
    let mut index_of = |host: &Host| {
        let is_alike = |last: &Host| host.pool().is_some() && (last.pool(), &last.reach) == (host.pool(), &host.reach);
        if !probed.last().is_some_and(is_alike) {
            probed.push(host.clone());
        }
        probed.len() - 1
    };
    let indices: Vec<usize> = cluster.hosts.iter().map(&mut index_of).collect();
    let probed = Cluster { hosts: probed, ..cluster.clone() };
    let answers = ask_each_host(&probed, "hosts", |host, launching| async move { look(&host, &launching).await })?;
    Ok(cluster.hosts.iter().zip(indices).map(|(host, index)| (host.name.clone(), answers[index].1.clone())).collect())
}

/// Tells who would run a batch that is left to the hosts.
fn reach(Survey { unreachable, replicas }: &Survey) -> String {
    let names = |hosts: &[String]| hosts.iter().map(|host| printable(host)).collect::<Vec<_>>().join(", ");
    let mut text = format!("\na detached batch would be managed by {}\n", names(replicas));
    for (host, lacks) in unreachable.iter().filter(|(_, lacks)| !lacks.is_empty()) {
        let _ = writeln!(text, "  {} cannot reach {}", printable(host), names(lacks));
    }
    text
}

/// Runs `act` on all hosts side by side, unless a signal ends that. `purpose` names its temporary files.
pub(super) fn ask_each_host<T, F>(
    cluster: &Cluster,
    purpose: &str,
    act: impl Fn(Host, Arc<Launching>) -> F + Clone + Send + Sync + 'static,
) -> Result<Vec<Answer<T>>, Failure>
where
    T: Send + 'static,
    F: Future<Output = Result<T, LaunchError>> + Send,
{
    let launching = Arc::new(Launching::new(cluster, &format!("{purpose}-{}", std::process::id()), None)?);
    titan_engine::runtime::block_on(async {
        let mut signals = Signals::listen()?;
        tokio::select! {
            told = on_each_host(cluster, &launching, act) => Ok(told),
            ending = signals.next() => Err(Failure::silent(exit::of_ending(ending))),
        }
    })
}

async fn look(host: &Host, launching: &Launching) -> Result<Seen, LaunchError> {
    let launcher = launcher_for(host, &launching.ssh);
    let seen = probe(host, &*launcher, launching).await;
    if let Some(allocator) = launcher.allocator() {
        allocator.release(launching).await;
    }
    seen
}

async fn probe(host: &Host, launcher: &dyn Launcher, launching: &Launching) -> Result<Seen, LaunchError> {
    let mut shell = launcher.shell(launching).await?;
    let mut facts = bootstrap::probe(&mut shell, &Requirements::of(host), &launching.binaries).await?;
    if host.reach == Reach::Local && host.agent.is_none() {
        add_local_facts(&mut facts);
    } else {
        launching.binaries.require(host.agent.as_deref(), facts.get("uname").map_or("", String::as_str)).await?;
    }
    if let Some(terms) = launcher.allocator().and_then(Allocator::terms) {
        limit_to_allocation(&mut facts, &terms);
    }
    let round_trip = round_trip(&mut shell).await?;
    Ok(Seen { login: shell.login, round_trip, facts, is_local: host.reach == Reach::Local })
}

/// Adds the facts that the probe can find only in `/proc`.
fn add_local_facts(facts: &mut BTreeMap<String, String>) {
    let load = titan_platform::machine::load_average().ok().map(|average| ("load", format!("{average:.2}")));
    let known = [("cores", machine::cores().to_string()), ("memory_kib", (machine::memory_bytes() >> 10).to_string())];
    for (name, value) in known.into_iter().chain(load) {
        facts.entry(name.to_owned()).or_insert(value);
    }
}

/// The probe sees the whole node, of which tasks may use only what is allocated.
fn limit_to_allocation(facts: &mut BTreeMap<String, String>, terms: &AllocationTerms) {
    let limits = [("cores", terms.cores.map(u64::from)), ("memory_kib", terms.memory_bytes.map(|bytes| bytes >> 10))];
    for (name, limit) in limits.into_iter().filter_map(|(name, limit)| Some((name, limit?))) {
        let of_node = facts.get(name).and_then(|value| value.parse().ok());
        facts.insert(name.to_owned(), limit.min(of_node.unwrap_or(limit)).to_string());
    }
}

/// Measures the time from a line sent to the shell to its answer, and returns the shortest.
async fn round_trip(shell: &mut Shell) -> Result<Duration, LaunchError> {
    let mut shortest = Duration::MAX;
    for _ in 0..ROUND_TRIPS {
        let begun = Instant::now();
        let answer = async {
            shell.writer.write_all(b"echo\n").await?;
            shell.writer.flush().await?;
            shell.reader.read_u8().await
        };
        if let Err(error) = answer.await {
            return Err(LaunchError::ended(&error.to_string(), ""));
        }
        shortest = shortest.min(begun.elapsed());
    }
    Ok(shortest)
}

fn table(looks: &[Answer<Seen>]) -> String {
    let head = ["HOST", "LOGIN", "ROUND TRIP", "SYSTEM", "TARGET", "CORES", "MEMORY", "LOAD", "AGENT"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(looks.iter().filter_map(|(name, seen)| Some(row(name, seen.as_ref().ok()?))));
    let gpus: Vec<String> =
        looks.iter().filter_map(|(_, seen)| Some(describe_gpus(&seen.as_ref().ok()?.gpus()))).collect();
    if gpus.iter().any(|gpus| !gpus.is_empty()) {
        rows.iter_mut().zip(["GPUS".to_owned()].into_iter().chain(gpus)).for_each(|(row, gpus)| row.push(gpus));
    }
    let mut text = if rows.len() > 1 { aligned(&rows) } else { String::new() };
    for (name, seen) in looks {
        if let Err(error) = seen {
            let hint = error.hint.as_ref().map(|hint| format!("\n    {hint}")).unwrap_or_default();
            text.push_str(&format!("{}: {}{hint}\n", printable(name), error.reason));
        }
    }
    text
}

fn row(name: &str, seen: &Seen) -> Vec<String> {
    let fact = |name: &str| seen.facts.get(name).map(|value| printable(value)).unwrap_or_default();
    let memory = kib(&seen.facts, "memory_kib").map(human_size).unwrap_or_default();
    let agent = match seen.cached() {
        None => "built in",
        Some(true) => "cached",
        Some(false) => "not cached",
    };
    vec![
        printable(name),
        human_duration(seen.login),
        human_duration(seen.round_trip),
        fact("system"),
        target(&fact("uname")),
        fact("cores"),
        memory,
        fact("load"),
        agent.to_owned(),
    ]
}

/// Counts the devices of each model, as in `2 x NVIDIA A100 (40 GiB), 1 in use`.
fn describe_gpus(devices: &[Device]) -> String {
    let models = devices.chunk_by(|a, b| (&a.name, a.memory_bytes) == (&b.name, b.memory_bytes)).map(|same| {
        let memory =
            if same[0].memory_bytes == 0 { String::new() } else { format!(" ({})", human_size(same[0].memory_bytes)) };
        format!("{} x {}{memory}", same.len(), printable(&same[0].name))
    });
    let in_use = devices.iter().filter(|device| device.is_in_use()).count();
    models.chain((in_use > 0).then(|| format!("{in_use} in use"))).collect::<Vec<_>>().join(", ")
}

fn gpu_json(device: &Device) -> Value {
    let vendor = match device.vendor {
        Vendor::Nvidia => "nvidia",
        Vendor::Amd => "amd",
    };
    json!({
        "vendor": vendor, "index": device.index, "name": device.name, "memory": device.memory_bytes,
        "memory_used": device.used_bytes, "in_use": device.is_in_use(),
    })
}

fn target(uname: &str) -> String {
    titan_launch::binaries::target_name(uname).map_or_else(|| uname.to_owned(), str::to_owned)
}

fn kib(facts: &BTreeMap<String, String>, name: &str) -> Option<u64> {
    facts.get(name)?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

/// Puts rows below each other, each column as wide as its widest cell.
pub(super) fn aligned(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| columns(&row[column])).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| {
            let padding = " ".repeat(width - columns(cell));
            format!("{cell}{padding}")
        });
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

fn host_json((name, seen): &Answer<Seen>) -> Value {
    let seen = match seen {
        Ok(seen) => seen,
        Err(error) => return json!({ "host": name, "usable": false, "reason": error.reason, "hint": error.hint }),
    };
    let fact = |name: &str| seen.facts.get(name).cloned();
    let number = |name: &str| seen.facts.get(name).and_then(|value| value.parse::<f64>().ok());
    json!({
        "host": name,
        "usable": true,
        "reason": null,
        "hint": null,
        "login_seconds": seen.login.as_secs_f64(),
        "round_trip_seconds": seen.round_trip.as_secs_f64(),
        "system": fact("system"),
        "target": fact("uname").map(|uname| target(&uname)),
        "cores": number("cores").map(|cores| cores as u64),
        "memory": kib(&seen.facts, "memory_kib"),
        "load": number("load"),
        "gpus": seen.gpus().iter().map(gpu_json).collect::<Vec<_>>(),
        "agent_cached": seen.cached(),
    })
}
