//! Latencies that users feel, each as a ratio to a one-task batch in the same run. Fails if a median exceeds its limit.

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use kernels::{Cancel, Request};
use titan_tests::scene::{ClusterText, Scene};
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::{self, Rig, Signal, wait_until};

/// Measurements of each case.
const RUNS: usize = 5;

/// Kernel options for tasks that would take hours.
const ENDLESS_TILE: [(&str, &str); 5] =
    [("center", "-0.75,0"), ("width", "1e-9"), ("iterations", "4000000000"), ("size", "60000x2"), ("tiles", "1x1")];
const LARGEST_GRID: [(&str, &str); 3] = [("members", "1"), ("grid", "4096x4096"), ("steps", "1000000")];

struct Case {
    name: &'static str,
    measure: fn() -> Duration,
    limit_ms: u64,
}

const LOCAL: [Case; 7] = [
    Case { name: "cancel a Mandelbrot tile", measure: || cancel("mandelbrot", &ENDLESS_TILE, 20), limit_ms: 100 },
    Case {
        name: "cancel a weather member during set-up",
        measure: || cancel("weather", &LARGEST_GRID, 20),
        limit_ms: 100,
    },
    Case { name: "cancel a weather member later", measure: || cancel("weather", &LARGEST_GRID, 700), limit_ms: 100 },
    Case { name: "small image, before progress bars appear", measure: small_image, limit_ms: 450 },
    Case { name: "exit after SIGINT", measure: interrupt, limit_ms: 3_000 },
    Case { name: "exit after a second signal, agents frozen", measure: second_interrupt, limit_ms: 2_000 },
    Case { name: "give up a host that sends garbage", measure: garbage_host, limit_ms: 10_000 },
];

const RIG: [Case; 6] = [
    Case { name: "give up a silent host, 2 s connect timeout", measure: silent_host, limit_ms: 10_000 },
    Case { name: "exit after SIGINT during an ssh login", measure: interrupt_login, limit_ms: 4_000 },
    Case { name: "exit after a second signal, host cut off", measure: second_interrupt_over_ssh, limit_ms: 4_000 },
    Case {
        name: "exit after a second signal, idle host cut off",
        measure: second_interrupt_while_disconnecting,
        limit_ms: 2_000,
    },
    Case { name: "test rig: power off a host", measure: power_off, limit_ms: 1_000 },
    Case { name: "test rig: tear down", measure: tear_down, limit_ms: 5_000 },
];

fn main() -> ExitCode {
    let baseline = median(|| time_to_run("map true ::: 1"));
    println!("{:45} {baseline:>9.1?}", "baseline: one task");
    let mut code = ExitCode::SUCCESS;
    for Case { name, measure, limit_ms } in LOCAL.iter().chain(if testbed::skipped() { &[][..] } else { &RIG }) {
        let latency = median(*measure);
        println!("{name:45} {latency:>9.1?} {:6.1}x  (limit {limit_ms} ms)", latency.div_duration_f64(baseline));
        if latency > Duration::from_millis(*limit_ms) {
            code = ExitCode::FAILURE;
        }
    }
    code
}

fn median(measure: fn() -> Duration) -> Duration {
    let mut samples: [Duration; RUNS] = std::array::from_fn(|_| measure());
    samples.sort();
    samples[RUNS / 2]
}

fn time<T>(action: impl FnOnce() -> T) -> Duration {
    let start = Instant::now();
    action();
    start.elapsed()
}

fn time_to_run(arguments: &str) -> Duration {
    let desk = Desk::new();
    time(|| desk.run(arguments).expect(0))
}

fn cancel(kernel: &str, options: &[(&str, &str)], after_ms: u64) -> Duration {
    let kernel = kernels::find(kernel).expect("it is built in");
    let options = options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    let plan = kernel
        .plan(&Request { options, outputs: ["output".to_owned()].into(), slots: 1 })
        .expect("the options are valid");
    let compute = kernel.load(&plan.params()).expect("the kernel has made them");
    let cancel = Cancel::default();
    thread::scope(|scope| {
        let task = scope.spawn(|| compute.compute(0, &cancel));
        thread::sleep(Duration::from_millis(after_ms));
        cancel.set();
        time(|| task.join())
    })
}

fn small_image() -> Duration {
    time_to_run("run mandelbrot --size 64x64 --tiles 2x2")
}

fn start_long_tasks(desk: &Desk) -> Running {
    let mut running = Running::start(&mut desk.titan("map -v --local 2 -j1 sleep ::: 1000 1000"));
    running.wait_for_times(2, " started on ");
    running
}

fn time_to_exit(mut running: Running) -> Duration {
    time(|| {
        running.signal(Signal::INT);
        running.wait().expect(130)
    })
}

fn interrupt() -> Duration {
    let desk = Desk::new();
    time_to_exit(start_long_tasks(&desk))
}

fn second_interrupt() -> Duration {
    let desk = Desk::new();
    let mut running = start_long_tasks(&desk);
    desk.agents().into_iter().for_each(|agent| send_signal(agent, Signal::STOP));
    running.signal(Signal::INT);
    running.wait_for("stopping");
    time_to_exit(running)
}

fn garbage_host() -> Duration {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\ncommand = ['yes']\n");
    time(|| desk.run("map --cluster c.toml true ::: 1").expect(3))
}

fn silent_host() -> Duration {
    let scene = Scene::new(1);
    scene.rig.host("alpha").cut();
    time(|| {
        scene.run(&ClusterText::of(&["alpha"], "").ssh("connect_timeout = '2s'")).assert_code(3);
    })
}

fn start_long_task_over_ssh(scene: &Scene) -> Running {
    Running::start(&mut scene.titan(["map", "-v", "-S", "alpha", "sleep", ":::", "1000"]))
}

fn interrupt_login() -> Duration {
    let scene = Scene::new(1);
    scene.rig.host("alpha").cut();
    let running = start_long_task_over_ssh(&scene);
    wait_until(PATIENCE, "ssh is connecting", || {
        scene.rig.laptop().processes().iter().any(|process| process.line().ends_with("-- alpha"))
    });
    time_to_exit(running)
}

fn second_interrupt_over_ssh() -> Duration {
    let scene = Scene::new(1);
    let mut running = start_long_task_over_ssh(&scene);
    running.wait_for(" started on ");
    scene.rig.host("alpha").cut();
    running.signal(Signal::INT);
    running.wait_for("press Ctrl-C again");
    time_to_exit(running)
}

fn second_interrupt_while_disconnecting() -> Duration {
    let scene = Scene::new(2);
    let cluster = scene
        .write_cluster(&ClusterText::of(&["alpha", "beta"], "").short_health_timeout().scheduler("min_workers = 2"));
    let mut command = scene.titan(["map", "-v", "--where", "name=alpha", "--cluster"]);
    let mut running = Running::start(command.arg(cluster).args(["sleep", ":::", "1000"]));
    let is_sleeping =
        || scene.rig.host("alpha").processes().iter().any(|process| process.line().ends_with("sleep 1000"));
    wait_until(PATIENCE, "the task runs", is_sleeping);
    scene.rig.host("beta").cut();
    running.wait_for("beta: no heartbeat for");
    running.signal(Signal::INT);
    wait_until(PATIENCE, "the agent on alpha has exited", || {
        !scene.rig.host("alpha").processes().iter().any(|process| process.line().contains("agent"))
    });
    time_to_exit(running)
}

fn power_off() -> Duration {
    let rig = Rig::new(1);
    time(|| rig.host("alpha").power_off())
}

fn tear_down() -> Duration {
    let rig = Rig::new(2);
    time(|| drop(rig))
}
