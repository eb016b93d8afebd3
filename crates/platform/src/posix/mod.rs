//! The portable implementation. It uses POSIX calls and `ps`, and a few [`extensions`] that POSIX lacks.
//!
//! It has no cgroups, no CPU affinity and no subreaper. docs/installation.md lists the consequences for users.

pub mod executable;
#[cfg_attr(target_vendor = "apple", path = "extensions/apple.rs")]
#[cfg_attr(not(target_vendor = "apple"), path = "extensions/linux.rs")]
mod extensions;
pub mod fs;
pub(crate) mod machine;
pub(crate) mod network;
mod ps;
pub(crate) mod spawn;
pub mod tree;

/// There are no cgroups, so these types have no values. The agent enforces memory limits by polling.
#[expect(missing_docs, reason = "see the Linux implementation")]
pub mod cgroup {
    use std::fs::File;
    use std::io;

    use crate::Exhausted;

    #[derive(Debug)]
    pub enum Cgroups {}

    #[derive(Debug)]
    pub enum TaskCgroup {}

    impl Cgroups {
        pub fn find(_name: &str) -> Option<Self> {
            None
        }

        pub fn make(&self, _attempt: &str, _memory_bytes: u64) -> io::Result<TaskCgroup> {
            match *self {}
        }
    }

    impl TaskCgroup {
        pub fn procs(&self) -> io::Result<File> {
            match *self {}
        }

        pub fn ended_for(&self) -> Option<Exhausted> {
            match *self {}
        }

        pub fn kill(&self) {
            match *self {}
        }
    }

    pub fn clean_up(_name: &str) {}
}

/// There is no CPU affinity. The manager counts cores, and the system chooses them.
#[expect(missing_docs, reason = "see the Linux implementation")]
pub mod cores {
    #[derive(Debug)]
    pub struct Cores;

    impl Cores {
        pub fn keep(_count: usize) -> Self {
            Self
        }

        pub fn apply(&self) {}
    }
}

pub(crate) mod descriptors {
    /// Number of consecutive unused descriptors after which no more are expected. The limit itself can be in the billions.
    const MAX_GAP: i32 = 512;

    /// Marks all descriptors but the standard streams as close-on-exec. This is async-signal-safe.
    pub fn close_others_on_exec() {
        let mut number = 3;
        let mut last_open = 2;
        while number - last_open <= MAX_GAP {
            if crate::descriptors::close_on_exec(number) {
                last_open = number;
            }
            number += 1;
        }
    }
}
