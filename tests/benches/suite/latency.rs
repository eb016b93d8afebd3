//! Measures user-visible latencies, and fails if a median exceeds its limit.

use std::time::Duration;
use std::{io, thread};

use kernels::{CancelFlag, PlanRequest};
use titan_bench::measure_seconds;
use titan_tests::test_cluster::{ClusterFileBuilder, TestCluster};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{self, Signal, Testbed, wait_until};

use crate::suite::Suite;

const EXIT_CODE_NO_WORKERS: i32 = 3;
const EXIT_CODE_INTERRUPTED: i32 = 130;
/// The faults to inject into the hosts of a cluster file: none.
const NO_FAULTS: &str = "";

/// Options for a Mandelbrot tile that would take hours.
const ENDLESS_TILE_OPTIONS: [(&str, &str); 5] =
    [("center", "-0.75,0"), ("width", "1e-9"), ("iterations", "4000000000"), ("size", "60000x2"), ("tiles", "1x1")];
/// Options for a long weather simulation with one ensemble member, on the largest grid.
const LARGEST_GRID_OPTIONS: [(&str, &str); 3] = [("members", "1"), ("grid", "4096x4096"), ("steps", "1000000")];

/// Delay after which a kernel is cancelled, if the cancellation should arrive during its setup.
const EARLY_CANCEL_MS: u64 = 20;
/// Delay after which a kernel is cancelled, if the cancellation should arrive after its setup.
const LATE_CANCEL_MS: u64 = 700;

struct LatencyCase {
    name: &'static str,
    measure: fn() -> Duration,
    limit_ms: u64,
}

const LOCAL_CASES: [LatencyCase; 7] = [
    LatencyCase {
        name: "cancel a Mandelbrot tile",
        measure: || time_kernel_cancel("mandelbrot", &ENDLESS_TILE_OPTIONS, EARLY_CANCEL_MS),
        limit_ms: 100,
    },
    LatencyCase {
        name: "cancel a weather member during set-up",
        measure: || time_kernel_cancel("weather", &LARGEST_GRID_OPTIONS, EARLY_CANCEL_MS),
        limit_ms: 100,
    },
    LatencyCase {
        name: "cancel a weather member later",
        measure: || time_kernel_cancel("weather", &LARGEST_GRID_OPTIONS, LATE_CANCEL_MS),
        limit_ms: 100,
    },
    LatencyCase { name: "small image, before progress bars appear", measure: time_small_image, limit_ms: 450 },
    LatencyCase { name: "exit after SIGINT", measure: time_interrupt, limit_ms: 3_000 },
    LatencyCase { name: "exit after a second signal, agents frozen", measure: time_second_interrupt, limit_ms: 2_000 },
    LatencyCase { name: "give up a host that sends garbage", measure: time_garbage_host, limit_ms: 10_000 },
];

/// Cases that need the testbed: ssh hosts in network namespaces.
const TESTBED_CASES: [LatencyCase; 6] = [
    LatencyCase { name: "give up a silent host, 2 s connect timeout", measure: time_silent_host, limit_ms: 10_000 },
    LatencyCase {
        name: "exit after SIGINT during an ssh login",
        measure: time_interrupt_during_login,
        limit_ms: 4_000,
    },
    LatencyCase {
        name: "exit after a second signal, host cut off",
        measure: time_second_interrupt_over_ssh,
        limit_ms: 4_000,
    },
    LatencyCase {
        name: "exit after a second signal, idle host cut off",
        measure: time_second_interrupt_while_disconnecting,
        limit_ms: 2_000,
    },
    LatencyCase { name: "test rig: power off a host", measure: time_power_off, limit_ms: 1_000 },
    LatencyCase { name: "test rig: tear down", measure: time_teardown, limit_ms: 5_000 },
];

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    for LatencyCase { name, measure, limit_ms } in
        LOCAL_CASES.iter().chain(if testbed::should_skip() { &[][..] } else { &TESTBED_CASES })
    {
        let latencies_ms = suite.repeat(|| Ok(measure().as_secs_f64() * 1e3))?;
        suite.add_limited(name, "ms", &latencies_ms, *limit_ms as f64);
    }
    Ok(())
}

fn time<T>(action: impl FnOnce() -> T) -> Duration {
    Duration::from_secs_f64(measure_seconds(action).0)
}

/// Cancels a kernel task after `delay_ms`, and returns the time that the task takes to stop.
fn time_kernel_cancel(kernel_name: &str, options: &[(&str, &str)], delay_ms: u64) -> Duration {
    let kernel = kernels::find(kernel_name).expect("the kernel is built in");
    let options = options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    let plan = kernel
        .plan(&PlanRequest { options, outputs: ["output".to_owned()].into(), slots: 1 })
        .expect("the options are valid");
    let loaded_kernel = kernel.load(&plan.params()).expect("the kernel accepts its own parameters");
    let cancel_flag = CancelFlag::default();
    thread::scope(|scope| {
        let task = scope.spawn(|| loaded_kernel.compute(0, &cancel_flag));
        thread::sleep(Duration::from_millis(delay_ms));
        cancel_flag.set();
        time(|| task.join())
    })
}

fn time_small_image() -> Duration {
    let env = TestEnv::new();
    time(|| env.run_titan("run mandelbrot --size 64x64 --tiles 2x2").assert_exit_code(0))
}

/// Starts two local agents with one long task each, and waits until both tasks are running.
fn start_long_tasks(env: &TestEnv) -> TestProcess {
    let mut titan = TestProcess::spawn(&mut env.titan_command("map -v --local 2 -j1 sleep ::: 1000 1000"));
    titan.wait_for_stderr_count(2, " started on ");
    titan
}

fn interrupt_and_time_exit(mut titan: TestProcess) -> Duration {
    time(|| {
        titan.send_signal(Signal::INT);
        titan.wait().assert_exit_code(EXIT_CODE_INTERRUPTED)
    })
}

fn time_interrupt() -> Duration {
    let env = TestEnv::new();
    interrupt_and_time_exit(start_long_tasks(&env))
}

fn time_second_interrupt() -> Duration {
    let env = TestEnv::new();
    let mut titan = start_long_tasks(&env);
    for pid in env.agent_pids() {
        send_signal(pid, Signal::STOP);
    }
    titan.send_signal(Signal::INT);
    titan.wait_for_stderr("stopping");
    interrupt_and_time_exit(titan)
}

/// Measures how long Titan takes to give up on a host whose command prints garbage instead of a handshake.
fn time_garbage_host() -> Duration {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\ncommand = ['yes']\n");
    time(|| env.run_titan("map --cluster c.toml true ::: 1").assert_exit_code(EXIT_CODE_NO_WORKERS))
}

/// Measures how long Titan takes to give up on a host that drops all packets.
fn time_silent_host() -> Duration {
    let cluster = TestCluster::new(1);
    cluster.testbed.host("alpha").partition();
    time(|| {
        cluster
            .render(&ClusterFileBuilder::with_hosts(&["alpha"], NO_FAULTS).ssh_setting("connect_timeout = '2s'"))
            .assert_exit_code(EXIT_CODE_NO_WORKERS);
    })
}

fn start_long_task_over_ssh(cluster: &TestCluster) -> TestProcess {
    TestProcess::spawn(&mut cluster.titan_command(["map", "-v", "-S", "alpha", "sleep", ":::", "1000"]))
}

fn time_interrupt_during_login() -> Duration {
    let cluster = TestCluster::new(1);
    cluster.testbed.host("alpha").partition();
    let titan = start_long_task_over_ssh(&cluster);
    wait_until(WAIT_TIMEOUT, "ssh is connecting", || {
        cluster.testbed.client().processes().iter().any(|process| process.command_line().ends_with("-- alpha"))
    });
    interrupt_and_time_exit(titan)
}

fn time_second_interrupt_over_ssh() -> Duration {
    let cluster = TestCluster::new(1);
    let mut titan = start_long_task_over_ssh(&cluster);
    titan.wait_for_stderr(" started on ");
    cluster.testbed.host("alpha").partition();
    titan.send_signal(Signal::INT);
    titan.wait_for_stderr("press Ctrl-C again");
    interrupt_and_time_exit(titan)
}

/// Measures the exit after a second SIGINT, once the task has stopped and Titan waits only for an idle host that is
/// unreachable.
fn time_second_interrupt_while_disconnecting() -> Duration {
    let cluster = TestCluster::new(2);
    let cluster_file = cluster.write_cluster_file(
        &ClusterFileBuilder::with_hosts(&["alpha", "beta"], NO_FAULTS)
            .short_health_timeout()
            .scheduler_setting("min_workers = 2"),
    );
    let mut command = cluster.titan_command(["map", "-v", "--where", "name=alpha", "--cluster"]);
    let mut titan = TestProcess::spawn(command.arg(cluster_file).args(["sleep", ":::", "1000"]));
    let is_sleeping = || {
        cluster.testbed.host("alpha").processes().iter().any(|process| process.command_line().ends_with("sleep 1000"))
    };
    wait_until(WAIT_TIMEOUT, "the task runs", is_sleeping);
    cluster.testbed.host("beta").partition();
    titan.wait_for_stderr("beta: no heartbeat for");
    titan.send_signal(Signal::INT);
    wait_until(WAIT_TIMEOUT, "the agent on alpha has exited", || {
        !cluster.testbed.host("alpha").processes().iter().any(|process| process.command_line().contains("agent"))
    });
    interrupt_and_time_exit(titan)
}

fn time_power_off() -> Duration {
    let testbed = Testbed::new(1);
    time(|| testbed.host("alpha").power_off())
}

fn time_teardown() -> Duration {
    let testbed = Testbed::new(2);
    time(|| drop(testbed))
}
