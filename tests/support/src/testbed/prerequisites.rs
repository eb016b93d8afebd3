//! Checks whether this machine can run a testbed.

use titan_prerequisites::{require_programs, require_root, require_unshare};

const REQUIRED_PROGRAMS: [&str; 9] = ["sshd", "ssh", "ssh-keygen", "ip", "bridge", "tc", "nsenter", "setpriv", "mount"];

/// Shell script that exercises the kernel features that a testbed needs: namespaces, mounts, veth pairs and bridges.
const PROBE_SCRIPT: &str =
    "mount -t proc proc /proc && ip link add br0 type bridge && ip link add one type veth peer name two";

/// Returns `true` if this machine cannot run a testbed. In that case, the test is reported as skipped and must return
/// early.
#[must_use]
pub fn should_skip() -> bool {
    !(require_root()
        && require_programs(&REQUIRED_PROGRAMS)
        && require_unshare(&["-m", "-u", "-i", "-n", "-p", "-f", "--kill-child"], PROBE_SCRIPT))
}
