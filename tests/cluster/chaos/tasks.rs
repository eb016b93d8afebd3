//! The tasks of a run, and the files that they share with the test.
//!
//! Those files are in each host's /etc/ssh, which no fault affects and which the test can use while the host is off.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use titan_tests::testbed::Rig;

use super::data;
use super::oracle::{Record, parse_uptime};
use super::schedule::{Input, Schedule};

/// The file to which tasks append their starts and ends.
const RECORDS: &str = "chaos-records";
/// The file with the highest value whose task may end. It keeps the batch from outrunning the schedule.
const LIMIT: &str = "chaos-limit";
/// The file without which the first task fails.
const FIXED: &str = "chaos-fixed";

/// Creates the shared files.
pub(super) fn prepare(rig: &Rig) {
    for host in rig.hosts() {
        let records = host.etc_ssh().join(RECORDS);
        fs::write(&records, "").unwrap();
        fs::set_permissions(&records, Permissions::from_mode(0o666)).unwrap();
    }
}

/// The script for `titan map -s`. It uses shell builtins where it can, to save CPU time.
pub(super) fn script(schedule: &Schedule) -> String {
    let seconds: Vec<String> =
        schedule.task_durations.iter().map(|duration| format!("{:.3}", duration.as_secs_f64())).collect();
    let record =
        |event: &str| format!("read now idle </proc/uptime; echo {event} $task $host $$ $now >>/etc/ssh/{RECORDS}");
    let task = if schedule.input == Input::Values { "{}" } else { "{#}" };
    let [read_inputs, write_outputs] = data::commands(schedule);
    format!(
        "task={task}; test $task != 1 || test -e /etc/ssh/{FIXED} || exit 1; \
         read host </proc/sys/kernel/hostname; {}; {read_inputs}; set -- 0 {}; shift $task; sleep $1; \
         until read limit </etc/ssh/{LIMIT} && test $task -le $limit; do sleep 0.1; done; \
         {write_outputs}; {}",
        record("start"),
        seconds.join(" "),
        record("end")
    )
}

/// Lets the tasks up to that value end.
pub(super) fn set_limit(rig: &Rig, limit: usize) {
    rig.hosts().iter().for_each(|host| fs::write(host.etc_ssh().join(LIMIT), format!("{limit}\n")).unwrap());
}

/// Lets the first task succeed.
pub(super) fn fix(rig: &Rig) {
    rig.hosts().iter().for_each(|host| fs::write(host.etc_ssh().join(FIXED), "").unwrap());
}

/// The records of all hosts, in order of time.
pub(super) fn records(rig: &Rig) -> Vec<Record> {
    let mut records = Vec::new();
    for host in rig.hosts() {
        let text = fs::read_to_string(host.etc_ssh().join(RECORDS)).unwrap();
        // A task may be writing the last line.
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        records.extend(lines.map(|line| Record::parse(line).unwrap_or_else(|| panic!("invalid record: {line}"))));
    }
    records.sort_by_key(|record| record.time);
    records
}

/// The time on the clock that the tasks use. All hosts share it.
pub(super) fn now() -> Duration {
    let text = fs::read_to_string("/proc/uptime").unwrap();
    text.split(' ').next().and_then(parse_uptime).expect("/proc/uptime starts with a number of seconds")
}
