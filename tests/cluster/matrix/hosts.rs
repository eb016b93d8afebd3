//! The fault matrix: hosts go and come, share what they have, or can't be used.

use std::time::Duration;

use titan_tests::fault_case::batch::NOTES;
use titan_tests::fault_case::stage::prepare;
use titan_tests::fault_case::{Kind, Pace, Recovery, Row, Stage, version};
use titan_tests::scene::{ClusterText, Run, Scene};
use titan_tests::testbed::{Home, Host, HostSpec, Rig};

const THREE: [&str; 3] = ["alpha", "beta", "gamma"];

titan_tests::matrix_tests! {
    host_powered_off_for_ever: commands, kernels;
    host_powered_off_and_on: commands, kernels;
    all_hosts_powered_off_then_one_on_resumed: commands, kernels;
    all_hosts_powered_off_one_on_again_while_titan_waits: commands, kernels;
    hosts_clock_jumps_by_hours_forward_and_back: commands, kernels;
    agent_sigkilled_where_three_hosts_share_a_home: commands, kernels;
    all_sshd_sessions_killed_where_three_hosts_share_a_home: commands, kernels;
    a_second_batch_on_the_same_hosts: commands, kernels;
    an_agent_of_another_version: commands, kernels;
}

fn host_powered_off_for_ever() -> Row {
    Row {
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            stage.host("beta").power_off();
            stage.open_gate();
        })
    }
}

fn host_powered_off_and_on() -> Row {
    Row {
        pace: Pace::Watchful,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            stage.host("beta").power_off();
            stage.host("beta").power_on();
            prepare(stage.host("beta"));
        })
    }
}

fn all_hosts_powered_off_then_one_on_resumed() -> Row {
    Row {
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        struck: &["alpha", "beta"],
        ..Row::new(|stage| {
            stage.scene.rig.hosts().iter().for_each(Host::power_off);
            stage.end_titan(3);
            stage.host("alpha").power_on();
            prepare(stage.host("alpha"));
            stage.restart_clock();
            stage.resume();
        })
    }
}

fn all_hosts_powered_off_one_on_again_while_titan_waits() -> Row {
    Row {
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        struck: &["alpha", "beta"],
        options: &["--wait-for-hosts", "10m"],
        ..Row::new(|stage| {
            stage.scene.rig.hosts().iter().for_each(Host::power_off);
            stage.run().wait_for("titan says that it waits", |events| {
                events.text().contains("no host is available; waiting up to ")
            });
            stage.host("alpha").power_on();
            stage.open_gate();
            stage.restart_clock();
        })
    }
}

fn hosts_clock_jumps_by_hours_forward_and_back() -> Row {
    Row {
        cluster: beta_with_another_clock,
        pace: Pace::Watchful,
        mend: Stage::assert_beta_stayed_healthy,
        ..Row::new(|stage| {
            for seconds in [5 * 3_600, -10 * 3_600] {
                stage.host("beta").exec(&format!("echo {seconds} > {NOTES}/clock"));
                stage.lasts(Duration::from_secs(4));
            }
            let agents = stage.host("beta").exec("grep -l clock.so /proc/[0-9]*/maps | wc -l");
            assert!(String::from_utf8_lossy(&agents.stdout).trim() != "0", "no process has another clock");
            stage.restart_clock();
        })
    }
}

fn agent_sigkilled_where_three_hosts_share_a_home() -> Row {
    Row {
        rig: three_with_one_home,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            drop(stage.host("beta").kill(titan_tests::fault_case::stage::AGENT));
        })
    }
}

fn all_sshd_sessions_killed_where_three_hosts_share_a_home() -> Row {
    Row {
        rig: three_with_one_home,
        struck: &THREE,
        ..Row::new(|stage| {
            stage.scene.rig.hosts().iter().for_each(Host::end_sessions);
        })
    }
}

fn a_second_batch_on_the_same_hosts() -> Row {
    Row { struck: &["alpha", "beta"], ..Row::new(run_another) }
}

fn an_agent_of_another_version() -> Row {
    Row {
        cluster: beta_with_another_version,
        struck: &["alpha"],
        ..Row::new(|stage| {
            stage.run().wait_for("beta is given up", |events| events.was("beta", "down"));
            let said = stage.run().events().to_string();
            assert!(said.contains("build both from the same source"), "{said}");
            stage.restart_clock();
        })
    }
}

fn three_with_one_home() -> Rig {
    Rig::of(THREE.map(|name| HostSpec::new(name).home(Home::Shared)))
}

/// Runs a batch of the other kind, from its beginning to its end.
fn run_another(stage: &mut Stage) {
    let kind = if stage.kind == Kind::Command { Kind::Kernel } else { Kind::Command };
    let another = stage.another_batch(kind);
    let mut run = Run::start(stage.scene.titan(&another.words), another.out.clone());
    run.wait_for("it is in the middle of tasks", |events| !events.completed().is_empty());
    stage.restart_clock();
    stage.open_gate();
    stage.wait_until_it_goes_on();
    run.finish().assert_code(0);
    assert!(another.kind.read_results(&another.out) == another.whole, "what it would be alone");
}

fn beta_with_another_version(scene: &Scene, faults: &str) -> ClusterText {
    let agent = version::other_than_this(&scene.rig.laptop().work_dir());
    ClusterText::new().host("alpha", faults).host_line("beta", faults, &format!("agent = {agent:?}"))
}

/// C source of a clock that jumps: the date that programs read is off by the number of seconds in a file.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>
static long off(void) {
    char text[32] = {0};
    int file = open("/run/matrix/clock", O_RDONLY | O_CLOEXEC);
    if (file < 0) return 0;
    if (read(file, text, sizeof text - 1) < 0) text[0] = 0;
    close(file);
    return strtol(text, 0, 10);
}
int clock_gettime(clockid_t id, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, id, now);
    if (!failed && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) now->tv_sec += off();
    return failed;
}
int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec precise;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return 0;
}
time_t time(time_t *place) {
    struct timespec precise;
    clock_gettime(CLOCK_REALTIME, &precise);
    if (place) *place = precise.tv_sec;
    return precise.tv_sec;
}
"#;

/// A cluster in which all that runs on beta for titan has a clock of its own.
fn beta_with_another_clock(scene: &Scene, faults: &str) -> ClusterText {
    let beta = scene.rig.host("beta");
    prepare(beta);
    let made = beta.exec(&format!("cc -shared -fPIC -o {NOTES}/clock.so -x c - <<'END'\n{CLOCK}\nEND"));
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let shell = format!("exec env LD_PRELOAD={NOTES}/clock.so /bin/sh");
    ClusterText::new().host("alpha", faults).command("beta", &["ssh", "-oBatchMode=yes", "beta", &shell], faults)
}
