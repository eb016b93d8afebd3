//! An sshd on a loopback port. It is a lightweight alternative to a [`Testbed`](super::Testbed), and needs neither
//! namespaces nor root.
//!
//! The sshd runs as the current user and accepts logins only for that account, with its real login shell. Sessions get
//! a temporary `$HOME`, `$TMPDIR` and `$XDG_*` directories.
//!
//! Without a mount namespace, ssh cannot be given a different home directory. The client therefore uses an `ssh`
//! wrapper, first on `PATH`, that passes the test's configuration file.

use super::processes::{self, ProcessInfo};
use super::snapshot::{InventorySource, MachineInventory};
use super::temp_dir::TestbedDir;
use super::user_dirs::{UserDirs, write_file};
use super::wait::poll_until;
use super::{Signal, files, tools};
use crate::program;
use crate::test_env::WAIT_TIMEOUT;
use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::OsStr;
use std::fs;
use std::io::Read;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

/// The ssh alias of the loopback host.
pub const LOOPBACK_HOST: &str = "loopback";

/// Starting sshd is retried because another process may claim the chosen port before sshd binds it.
const MAX_START_ATTEMPTS: u32 = 5;

/// Shell script that starts sshd and prints its PID. When stdin closes, which also happens if the test is killed, the
/// script kills sshd. It then removes the test's directory, `$RIG_DIR`, unless that contains a file named `keep`.
const SSHD_SCRIPT: &str = r#"
"$SSHD" -D -f "$RIG_DIR/sshd_config" -E "$RIG_DIR/sshd.log" </dev/null >/dev/null 2>&1 &
sshd=$!
echo $sshd
exec >/dev/null
while read -r _; do :; done
kill -KILL $sshd
wait
[ -e "$RIG_DIR/keep" ] || rm -rf -- "$RIG_DIR"
"#;

/// An sshd on a loopback port, with a client configuration that names it [`LOOPBACK_HOST`].
pub struct LoopbackSshd {
    dir: TestbedDir,
    client_dirs: UserDirs,
    host_dirs: UserDirs,
    port: u16,
    /// The shell that runs [`SSHD_SCRIPT`].
    script_process: Child,
    /// The script's stdin. Closing it stops sshd.
    keepalive_pipe: Option<ChildStdin>,
    sshd_pid: u32,
}

impl LoopbackSshd {
    /// Returns `true` if OpenSSH is not installed. In that case, the test is reported as skipped and must return early.
    #[must_use]
    pub fn should_skip() -> bool {
        !titan_prerequisites::require_programs(&["sshd", "ssh", "ssh-keygen"])
    }

    /// Starts an sshd and waits until it accepts connections.
    pub fn start() -> Self {
        let mut log = String::new();
        for _ in 0..MAX_START_ATTEMPTS {
            let sshd = Self::spawn();
            if poll_until(WAIT_TIMEOUT, || sshd.is_responding() || !sshd.is_running()) && sshd.is_responding() {
                return sshd;
            }
            log = fs::read_to_string(sshd.dir.join("sshd.log")).unwrap_or_default();
        }
        panic!("failed to start sshd on a loopback port: {log}");
    }

    /// Returns the port on which sshd listens at 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory that contains all client and server files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the client's ssh configuration, for `ssh -F`.
    pub fn ssh_config_path(&self) -> PathBuf {
        self.client_dirs.ssh_dir().join("config")
    }

    /// Returns the user's directories on the client side.
    pub fn client_dirs(&self) -> &UserDirs {
        &self.client_dirs
    }

    /// Returns the user's directories inside ssh sessions.
    pub fn host_dirs(&self) -> &UserDirs {
        &self.host_dirs
    }

    /// Returns a command with the client's environment, in which `ssh` can connect to [`LOOPBACK_HOST`].
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        self.client_dirs.apply_env(&mut command);
        let inherited_path = env::var_os("PATH").unwrap_or_default();
        let dirs = [self.dir.join("bin")].into_iter().chain(env::split_paths(&inherited_path));
        command.env("PATH", env::join_paths(dirs).expect("PATH entries contain no colons"));
        command
    }

    /// Returns the processes whose environment refers to [`dir`](Self::dir): ssh sessions, processes started by
    /// [`command`](Self::command), and their descendants. sshd's own processes are not included.
    pub fn processes(&self) -> Vec<ProcessInfo> {
        let dir_prefix = format!("{}/", self.dir.display());
        let refers_to_dir = |proc_dir: &Path| {
            let environ = fs::read(proc_dir.join("environ")).unwrap_or_default();
            String::from_utf8_lossy(&environ).contains(&dir_prefix)
        };
        processes::list(Path::new("/proc"), refers_to_dir)
    }

    fn spawn() -> Self {
        if rustix::process::geteuid().is_root() {
            // When run as root, sshd requires this directory. Normally its system service creates it.
            let _ = fs::create_dir_all("/run/sshd");
        }
        let dir = TestbedDir::create();
        let client_dirs = UserDirs::create(dir.join("client"));
        let host_dirs = UserDirs::create(dir.join("host"));
        let port = find_free_port();
        write_ssh_files(&dir, &client_dirs, &host_dirs, port);

        let mut script_process = tools::isolated_command("sh")
            .args(["-c", SSHD_SCRIPT])
            .env("RIG_DIR", dir.as_os_str())
            .env("SSHD", tools::find_program("sshd").expect("checked by should_skip()"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to spawn sh");
        let keepalive_pipe = script_process.stdin.take();
        let sshd_pid = read_pid(&mut script_process);
        Self { dir, client_dirs, host_dirs, port, script_process, keepalive_pipe, sshd_pid }
    }

    fn is_running(&self) -> bool {
        processes::children_of(self.script_process.id()).iter().any(|process| process.pid == self.sshd_pid)
    }

    fn is_responding(&self) -> bool {
        let Ok(mut stream) = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)) else { return false };
        let mut banner = [0; 4];
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).is_ok()
            && stream.read_exact(&mut banner).is_ok()
            && &banner == b"SSH-"
    }
}

impl InventorySource for LoopbackSshd {
    fn inventories(&self) -> BTreeMap<String, MachineInventory> {
        let mut files = BTreeSet::new();
        for dir in [&self.client_dirs, &self.host_dirs].into_iter().flat_map(UserDirs::watched_dirs) {
            files::collect_paths(Path::new("/"), &dir, &mut files);
        }
        // The network namespace is shared with the rest of the machine, so listeners cannot be attributed to this test.
        let inventory = MachineInventory { processes: self.processes(), files, listeners: BTreeSet::new() };
        BTreeMap::from([(LOOPBACK_HOST.to_owned(), inventory)])
    }
}

impl Drop for LoopbackSshd {
    fn drop(&mut self) {
        self.dir.preserve_on_failure();
        // Sessions would outlive the listener. Kill them first, while they can still be found as its descendants.
        poll_until(WAIT_TIMEOUT, || {
            let sessions = if self.is_running() { processes::descendants_of(self.sshd_pid) } else { Vec::new() };
            let other_processes = self.processes();
            for process in sessions.iter().chain(&other_processes) {
                processes::send_signal(process, Signal::KILL);
            }
            sessions.is_empty() && other_processes.is_empty()
        });
        self.keepalive_pipe = None;
        let _ = self.script_process.wait();
    }
}

fn find_free_port() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("failed to bind a loopback port");
    listener.local_addr().expect("the socket is bound").port()
}

/// Reads sshd's PID from the script's stdout.
fn read_pid(script_process: &mut Child) -> u32 {
    let mut stdout = script_process.stdout.take().expect("stdout is piped");
    let mut text = String::new();
    stdout.read_to_string(&mut text).expect("the script writes digits, then closes stdout");
    text.trim().parse().expect("the script's first line is a pid")
}

/// Writes the keys, the client and server configuration, and the `ssh` wrapper.
fn write_ssh_files(dir: &Path, client_dirs: &UserDirs, host_dirs: &UserDirs, port: u16) {
    let host_key = tools::generate_ssh_key(&dir.join("host_key"));
    let client_key = tools::generate_ssh_key(&client_dirs.ssh_dir().join("id_ed25519"));
    write_file(&dir.join("authorized_keys"), &format!("{client_key}\n"));
    write_file(&client_dirs.ssh_dir().join("known_hosts"), &format!("[127.0.0.1]:{port} {host_key}\n"));
    write_file(&client_dirs.ssh_dir().join("config"), &client_config(client_dirs, port));
    write_file(&dir.join("sshd_config"), &sshd_config(dir, host_dirs, port));

    let bin_dir = dir.join("bin");
    fs::create_dir_all(&bin_dir).expect("the testbed directory is writable");
    let ssh = tools::find_program("ssh").expect("checked by should_skip()");
    let config_path = client_dirs.ssh_dir().join("config");
    let wrapper = format!("#!/bin/sh\nexec {} -F {} \"$@\"\n", ssh.display(), config_path.display());
    program::write_executable(&bin_dir.join("ssh"), wrapper.as_bytes());
}

fn client_config(client_dirs: &UserDirs, port: u16) -> String {
    let ssh_dir = client_dirs.ssh_dir().display().to_string();
    format!(
        "Host {LOOPBACK_HOST}\n    HostName 127.0.0.1\n    Port {port}\n\
         Host *\n    IdentityFile {ssh_dir}/id_ed25519\n    IdentitiesOnly yes\n    \
         UserKnownHostsFile {ssh_dir}/known_hosts\n    StrictHostKeyChecking yes\n"
    )
}

fn sshd_config(dir: &Path, host_dirs: &UserDirs, port: u16) -> String {
    let env_assignments: Vec<String> =
        host_dirs.env_vars().iter().map(|(name, path)| format!("{name}={}", path.display())).collect();
    format!(
        "ListenAddress 127.0.0.1:{port}\n\
         HostKey {dir}/host_key\n\
         AuthorizedKeysFile {dir}/authorized_keys\n\
         PidFile none\n\
         UsePAM no\n\
         StrictModes no\n\
         PasswordAuthentication no\n\
         KbdInteractiveAuthentication no\n\
         PermitRootLogin yes\n\
         PrintMotd no\n\
         PrintLastLog no\n\
         SetEnv {}\n\
         Subsystem sftp internal-sftp\n",
        env_assignments.join(" "),
        dir = dir.display(),
    )
}
