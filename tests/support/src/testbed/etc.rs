//! Generates a host's `/etc` files: accounts, host names, and the sshd configuration and key.

use super::spec::{HostSpec, LoginShell};
use super::user_dirs::write_file;
use super::{network, tools};
use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;

/// The account that the client logs in to on every host.
pub const WORKER_USER: &str = "worker";

/// The worker account's password, for hosts that do not accept keys.
pub const WORKER_PASSWORD: &str = "secret";

/// The worker account's UID and GID, chosen outside the range that distributions assign to regular users.
const WORKER_UID: u32 = 60213;

/// The crypt(3) hash of [`WORKER_PASSWORD`].
const PASSWORD_HASH: &str =
    "$6$titanrig$otMKWhxVEdxpMTaOh0HLm3KQKJCbP1LA.h/7f68jlkfftN54cXo8wPSlcXtpzscXLkDVtGY69aX9LmPLLoYsC0";

/// Writes a host's configuration under `host_dir`. On the host, the files in the subdirectory `etc` are bind-mounted
/// individually, and the subdirectory `ssh` is mounted as `/etc/ssh`.
///
/// `node_index` is the host's number on the network, and `etc_hosts` is the contents of `/etc/hosts`.
pub(super) fn write_host_files(
    host_dir: &Path,
    spec: &HostSpec,
    node_index: usize,
    etc_hosts: &str,
    client_public_key: &str,
) {
    let etc_dir = host_dir.join("etc");
    fs::create_dir_all(&etc_dir).expect("the testbed directory is writable");
    let shell = spec.shell.find_path().unwrap_or_else(|| panic!("{:?} isn't installed", spec.shell));
    let passwd_entry = format!("{WORKER_USER}:x:{WORKER_UID}:{WORKER_UID}::/home/{WORKER_USER}:{}\n", shell.display());
    write_file(&etc_dir.join("passwd"), &read_with_extra_line("/etc/passwd", &passwd_entry));
    write_file(
        &etc_dir.join("group"),
        &read_with_extra_line("/etc/group", &format!("{WORKER_USER}:x:{WORKER_UID}:\n")),
    );
    write_file(&etc_dir.join("shadow"), &format!("root:*:20000::::::\n{WORKER_USER}:{PASSWORD_HASH}:20000::::::\n"));
    write_file(&etc_dir.join("hosts"), etc_hosts);
    write_file(&etc_dir.join("machine-id"), &format!("{node_index:032x}\n"));

    let ssh_dir = host_dir.join("ssh");
    fs::create_dir_all(&ssh_dir).expect("the testbed directory is writable");
    let authorized_key = if spec.accepts_client_key { client_public_key } else { "" };
    write_file(&ssh_dir.join("authorized_keys"), &format!("{authorized_key}\n"));
    write_file(&ssh_dir.join("sshd_config"), &sshd_config(spec, node_index));
}

/// Generates a new host key in `host_dir`, and returns the public key.
pub(super) fn generate_host_key(host_dir: &Path) -> String {
    tools::generate_ssh_key(&host_dir.join("ssh/ssh_host_ed25519_key"))
}

/// Creates a home directory that contains the files listed in `spec`.
pub(super) fn create_home(home: &Path, spec: &HostSpec) {
    fs::create_dir_all(home).expect("the testbed directory is writable");
    chown_to_worker(home);
    for (path, text) in &spec.home_files {
        let mut dir = home.to_owned();
        for component in path.parent().into_iter().flat_map(Path::components) {
            dir.push(component);
            let _ = fs::create_dir(&dir);
            chown_to_worker(&dir);
        }
        let file = home.join(path);
        write_file(&file, text);
        chown_to_worker(&file);
    }
}

/// Returns the client's passwd file, in which root's home directory is `home`. ssh looks up the home directory in this
/// file and ignores `$HOME`.
pub(super) fn client_passwd(home: &Path) -> String {
    let shell = LoginShell::Bash.find_path().unwrap_or_else(|| "/bin/sh".into());
    let root_entry = format!("root:x:0:0:root:{}:{}\n", home.display(), shell.display());
    let system_passwd = read_with_extra_line("/etc/passwd", "");
    root_entry
        + &system_passwd
            .lines()
            .filter(|line| !line.starts_with("root:"))
            .map(|line| format!("{line}\n"))
            .collect::<String>()
}

fn sshd_config(spec: &HostSpec, node_index: usize) -> String {
    let password_auth = if spec.accepts_client_key { "no" } else { "yes" };
    // sshd uses the first value of each option, so the test's own settings come first.
    format!(
        "{}ListenAddress {}\n\
         HostKey /etc/ssh/ssh_host_ed25519_key\n\
         AuthorizedKeysFile /etc/ssh/authorized_keys\n\
         PasswordAuthentication {password_auth}\n\
         KbdInteractiveAuthentication no\n\
         UsePAM no\n\
         PrintMotd no\n\
         PrintLastLog no\n\
         PidFile /run/sshd.pid\n\
         Subsystem sftp internal-sftp\n",
        spec.extra_sshd_config,
        network::address(node_index)
    )
}

fn read_with_extra_line(path: &str, line: &str) -> String {
    fs::read_to_string(path).unwrap_or_default() + line
}

fn chown_to_worker(path: &Path) {
    chown(path, Some(WORKER_UID), Some(WORKER_UID)).expect("a testbed requires root");
}
