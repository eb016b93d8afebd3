//! Runs the command of `--on-finish`.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use titan_config::units::human_duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

/// Time after which the command is killed.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error("the --on-finish command failed: {0}")]
pub struct OnFinishError(#[source] io::Error);

/// Runs a shell command in a directory, with a line of JSON on its stdin.
pub async fn run(command: &str, directory: &Path, summary: &str) -> Result<(), OnFinishError> {
    run_within(TIMEOUT, command, directory, summary).await.map_err(OnFinishError)
}

async fn run_within(limit: Duration, command: &str, directory: &Path, summary: &str) -> io::Result<()> {
    // Stdout belongs to the tasks.
    let stdout = io::stderr().as_fd().try_clone_to_owned()?;
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).current_dir(directory).stdin(Stdio::piped()).stdout(stdout).process_group(0);
    let mut child = shell.spawn()?;
    let mut stdin = child.stdin.take().expect("it is piped");
    let group = child.id().and_then(|id| Pid::from_raw(id as i32));
    let exited = async {
        // The command need not read its input.
        let _ = stdin.write_all(format!("{summary}\n").as_bytes()).await;
        drop(stdin);
        child.wait().await
    };
    let Ok(status) = timeout(limit, exited).await else {
        let _ = group.map(|group| kill_process_group(group, Signal::KILL));
        child.wait().await?;
        return Err(io::Error::other(format!("it was killed after {}", human_duration(limit))));
    };
    status.and_then(|status| if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_that_neither_reads_nor_exits_is_killed() {
        let summary = "x".repeat(1 << 20);
        let error = run_within(Duration::from_millis(50), "sleep 600", Path::new("/"), &summary).await.unwrap_err();
        assert!(error.to_string().starts_with("it was killed after"), "{error}");
    }
}
