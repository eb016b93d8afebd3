//! Information about the local machine: build target, cores, memory and boot ID.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::thread;

pub use crate::os::machine::*;

/// Returns the target that this program was built for, such as `x86_64-linux`.
pub fn target() -> String {
    format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS)
}

/// Returns the number of cores that this process may use, given its CPU affinity and cgroup quota.
pub fn cores() -> u32 {
    thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// Returns a token that changes on every reboot.
///
/// Callers use it to detect that unsynced files may have been lost. If the system has no boot ID, each process gets a
/// random token, so that it never trusts another process's unsynced files.
pub fn boot_token() -> String {
    static TOKEN: LazyLock<String> =
        LazyLock::new(|| boot_id().unwrap_or_else(|_| RandomState::new().hash_one(0).to_string()));
    TOKEN.clone()
}

/// Returns true if a process with this pid exists, even if it belongs to another user.
pub fn process_exists(pid: i32) -> bool {
    let pid = Some(pid).filter(|pid| *pid > 0).and_then(rustix::process::Pid::from_raw);
    pid.is_some_and(|pid| rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH))
}

#[cfg(test)]
mod tests {
    #[test]
    fn reports_cores_and_memory() {
        assert!(super::cores() >= 1);
        assert!(super::memory_bytes() > 1 << 20);
    }
}
