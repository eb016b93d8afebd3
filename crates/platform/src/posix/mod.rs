//! The portable implementation, based on POSIX calls, `ps`, and a few non-POSIX [`extensions`].
//!
//! It has no cgroups, CPU affinity or subreaper. `docs/installation.md` lists the consequences for users.

pub mod executable;
#[cfg_attr(target_vendor = "apple", path = "extensions/apple.rs")]
#[cfg_attr(not(target_vendor = "apple"), path = "extensions/linux.rs")]
mod extensions;
pub mod fs;
mod lsof;
pub(crate) mod machine;
pub(crate) mod network;
mod ps;
pub(crate) mod spawn;
pub mod tree;

/// Uninhabited stand-ins for the cgroup types. Without cgroups, the agent enforces memory limits by polling.
#[expect(missing_docs, reason = "see the Linux implementation")]
pub mod cgroup {
    use std::fs::File;
    use std::io;

    use crate::OomScope;

    #[derive(Debug)]
    pub enum DelegatedCgroup {}

    #[derive(Debug)]
    pub enum TaskCgroup {}

    impl DelegatedCgroup {
        pub fn acquire(_agent_id: &str) -> Option<Self> {
            None
        }

        pub fn create_task_cgroup(&self, _attempt_id: &str, _memory_bytes: u64) -> io::Result<TaskCgroup> {
            match *self {}
        }
    }

    impl TaskCgroup {
        pub fn open_procs(&self) -> io::Result<File> {
            match *self {}
        }

        pub fn oom_scope(&self) -> Option<OomScope> {
            match *self {}
        }

        pub fn kill(&self) {
            match *self {}
        }
    }

    pub fn clean_up(_agent_id: &str) {}
}

/// An uninhabited stand-in for the watcher. Without one, the agent scans a directory after every task.
#[expect(missing_docs, reason = "see the Linux implementation")]
pub mod watch {
    use std::path::Path;

    use crate::DirectoryActivity;

    #[derive(Debug)]
    pub enum DirectoryWatcher {}

    impl DirectoryWatcher {
        pub fn new() -> Option<Self> {
            None
        }

        pub fn add(&self, _dir: &Path) -> bool {
            match *self {}
        }

        pub fn take_activity(&self) -> DirectoryActivity {
            match *self {}
        }
    }
}

/// A no-op stand-in for core pinning. The manager still accounts for cores, but the kernel chooses where tasks run.
#[expect(missing_docs, reason = "see the Linux implementation")]
pub mod cores {
    #[derive(Debug)]
    pub struct CoreReservation;

    impl CoreReservation {
        pub fn reserve(_count: usize) -> Self {
            Self
        }

        pub fn pin_current_thread(&self) {}

        pub fn release(&mut self) {}

        pub fn renew(&mut self, _count: usize, _processes: &super::tree::ProcessTree) {}
    }
}

pub(crate) mod descriptors {
    /// [`close_others_on_exec`] stops scanning after this many consecutive unused descriptors. It cannot scan up to the
    /// descriptor limit, which may be in the billions.
    const MAX_CONSECUTIVE_UNUSED_FDS: i32 = 512;

    /// Marks all descriptors except stdin, stdout and stderr as close-on-exec. This is async-signal-safe.
    pub fn close_others_on_exec() {
        let mut fd = 3;
        let mut last_open_fd = 2;
        while fd - last_open_fd <= MAX_CONSECUTIVE_UNUSED_FDS {
            if crate::descriptors::set_close_on_exec(fd) {
                last_open_fd = fd;
            }
            fd += 1;
        }
    }
}
