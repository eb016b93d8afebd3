//! Runs the `--on-finish` command.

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

/// Runs a shell command in `directory`, and writes the batch's summary to its stdin as one line.
pub async fn run(command: &str, directory: &Path, summary_json: &str) -> Result<(), OnFinishError> {
    run_with_timeout(TIMEOUT, command, directory, summary_json).await.map_err(OnFinishError)
}

async fn run_with_timeout(time_limit: Duration, command: &str, directory: &Path, summary_json: &str) -> io::Result<()> {
    // Redirect the command's stdout to stderr, because Titan's stdout is reserved for task output.
    let stdout = io::stderr().as_fd().try_clone_to_owned()?;
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).current_dir(directory).stdin(Stdio::piped()).stdout(stdout).process_group(0);
    let mut child = shell.spawn()?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let process_group_id = child.id().and_then(|id| Pid::from_raw(id as i32));
    let wait_for_exit = async {
        // Ignore write errors, because the command is not required to read its stdin.
        let _ = stdin.write_all(format!("{summary_json}\n").as_bytes()).await;
        drop(stdin);
        child.wait().await
    };
    let Ok(status) = timeout(time_limit, wait_for_exit).await else {
        let _ = process_group_id.map(|process_group_id| kill_process_group(process_group_id, Signal::KILL));
        child.wait().await?;
        return Err(io::Error::other(format!("it was killed after {}", human_duration(time_limit))));
    };
    status.and_then(|status| if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn kills_command_that_neither_reads_stdin_nor_exits() {
        let summary_json = "x".repeat(1 << 20);
        let error =
            run_with_timeout(Duration::from_millis(50), "sleep 600", Path::new("/"), &summary_json).await.unwrap_err();
        assert!(error.to_string().starts_with("it was killed after"), "{error}");
    }
}
