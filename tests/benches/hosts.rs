//! Runs `titan bench hosts` over links of various bandwidths and latencies, using real sshd in network namespaces.
//! Needs root.
//!
//! `cargo bench --workspace --bench hosts [-- NAME…]` measures the named entries of [`LINKS`], or all of them by
//! default. Options such as `--check` are forwarded to `titan bench`.
//!
//! At 1 Gbit/s on two cores, transfers are CPU-bound, because both ends run on the same machine.

use std::env;
use std::process::{Command, ExitCode};
use std::time::Duration;

use titan_tests::program::titan_path;
use titan_tests::testbed::{self, Testbed};

/// The properties of the network link between the machine that runs `titan` and each host.
struct LinkProfile {
    name: &'static str,
    /// One-way latency.
    latency: Duration,
    /// Bandwidth limit, or `None` for no limit.
    kbit_per_second: Option<u32>,
    host_count: usize,
}

const LINKS: [LinkProfile; 6] = [
    LinkProfile { name: "loopback", latency: Duration::ZERO, kbit_per_second: None, host_count: 1 },
    LinkProfile { name: "gigabit", latency: Duration::ZERO, kbit_per_second: Some(1_000_000), host_count: 1 },
    LinkProfile { name: "100-mbit", latency: Duration::ZERO, kbit_per_second: Some(100_000), host_count: 4 },
    LinkProfile { name: "10-mbit", latency: Duration::ZERO, kbit_per_second: Some(10_000), host_count: 1 },
    LinkProfile { name: "20-ms", latency: Duration::from_millis(20), kbit_per_second: Some(100_000), host_count: 1 },
    LinkProfile {
        name: "50-ms-10-mbit",
        latency: Duration::from_millis(50),
        kbit_per_second: Some(10_000),
        host_count: 1,
    },
];

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let (options, link_names): (Vec<_>, Vec<_>) = args.into_iter().partition(|arg| arg.starts_with('-'));
    if testbed::should_skip() {
        return ExitCode::SUCCESS;
    }
    let is_selected = |link: &&LinkProfile| link_names.is_empty() || link_names.iter().any(|name| name == link.name);
    let failure_count = LINKS.iter().filter(is_selected).filter(|link| !benchmark_passes(link, &options)).count();
    if failure_count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Benchmarks one link. Returns false if `titan bench` could not measure it, or if a metric is far from its target.
fn benchmark_passes(link: &LinkProfile, options: &[String]) -> bool {
    let testbed = Testbed::new(link.host_count);
    for host in testbed.hosts() {
        if let Some(kbit_per_second) = link.kbit_per_second {
            host.limit_bandwidth(kbit_per_second).expect("the kernel supports the tbf qdisc");
        }
    }
    if !link.latency.is_zero() {
        // `wire` is a test proxy that delays the data it forwards.
        let wire_path = env!("CARGO_BIN_EXE_wire");
        testbed.client().prepend_ssh_config(&format!(
            "Host *\n    ProxyCommand {wire_path} delay {} %h:%p\n",
            link.latency.as_millis()
        ));
    }
    let host_names: Vec<&str> = testbed.hosts().iter().map(testbed::TestHost::name).collect();
    println!("\n## {}\n", link.name);
    let mut bench: Command = testbed.command(titan_path());
    bench.args(["bench", "hosts", "--hosts", &host_names.join(",")]).args(options);
    bench.status().expect("titan can be started").success()
}
