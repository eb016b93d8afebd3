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

/// The properties of the network link between the client and each host.
struct LinkProfile {
    name: &'static str,
    /// One-way latency.
    delay: Duration,
    kbit_per_second: Option<u32>,
    hosts: usize,
}

const LINKS: [LinkProfile; 6] = [
    LinkProfile { name: "loopback", delay: Duration::ZERO, kbit_per_second: None, hosts: 1 },
    LinkProfile { name: "gigabit", delay: Duration::ZERO, kbit_per_second: Some(1_000_000), hosts: 1 },
    LinkProfile { name: "100-mbit", delay: Duration::ZERO, kbit_per_second: Some(100_000), hosts: 4 },
    LinkProfile { name: "10-mbit", delay: Duration::ZERO, kbit_per_second: Some(10_000), hosts: 1 },
    LinkProfile { name: "20-ms", delay: Duration::from_millis(20), kbit_per_second: Some(100_000), hosts: 1 },
    LinkProfile { name: "50-ms-10-mbit", delay: Duration::from_millis(50), kbit_per_second: Some(10_000), hosts: 1 },
];

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let (options, link_names): (Vec<_>, Vec<_>) = args.into_iter().partition(|arg| arg.starts_with('-'));
    if testbed::should_skip() {
        return ExitCode::SUCCESS;
    }
    let is_selected = |link: &&LinkProfile| link_names.is_empty() || link_names.iter().any(|name| name == link.name);
    let failure_count = LINKS.iter().filter(is_selected).filter(|link| !measure(link, &options)).count();
    if failure_count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Benchmarks one link. Returns false if `titan bench` could not measure it, or if a metric is far from its target.
fn measure(link: &LinkProfile, options: &[String]) -> bool {
    let testbed = Testbed::new(link.hosts);
    for host in testbed.hosts() {
        if let Some(rate) = link.kbit_per_second {
            host.limit_bandwidth(rate).expect("the kernel supports the tbf qdisc");
        }
    }
    if !link.delay.is_zero() {
        let wire_path = env!("CARGO_BIN_EXE_wire");
        testbed.client().prepend_ssh_config(&format!(
            "Host *\n    ProxyCommand {wire_path} delay {} %h:%p\n",
            link.delay.as_millis()
        ));
    }
    let hosts: Vec<&str> = testbed.hosts().iter().map(testbed::TestHost::name).collect();
    println!("\n## {}\n", link.name);
    let mut bench: Command = testbed.command(titan_path());
    bench.args(["bench", "hosts", "--hosts", &hosts.join(",")]).args(options);
    bench.status().expect("titan can be started").success()
}
