//! The sections that `titan bench` measures. It runs on a testbed, so the servers of other tools cannot be reached from
//! the real network.
//!
//! At 1 Gbit/s on two cores, transfers are CPU-bound, because both ends run on the same machine.

use std::io;
use std::time::Duration;

use titan_tests::program::titan_path;
use titan_tests::testbed::{TestHost, Testbed};

use crate::script::Shell;
use crate::suite::Suite;

/// The properties of the network link between the machine that runs `titan` and each host.
struct LinkProfile {
    name: &'static str,
    /// One-way latency.
    latency: Duration,
    /// Bandwidth limit, or `None` for no limit.
    kbit_per_second: Option<u32>,
    host_count: usize,
}

/// The link in docs/benchmarks.md.
const PAGE_LINK: LinkProfile =
    LinkProfile { name: "100-mbit", latency: Duration::ZERO, kbit_per_second: Some(100_000), host_count: 4 };

const LINKS: [LinkProfile; 6] = [
    LinkProfile { name: "loopback", latency: Duration::ZERO, kbit_per_second: None, host_count: 1 },
    LinkProfile { name: "gigabit", latency: Duration::ZERO, kbit_per_second: Some(1_000_000), host_count: 1 },
    PAGE_LINK,
    LinkProfile { name: "10-mbit", latency: Duration::ZERO, kbit_per_second: Some(10_000), host_count: 1 },
    LinkProfile { name: "20-ms", latency: Duration::from_millis(20), kbit_per_second: Some(100_000), host_count: 1 },
    LinkProfile {
        name: "50-ms-10-mbit",
        latency: Duration::from_millis(50),
        kbit_per_second: Some(10_000),
        host_count: 1,
    },
];

pub(crate) fn measure_tasks(suite: &mut Suite<'_>) -> io::Result<()> {
    run_bench(suite, &Testbed::new(1), &["start", "tasks", "array", "--peers"])
}

pub(crate) fn measure_rendering(suite: &mut Suite<'_>) -> io::Result<()> {
    run_bench(suite, &Testbed::new(1), &["kernel", "image"])
}

pub(crate) fn measure_ssh(suite: &mut Suite<'_>) -> io::Result<()> {
    measure_link(suite, &PAGE_LINK)
}

pub(crate) fn measure_links(suite: &mut Suite<'_>) -> io::Result<()> {
    for link in &LINKS {
        if suite.selects(link.name) {
            println!("### {}\n", link.name);
            measure_link(suite, link)?;
        }
    }
    Ok(())
}

fn measure_link(suite: &mut Suite<'_>, link: &LinkProfile) -> io::Result<()> {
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
    let host_names: Vec<&str> = testbed.hosts().iter().map(TestHost::name).collect();
    run_bench(suite, &testbed, &["hosts", "--hosts", &host_names.join(",")])
}

/// Runs `titan bench --check`, which prints its own table.
fn run_bench(suite: &mut Suite<'_>, testbed: &Testbed, args: &[&str]) -> io::Result<()> {
    let mut command = testbed.shell_command(&titan_path().to_string_lossy());
    command.args(["bench", "--check", &format!("--runs={}", suite.options.run_count)]).args(args);
    if !command.status()?.success() {
        suite.add_failure(&format!("titan bench {}", args.join(" ")));
    }
    Ok(())
}
