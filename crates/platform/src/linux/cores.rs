//! Cores that are reserved for a task. No other task gets them, whatever agent, batch or user of this machine it belongs to. A reservation
//! is a lock on the folder that the system has for the core: everybody may open that folder, nothing is written, and the lock goes with its
//! holder. If there aren't enough free cores, the choice is left to the system, which sees everything that runs.

use std::fs::File;
use std::path::Path;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Folder that holds the system's folder for each core.
const FOLDER: &str = "/sys/devices/system/cpu";

/// Cores that a task has for itself until this is dropped.
#[derive(Debug, Default)]
pub struct Cores(Vec<(usize, File)>);

impl Cores {
    /// Reserves that many of the cores that this process may use, or none.
    pub fn keep(count: usize) -> Self {
        if count == 0 {
            return Self::default();
        }
        let Ok(usable) = sched_getaffinity(None) else { return Self::default() };
        let usable = (0..CpuSet::MAX_CPU).filter(|core| usable.is_set(*core));
        Self::keep_of(Path::new(FOLDER), usable, count)
    }

    fn keep_of(folder: &Path, usable: impl Iterator<Item = usize>, count: usize) -> Self {
        let lock = |core: usize| {
            let lock = File::open(folder.join(format!("cpu{core}"))).ok()?;
            lock.try_lock().ok().map(|()| (core, lock))
        };
        let kept = Self(usable.filter_map(lock).take(count).collect());
        if kept.0.len() == count { kept } else { Self::default() }
    }

    /// Keeps this thread, and what it starts, on the reserved cores.
    pub fn apply(&self) {
        if self.0.is_empty() {
            return;
        }
        let mut set = CpuSet::new();
        self.0.iter().for_each(|(core, _)| set.set(*core));
        // A core that went offline meanwhile is no reason to fail a task.
        let _ = sched_setaffinity(None, &set);
    }
}

impl Drop for Cores {
    fn drop(&mut self) {
        // Closing the file isn't enough: a process that is just being made has it too, until it executes its program.
        self.0.iter().for_each(|(_, lock)| drop(lock.unlock()));
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn no_two_tasks_are_kept_on_one_core_and_without_enough_of_them_none_is() {
        let folder = tempfile::tempdir().unwrap();
        (0..4).for_each(|core| fs::create_dir(folder.path().join(format!("cpu{core}"))).unwrap());
        let keep = |usable: &[usize], count| Cores::keep_of(folder.path(), usable.iter().copied(), count);
        let numbers = |cores: &Cores| cores.0.iter().map(|(core, _)| *core).collect::<Vec<_>>();
        let first = keep(&[0, 1, 2, 3], 2);
        let second = keep(&[1, 2, 3], 1);
        assert_eq!((numbers(&first), numbers(&second)), (vec![0, 1], vec![2]));
        assert_eq!(numbers(&keep(&[0, 1, 2, 3], 2)), [], "only one is free");
        assert_eq!(numbers(&keep(&[0, 1, 2, 3], 1)), [3], "and what was taken for the other is free again");
        drop(first);
        assert_eq!(numbers(&keep(&[0, 1, 2, 3], 3)), [0, 1, 3]);
        assert_eq!(numbers(&keep(&[7], 1)), [], "the system has no such folder");
    }
}
