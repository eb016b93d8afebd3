//! Finds out for how many tasks a machine has room at once. There are fewer than slots where its user may have few open files or few
//! processes. More tasks would fail, and so would processes that they start themselves, and those that the agent and titan need.

use std::io;

use rustix::io::Errno;
use titan_platform::machine::spare_processes;
use titan_proto::message::Outcome;

use crate::descriptors;

/// Open files that an agent needs beside those of its tasks, where only few are allowed.
const FILES_BESIDE: u64 = 24;
/// Number of processes that a task takes from its user's limit: its thread in the agent, a shell, and two that the shell starts at once.
const PROCESSES_EACH: u64 = 4;
/// Number of processes that are left for titan, its connections, and whatever else the user does.
const PROCESSES_BESIDE: u64 = 8;
/// Number of spare processes that makes counting needless: if a limit leaves so many beyond those of all slots,
/// nobody counts the existing ones.
const MANY_PROCESSES: u64 = 8_192;
/// Number of looks for room after which more tasks are tried, once something has found no room.
const LOOKS_TO_GROW: u32 = 5;
/// Divisor for the number of tasks that there was room for. The result is how many more are tried, at least one. Where there were few
/// for a moment, all slots are at work after a minute or two, however many they are.
const FOR_ONE_MORE: u32 = 4;

/// Limits of a machine for its user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limits {
    /// Open files that a process may have.
    files: Option<u64>,
    /// Processes that may still be added: by this user, and by everything that runs where the agent does.
    own_processes: Option<u64>,
    shared_processes: Option<u64>,
}

/// A lack of threads, processes or files that kept an attempt from starting.
#[derive(Debug, Clone)]
pub(crate) struct Shortage {
    /// Number of attempts that were running then.
    pub(crate) running: u32,
    /// The operating system's message, which is reported to the manager.
    pub(crate) reason: String,
}

/// Findings that are kept from one look to the next.
#[derive(Debug, Default)]
pub(crate) struct Room {
    /// Bound after something found no room: the number of tasks, the reason, and the number of looks since then.
    tried: Option<(u32, String, u32)>,
}

impl Room {
    /// Returns how many of the slots there is room for while `at_work` attempts run, and the reason if that isn't all of them.
    /// `files_each` is None if there are only computations: these need neither files nor processes, since their threads are there.
    pub(crate) fn look(
        &mut self,
        slots: u32,
        files_each: Option<u64>,
        at_work: u32,
        shortage: Option<Shortage>,
    ) -> (u32, String) {
        self.learn(slots, shortage);
        let fitting = files_each.map(|files_each| fitting(Limits::now(slots), files_each, at_work));
        let (tasks, reason) = fitting.unwrap_or((slots, String::new()));
        match &self.tried {
            Some((most, reason, _)) if *most < tasks.min(slots) => (*most, reason.clone()),
            _ if tasks < slots => (tasks, reason),
            _ => (slots, String::new()),
        }
    }

    fn learn(&mut self, slots: u32, shortage: Option<Shortage>) {
        if let Some(Shortage { running, reason }) = shortage {
            self.tried = Some((running.max(1), reason, 0));
        } else if let Some((most, _, looks)) = &mut self.tried {
            *looks += 1;
            if looks.is_multiple_of(LOOKS_TO_GROW) {
                *most += (*most / FOR_ONE_MORE).max(1);
            }
            if *most >= slots {
                self.tried = None;
            }
        }
    }
}

/// Returns how many tasks the limits are enough for, and what bounds them.
fn fitting(limits: Limits, files_each: u64, at_work: u32) -> (u32, String) {
    let by_files = limits.files.map(|files| {
        let reason = format!("the open file limit is {files} (raise ulimit -n)");
        (files.saturating_sub(FILES_BESIDE) / files_each, reason)
    });
    let processes = [
        (limits.own_processes, "the user has almost reached the process limit (raise ulimit -u)"),
        (
            limits.shared_processes,
            "the cgroup has almost reached its process limit (raise pids.max, or TasksMax in systemd)",
        ),
    ];
    let by_processes = processes.into_iter().filter_map(|(left, reason)| {
        let more = left?.saturating_sub(PROCESSES_BESIDE) / PROCESSES_EACH;
        Some((u64::from(at_work) + more, reason.to_owned()))
    });
    let least = by_files.into_iter().chain(by_processes).min_by_key(|(tasks, _)| *tasks);
    let (tasks, reason) = least.unwrap_or((u64::MAX, String::new()));
    (u32::try_from(tasks).unwrap_or(u32::MAX).max(1), reason)
}

impl Limits {
    fn now(slots: u32) -> Self {
        let enough = u64::from(slots) * PROCESSES_EACH + MANY_PROCESSES;
        let spare = spare_processes(enough);
        Self { files: descriptors::limit(), own_processes: spare.of_user, shared_processes: spare.of_cgroup }
    }
}

/// Returns true if something can't begin because the machine has too little of what others give back: processes, open files, memory.
pub(crate) fn is_short(error: &io::Error) -> bool {
    let short = [Errno::AGAIN, Errno::MFILE, Errno::NFILE, Errno::NOMEM];
    error.raw_os_error().is_some_and(|number| short.contains(&Errno::from_raw_os_error(number)))
}

/// Returns the outcome of a task for which there was no room at all, however long it waited.
pub(crate) fn none(host: &str, reason: &str) -> Outcome {
    let remedy = "raise ulimit -u and ulimit -n on the host, or stop other processes";
    Outcome::failed_by_machine(format!("not enough system resources on {host} to start a task: {reason} ({remedy})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tasks(files: Option<u64>, processes: Option<u64>, at_work: u32) -> u32 {
        fitting(Limits { files, own_processes: processes, shared_processes: None }, 10, at_work).0
    }

    #[test]
    fn what_is_shortest_bounds_the_tasks_and_one_always_fits() {
        assert_eq!(tasks(None, None, 0), u32::MAX);
        assert_eq!(tasks(Some(64), None, 0), 4);
        assert_eq!(tasks(Some(64), Some(16), 0), 2);
        assert_eq!(tasks(Some(20), Some(4_000), 0), 1);
        assert_eq!(tasks(None, Some(0), 0), 1);
        assert_eq!(tasks(None, Some(3), 5), 5, "those that are at work have what they need");
        let limits = Limits { files: Some(64), own_processes: Some(400), shared_processes: None };
        assert!(fitting(limits, 10, 0).1.contains("the open file limit is 64"));
        assert!(fitting(Limits { shared_processes: Some(12), ..limits }, 10, 0).1.contains("pids.max"));
    }

    #[test]
    fn who_finds_no_room_makes_the_others_fewer_until_there_is_some_again() {
        let mut room = Room::default();
        let bound = |room: &Room| room.tried.as_ref().map(|(most, ..)| *most);
        let short = |running| Shortage { running, reason: "Resource temporarily unavailable".to_owned() };
        room.learn(8, Some(short(6)));
        assert_eq!(bound(&room), Some(6));
        room.learn(8, Some(short(0)));
        assert_eq!(bound(&room), Some(1));
        (0..LOOKS_TO_GROW).for_each(|_| room.learn(8, None));
        assert_eq!(bound(&room), Some(2));
        (0..LOOKS_TO_GROW * 6).for_each(|_| room.learn(8, None));
        assert_eq!(bound(&room), None);
        room.learn(256, Some(short(3)));
        (0..LOOKS_TO_GROW * 22).for_each(|_| room.learn(256, None));
        assert_eq!(bound(&room), None, "a host with many slots doesn't idle for long");
    }
}
