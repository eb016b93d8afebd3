//! The gateway process on a login node.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use titan_store::system::boxed;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::mux::{Control, Mux};

/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code with which a shell reports a command that it cannot run.
const CANNOT_RUN: i32 = 126;

/// Runs the gateway on this process's stdin and stdout.
pub fn main() -> ExitCode {
    let served = tokio::runtime::Builder::new_current_thread().enable_all().build().and_then(|runtime| {
        runtime.block_on(async {
            // Unchecked, because ssh may give sockets instead of pipes.
            let stdin = std::io::stdin().as_fd().try_clone_to_owned()?;
            let stdout = std::io::stdout().as_fd().try_clone_to_owned()?;
            rustix::io::ioctl_fionbio(&stdin, true)?;
            rustix::io::ioctl_fionbio(&stdout, true)?;
            serve(pipe::Receiver::from_owned_fd_unchecked(stdin)?, pipe::Sender::from_owned_fd_unchecked(stdout)?)
                .await;
            Ok(())
        })
    });
    served.inspect_err(|error| eprintln!("titan: gateway: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// Runs the client's processes until the connection is lost, then stops them.
pub(super) async fn serve(reader: impl AsyncRead + Unpin, writer: impl AsyncWrite + Unpin) {
    let (mux, outbox) = Mux::new();
    let mut stops = HashMap::new();
    let mut processes = JoinSet::new();
    let on_control = |control| match control {
        Control::Start { process, script } => {
            while processes.try_join_next().is_some() {}
            let (stop, stopped) = oneshot::channel::<()>();
            stops.insert(process, stop);
            processes.spawn(boxed(start(mux.clone(), process, &script, stopped)));
        }
        Control::Stop { process } => drop(stops.remove(&process)),
        Control::Exited { .. } => {}
    };
    mux.run(outbox, reader, writer, on_control).await;
    drop(stops);
    processes.join_all().await;
}

/// Starts a process and opens its streams. The future serves it until it has exited.
fn start(mux: Mux, process: u32, script: &str, stopped: oneshot::Receiver<()>) -> impl Future<Output = ()> + use<> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).process_group(0).kill_on_drop(true);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let started = child.ok().and_then(|mut child| {
        let stdin = mux.download((process, 0), child.stdin.take()?);
        let output = (mux.upload((process, 1), child.stdout.take()?), mux.upload((process, 2), child.stderr.take()?));
        Some((child, stdin, output))
    });
    async move {
        let Some((mut child, stdin, (stdout, stderr))) = started else {
            return mux.send(Control::Exited { process, code: Some(CANNOT_RUN) }).await;
        };
        let stdin = tokio::spawn(boxed(stdin));
        let exited = tokio::select! {
            status = async { tokio::join!(stdout, stderr); child.wait().await } => status.ok(),
            _ = stopped => None,
        };
        stdin.abort();
        mux.forget(process);
        match (exited, child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()))) {
            (None, Some(group)) => {
                // `srun` cancels its step on SIGTERM.
                let _ = kill_process_group(group, Signal::TERM);
                if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
                    let _ = kill_process_group(group, Signal::KILL);
                }
            }
            _ => mux.send(Control::Exited { process, code: exited.and_then(|status| status.code()) }).await,
        }
    }
}
