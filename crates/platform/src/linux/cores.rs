//! Reserves CPU cores for a task, exclusively across all agents, batches and users on the machine.
//!
//! A reservation is a file lock on the core's sysfs directory. Any user can open that directory, nothing has to be
//! written, and the lock is released when its holder exits. If too few cores are free, the task is not pinned, and the
//! kernel's scheduler places it.

use std::fs::File;
use std::path::Path;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::tree::ProcessTree;

/// The sysfs directory that has a subdirectory for each core.
const SYSFS_CPU_DIR: &str = "/sys/devices/system/cpu";

/// The cores that are reserved for one task. Dropping the reservation releases them.
#[derive(Debug, Default)]
pub struct CoreReservation {
    cores: Vec<usize>,
    /// The locked sysfs directory of each core. Empty after [`Self::release`].
    locks: Vec<File>,
}

impl CoreReservation {
    /// Reserves `count` of the cores that this process may use. The reservation is empty if fewer are free.
    pub fn reserve(count: usize) -> Self {
        if count == 0 {
            return Self::default();
        }
        Self::reserve_from(Path::new(SYSFS_CPU_DIR), allowed_cores().into_iter(), count)
    }

    fn reserve_from(cpu_dir: &Path, allowed_cores: impl Iterator<Item = usize>, count: usize) -> Self {
        let try_lock_core = |core: usize| {
            let lock = File::open(cpu_dir.join(format!("cpu{core}"))).ok()?;
            lock.try_lock().ok().map(|()| (core, lock))
        };
        let (cores, locks) = allowed_cores.filter_map(try_lock_core).take(count).unzip();
        let reservation = Self { cores, locks };
        if reservation.cores.len() == count { reservation } else { Self::default() }
    }

    /// Pins the current thread, and the processes that it spawns, to the reserved cores.
    pub fn pin_current_thread(&self) {
        if !self.cores.is_empty() {
            pin(None, &self.cores);
        }
    }

    /// Releases the cores, but remembers them for [`Self::renew`].
    pub fn release(&mut self) {
        for lock in self.locks.drain(..) {
            // Closing the file may not release the lock: a child that is being spawned holds a copy of the descriptor
            // until `exec`.
            let _ = lock.unlock();
        }
    }

    /// Reserves `count` cores after a release, preferably the same ones. If it gets others, moves `processes` to them.
    pub fn renew(&mut self, count: usize, processes: &ProcessTree) {
        if count > 0 {
            self.renew_from(Path::new(SYSFS_CPU_DIR), count, processes);
        }
    }

    fn renew_from(&mut self, cpu_dir: &Path, count: usize, processes: &ProcessTree) {
        let mut candidates = allowed_cores();
        candidates.sort_by_key(|core| !self.cores.contains(core));
        let mut renewed = Self::reserve_from(cpu_dir, candidates.iter().copied(), count);
        renewed.cores.sort_unstable();
        if renewed.cores != self.cores {
            for thread in processes.threads() {
                pin(Some(thread), if renewed.cores.is_empty() { &candidates } else { &renewed.cores });
            }
        }
        *self = renewed;
    }
}

impl Drop for CoreReservation {
    fn drop(&mut self) {
        self.release();
    }
}

/// Returns the cores that the current thread may use.
fn allowed_cores() -> Vec<usize> {
    let Ok(affinity_mask) = sched_getaffinity(None) else { return Vec::new() };
    (0..CpuSet::MAX_CPU).filter(|core| affinity_mask.is_set(*core)).collect()
}

/// Sets the affinity of a thread, or else of the current one.
fn pin(thread: Option<Pid>, cores: &[usize]) {
    let mut set = CpuSet::new();
    for core in cores {
        set.set(*core);
    }
    // Ignore errors: a core may have gone offline, which should not fail the task.
    let _ = sched_setaffinity(thread, &set);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn reservations_are_exclusive_and_all_or_nothing() {
        let cpu_dir = tempfile::tempdir().unwrap();
        for core in 0..4 {
            fs::create_dir(cpu_dir.path().join(format!("cpu{core}"))).unwrap();
        }
        let reserve = |allowed_cores: &[usize], count| {
            CoreReservation::reserve_from(cpu_dir.path(), allowed_cores.iter().copied(), count)
        };
        let core_ids = |reservation: &CoreReservation| reservation.cores.clone();
        let first = reserve(&[0, 1, 2, 3], 2);
        let second = reserve(&[1, 2, 3], 1);
        assert_eq!((core_ids(&first), core_ids(&second)), (vec![0, 1], vec![2]));
        assert_eq!(core_ids(&reserve(&[0, 1, 2, 3], 2)), [], "only one core is free");
        assert_eq!(core_ids(&reserve(&[0, 1, 2, 3], 1)), [3], "the failed reservation released its core");
        drop(first);
        assert_eq!(core_ids(&reserve(&[0, 1, 2, 3], 3)), [0, 1, 3]);
        assert_eq!(core_ids(&reserve(&[7], 1)), [], "core 7 does not exist");
    }

    #[test]
    fn renewal_prefers_the_same_core_and_otherwise_moves_the_processes() {
        let all_cores = allowed_cores();
        let (Some(&first), Some(&last)) = (all_cores.first(), all_cores.last()) else { panic!("no core is allowed") };
        let cpu_dir = tempfile::tempdir().unwrap();
        for core in BTreeSet::from([first, last]) {
            fs::create_dir(cpu_dir.path().join(format!("cpu{core}"))).unwrap();
        }
        let reserve = |core| CoreReservation::reserve_from(cpu_dir.path(), [core].into_iter(), 1);
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&child);
        let processes = ProcessTree::new(pid, vec![b"UNUSED_MARKER=1".to_vec()]);
        pin(Some(pid), &[last]);
        let mut reservation = reserve(last);
        let mut renew_beside = |taken_cores: &[usize]| {
            reservation.release();
            let _others: Vec<CoreReservation> = taken_cores.iter().map(|core| reserve(*core)).collect();
            reservation.renew_from(cpu_dir.path(), 1, &processes);
            let affinity = sched_getaffinity(Some(pid)).unwrap();
            all_cores.iter().copied().filter(|core| affinity.is_set(*core)).collect::<Vec<_>>()
        };
        assert_eq!(renew_beside(&[]), [last]);
        assert_eq!(renew_beside(&[last]), [first]);
        assert_eq!(renew_beside(&[first, last]), all_cores);
        child.wait().unwrap();
    }
}
