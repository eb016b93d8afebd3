//! Runs the shell scripts that install an environment. No script outlives the helper or its connection.

use std::ffi::OsStr;
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use titan_platform::fs::anonymous_file;
use titan_proto::command::SETUP_STATUS_CHECK;
use titan_proto::terminal::last_visible_lines;

use crate::poll::wait_readable;

/// Maximum number of output lines that are reported when a script fails.
const MAX_ERROR_LINES: usize = 5;
/// Shorter than the time for which the client waits for a reply.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(55);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs scripts in `sh`.
#[derive(Default)]
pub(super) struct ScriptRunner {
    /// The host's setup script, which precedes each script. It may make Python available, or configure a proxy.
    pub(super) setup: Option<String>,
}

impl ScriptRunner {
    /// Returns the combined stdout and stderr of `script`, if it succeeds.
    pub(super) fn run(&self, script: &str, arguments: &[&dyn AsRef<OsStr>]) -> io::Result<String> {
        self.run_with_timeout(script, arguments, DEFAULT_TIMEOUT)
    }

    pub(super) fn run_with_timeout(
        &self,
        script: &str,
        arguments: &[&dyn AsRef<OsStr>],
        timeout: Duration,
    ) -> io::Result<String> {
        // Use files instead of pipes, because a background process of the setup script would keep a pipe open.
        let mut script_file = anonymous_file()?;
        let mut output_file = anonymous_file()?;
        let setup = self.setup.as_deref().unwrap_or(":");
        script_file.write_all(&[setup.as_bytes(), SETUP_STATUS_CHECK, script.as_bytes()].concat())?;
        script_file.rewind()?;
        let group = ProcessGroup::create()?;
        let mut shell = Command::new("/bin/sh")
            // Pass the script on stdin, because any user on the host can read a command line.
            .args(["-c", r#"titan_script=$(cat); exec </dev/null; eval "$titan_script""#, "setup"])
            .args(arguments)
            .stdin(script_file)
            .stdout(output_file.try_clone()?)
            .stderr(output_file.try_clone()?)
            .process_group(group.id().as_raw_nonzero().get())
            .spawn()?;
        let status = wait_while_connected(&mut shell, timeout);
        drop(group);
        shell.wait()?;
        let status = status?;
        let mut output = Vec::new();
        output_file.rewind().and_then(|()| output_file.read_to_end(&mut output))?;
        if !status.success() {
            return Err(io::Error::other(format!(
                "{} ({status})",
                last_visible_lines(&output, MAX_ERROR_LINES, " / ")
            )));
        }
        Ok(String::from_utf8_lossy_owned(output))
    }
}

fn wait_while_connected(shell: &mut Child, timeout: Duration) -> io::Result<ExitStatus> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(status) = shell.try_wait()? {
            return Ok(status);
        }
        // The client sends nothing while it waits for a reply, so stdin becomes readable only at its end.
        let [is_disconnected] = wait_readable([Some(io::stdin().as_fd())], POLL_INTERVAL);
        if is_disconnected {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        if Instant::now() >= deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

/// A process group that is killed on drop. If this process is killed instead, the group's leader sees the end of its
/// stdin and kills the group.
struct ProcessGroup {
    leader: Child,
}

impl ProcessGroup {
    fn create() -> io::Result<Self> {
        let mut leader = Command::new("/bin/sh");
        leader.args(["-c", "read -r line; kill -s KILL 0"]).process_group(0);
        Ok(Self { leader: leader.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()? })
    }

    fn id(&self) -> Pid {
        Pid::from_child(&self.leader)
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // Both calls fail only if the processes are gone already.
        let _ = kill_process_group(self.id(), Signal::KILL);
        let _ = self.leader.wait();
    }
}
