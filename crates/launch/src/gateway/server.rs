//! The gateway process, which runs on a login node and spawns processes for the client.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use titan_system::boxed;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::mux::{Mux, ProcessMessage};

/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code that shells use for a command that cannot be executed.
const EXIT_CANNOT_EXECUTE: i32 = 126;

/// Runs the gateway on this process's stdin and stdout.
pub fn main() -> ExitCode {
    let result = tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
        runtime.block_on(async {
            let stdin = std::io::stdin().as_fd().try_clone_to_owned()?;
            let stdout = std::io::stdout().as_fd().try_clone_to_owned()?;
            // Tokio requires non-blocking descriptors.
            rustix::io::ioctl_fionbio(&stdin, true)?;
            rustix::io::ioctl_fionbio(&stdout, true)?;
            // Skip the check that the descriptors are pipes, because sshd may provide sockets instead.
            serve(pipe::Receiver::from_owned_fd_unchecked(stdin)?, pipe::Sender::from_owned_fd_unchecked(stdout)?)
                .await;
            Ok(())
        })
    });
    result.inspect_err(|error| eprintln!("titan: gateway: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// Runs the client's processes until the connection is lost, then stops them.
pub(super) async fn serve(reader: impl AsyncRead + Unpin, writer: impl AsyncWrite + Unpin) {
    let (mux, frame_queue) = Mux::new();
    // Dropping a process's sender stops the process.
    let mut stop_senders = HashMap::new();
    let mut process_tasks = JoinSet::new();
    let on_message = |message| match message {
        ProcessMessage::Start { process_id, script } => {
            // Discard the tasks of the processes that have finished.
            while process_tasks.try_join_next().is_some() {}
            let (stop_tx, stop_rx) = oneshot::channel::<()>();
            stop_senders.insert(process_id, stop_tx);
            process_tasks.spawn(boxed(spawn_process(mux.clone(), process_id, &script, stop_rx)));
        }
        ProcessMessage::Stop { process_id } => {
            stop_senders.remove(&process_id);
        }
        ProcessMessage::Exited { .. } => {}
    };
    mux.run(frame_queue, reader, writer, on_message).await;
    drop(stop_senders);
    process_tasks.join_all().await;
}

/// Spawns a process and opens its streams. The returned future relays them until the process exits, or stops the
/// process when the sender of `stop_rx` is dropped.
fn spawn_process(
    mux: Mux,
    process_id: u32,
    script: &str,
    stop_rx: oneshot::Receiver<()>,
) -> impl Future<Output = ()> + use<> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).process_group(0).kill_on_drop(true);
    let spawn_result = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child_and_relays = spawn_result.ok().and_then(|mut child| {
        // A stream is identified by its process and its file descriptor number.
        let relay_stdin = mux.receive_stream((process_id, 0), child.stdin.take()?);
        let relay_stdout = mux.send_stream((process_id, 1), child.stdout.take()?);
        let relay_stderr = mux.send_stream((process_id, 2), child.stderr.take()?);
        Some((child, relay_stdin, (relay_stdout, relay_stderr)))
    });
    async move {
        let Some((mut child, relay_stdin, (relay_stdout, relay_stderr))) = child_and_relays else {
            return mux.send(ProcessMessage::Exited { process_id, code: Some(EXIT_CANNOT_EXECUTE) }).await;
        };
        let stdin_task = tokio::spawn(boxed(relay_stdin));
        let exit_status = tokio::select! {
            status = async { tokio::join!(relay_stdout, relay_stderr); child.wait().await } => status.ok(),
            _ = stop_rx => None,
        };
        stdin_task.abort();
        mux.close_streams(process_id);
        match (exit_status, child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()))) {
            (None, Some(process_group)) => {
                // The process is still running. Send SIGTERM first, which lets `srun` cancel its Slurm job step.
                let _ = kill_process_group(process_group, Signal::TERM);
                if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
                    let _ = kill_process_group(process_group, Signal::KILL);
                }
            }
            _ => {
                mux.send(ProcessMessage::Exited { process_id, code: exit_status.and_then(|status| status.code()) })
                    .await;
            }
        }
    }
}
