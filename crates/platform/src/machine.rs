//! Properties of this machine: its target, its cores, its memory and its boot.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::thread;

pub use crate::os::machine::*;

/// Returns the target that this program was built for, such as `x86_64-linux`.
pub fn target() -> String {
    format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS)
}

/// Returns the number of cores that this process may use. Its affinity and its cgroup's quota are honoured.
pub fn cores() -> u32 {
    thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// Returns a token that differs after a reboot. Without a boot ID it differs for each process, so that no unsynced file is trusted.
pub fn boot() -> String {
    static TOKEN: LazyLock<String> =
        LazyLock::new(|| boot_id().unwrap_or_else(|_| RandomState::new().hash_one(0).to_string()));
    TOKEN.clone()
}

/// Returns true if a process exists, whoever owns it.
pub fn has_process(pid: i32) -> bool {
    let pid = Some(pid).filter(|pid| *pid > 0).and_then(rustix::process::Pid::from_raw);
    pid.is_some_and(|pid| rustix::process::test_kill_process(pid) != Err(rustix::io::Errno::SRCH))
}

#[cfg(test)]
mod tests {
    #[test]
    fn this_machine_has_cores_and_memory() {
        assert!(super::cores() >= 1);
        assert!(super::memory_bytes() > 1 << 20);
    }
}
