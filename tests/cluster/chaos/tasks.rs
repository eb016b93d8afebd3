//! The task script, and the files through which the test controls and observes the tasks.
//!
//! The files are in each host's `/etc/ssh`, because no fault affects that directory and the test can access it while
//! the host is powered off.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use titan_tests::testbed::Testbed;

use super::data;
use super::oracle::{TaskEvent, parse_uptime};
use super::schedule::{ChaosSchedule, InputMode};

/// The file to which each attempt appends its start and end events.
const EVENTS_FILE: &str = "chaos-records";
/// The file that contains the highest task number that may finish. The limit keeps the batch from finishing before the
/// test has performed all scheduled steps.
const FINISH_LIMIT_FILE: &str = "chaos-limit";
/// The first task fails unless this file exists.
const FIRST_TASK_MAY_SUCCEED_FILE: &str = "chaos-fixed";

/// Creates an empty, world-writable [`EVENTS_FILE`] on each host.
pub(super) fn create_event_files(testbed: &Testbed) {
    for host in testbed.hosts() {
        let path = host.etc_ssh_dir().join(EVENTS_FILE);
        fs::write(&path, "").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
    }
}

/// Returns the script for `titan map -s`. The script prefers shell builtins, to save CPU time.
///
/// A task logs its start, reads its input, and sleeps for its scheduled duration. It then waits until
/// [`FINISH_LIMIT_FILE`] allows it to finish, writes its remaining output, and logs its end.
pub(super) fn task_script(schedule: &ChaosSchedule) -> String {
    let sleep_secs: Vec<String> =
        schedule.task_durations.iter().map(|duration| format!("{:.3}", duration.as_secs_f64())).collect();
    let log_event =
        |kind: &str| format!("read now idle </proc/uptime; echo {kind} $task $host $$ $now >>/etc/ssh/{EVENTS_FILE}");
    // Titan replaces `{}` with the task's value, and `{#}` with the task's number. The values are the task numbers.
    let task_placeholder = if schedule.input_mode == InputMode::Values { "{}" } else { "{#}" };
    let [prologue, epilogue] = data::prologue_and_epilogue(schedule);
    format!(
        "task={task_placeholder}; test $task != 1 || test -e /etc/ssh/{FIRST_TASK_MAY_SUCCEED_FILE} || exit 1; \
         read host </proc/sys/kernel/hostname; {}; {prologue}; set -- 0 {}; shift $task; sleep $1; \
         until read limit </etc/ssh/{FINISH_LIMIT_FILE} && test $task -le $limit; do sleep 0.1; done; \
         {epilogue}; {}",
        log_event("start"),
        sleep_secs.join(" "),
        log_event("end")
    )
}

/// Allows the tasks numbered up to `limit` to finish.
pub(super) fn set_finish_limit(testbed: &Testbed, limit: usize) {
    for host in testbed.hosts() {
        fs::write(host.etc_ssh_dir().join(FINISH_LIMIT_FILE), format!("{limit}\n")).unwrap();
    }
}

/// Creates [`FIRST_TASK_MAY_SUCCEED_FILE`] on each host.
pub(super) fn allow_first_task_to_succeed(testbed: &Testbed) {
    for host in testbed.hosts() {
        fs::write(host.etc_ssh_dir().join(FIRST_TASK_MAY_SUCCEED_FILE), "").unwrap();
    }
}

/// Reads the events from all hosts, sorted by time.
pub(super) fn read_events(testbed: &Testbed) -> Vec<TaskEvent> {
    let mut events = Vec::new();
    for host in testbed.hosts() {
        let text = fs::read_to_string(host.etc_ssh_dir().join(EVENTS_FILE)).unwrap();
        // Skip an incomplete last line, which a task may still be writing.
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        events.extend(lines.map(|line| TaskEvent::parse(line).unwrap_or_else(|| panic!("invalid task event: {line}"))));
    }
    events.sort_by_key(|event| event.time);
    events
}

/// Returns the system uptime, which all hosts share and which tasks use to timestamp their events.
pub(super) fn now() -> Duration {
    let text = fs::read_to_string("/proc/uptime").unwrap();
    text.split(' ').next().and_then(parse_uptime).expect("/proc/uptime starts with a number of seconds")
}
