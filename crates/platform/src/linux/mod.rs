//! The Linux implementation.

mod activity;
pub mod cgroup;
mod cgroup_limits;
pub mod cores;
pub mod executable;
pub mod fs;
pub(crate) mod machine;
mod memory;
pub(crate) mod network;
pub(crate) mod spawn;
mod tag;
pub mod tree;
pub mod watch;

pub(crate) mod descriptors {
    /// Marks all descriptors except stdin, stdout and stderr as close-on-exec.
    pub fn close_others_on_exec() {
        let names = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten().map(|entry| entry.file_name());
        for fd in names.filter_map(|name| name.to_str()?.parse().ok()).filter(|fd| *fd > 2) {
            crate::descriptors::set_close_on_exec(fd);
        }
    }
}
