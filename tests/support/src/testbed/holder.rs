//! A shell process that keeps a set of namespaces alive while the test holds a pipe to it.

use super::tools;
use super::user_dirs::write_file;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

/// A shell script that keeps the Linux namespaces of a simulated machine or a container engine alive.
///
/// The script runs until its stdin is closed, which also happens if the test is killed. When it exits, all processes in
/// its namespaces are killed.
pub(crate) struct NamespaceHolder {
    child: Child,
    /// The script's stdin. Nothing is written to it: closing it stops the script.
    keepalive_pipe: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    log_path: PathBuf,
}

impl NamespaceHolder {
    /// Runs `script` under `unshare`. The script and a log of its stderr are written to `dir`.
    pub(crate) fn spawn(unshare_args: &[&str], script: &str, env_vars: &[(&str, String)], dir: &Path) -> Self {
        let script_path = dir.join("start.sh");
        let log_path = dir.join("start.log");
        write_file(&script_path, script);
        let stderr = File::create(&log_path).expect("the testbed directory is writable");
        let mut child = tools::isolated_command("unshare")
            .args(unshare_args)
            .arg("sh")
            .arg(script_path)
            .envs(env_vars.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .expect("failed to spawn unshare");
        let keepalive_pipe = child.stdin.take();
        let stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Self { child, keepalive_pipe, stdout, log_path }
    }

    /// Returns the PID of the spawned process. This is the script's PID unless `unshare` forks.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Reads the next line of the script's stdout. Panics with the script's log if it has exited.
    pub(crate) fn read_line(&mut self) -> String {
        let mut line = String::new();
        let length = self.stdout.read_line(&mut line).unwrap_or(0);
        if length == 0 {
            panic!("the namespace setup script failed: {}", fs::read_to_string(&self.log_path).unwrap_or_default());
        }
        line.trim_end().to_owned()
    }

    /// Waits until the script reports that setup is complete.
    pub(crate) fn wait_until_ready(&mut self) {
        let line = self.read_line();
        assert_eq!(line, "ready", "unexpected output from the setup script");
    }

    /// Closes the script's stdin, without waiting for any process to exit.
    pub(crate) fn request_shutdown(&mut self) {
        self.keepalive_pipe = None;
    }
}

impl Drop for NamespaceHolder {
    fn drop(&mut self) {
        self.request_shutdown();
        let _ = self.child.wait();
    }
}
