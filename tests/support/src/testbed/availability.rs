//! The prerequisites of a rig.

use titan_prerequisites::{can_unshare, has_programs, is_root};

const PROGRAMS: [&str; 9] = ["sshd", "ssh", "ssh-keygen", "ip", "bridge", "tc", "nsenter", "setpriv", "mount"];

/// Line of sh that tries what a rig asks of the kernel: namespaces, mounts, veth and bridge.
const PROBE: &str =
    "mount -t proc proc /proc && ip link add br0 type bridge && ip link add one type veth peer name two";

/// True if this machine cannot run a rig. The test is then reported as skipped, and must return.
#[must_use]
pub fn skipped() -> bool {
    !(is_root() && has_programs(&PROGRAMS) && can_unshare(&["-m", "-u", "-i", "-n", "-p", "-f", "--kill-child"], PROBE))
}
