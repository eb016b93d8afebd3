//! The machine on which a scheduler's commands run.

use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::{Host, Reach};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::child::Ending;
use crate::gateway::{Gateway, Process};
use crate::script::quote;
use crate::ssh::options::{Destination, SSH};
use crate::{LaunchError, LaunchErrorKind, Launcher, Launching, Shell, child};

const SHELL: &str = "/bin/sh";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
/// Limits concurrent requests, since all users share the scheduler's controller.
static REQUESTS: Semaphore = Semaphore::const_new(4);

pub(super) enum Site {
    Local,
    LoginNode { destination: Destination, launcher: Arc<dyn Launcher> },
}

pub(super) struct Output {
    pub(super) is_success: bool,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Site {
    pub(super) fn login_node(host: &Host, launcher: Arc<dyn Launcher>) -> Self {
        debug_assert!(matches!(host.reach, Reach::Ssh { .. }));
        Self::LoginNode { destination: Destination::of(host), launcher }
    }

    async fn gateway(&self, launching: &Launching) -> Result<Option<Arc<Gateway>>, LaunchError> {
        let Self::LoginNode { destination, launcher } = self else { return Ok(None) };
        launching.gateways.connect(&destination.typed(), &**launcher, launching).await.map(Some)
    }

    /// Starts a script of `sh` that leads to a shell.
    pub(super) async fn start(&self, launching: &Launching, script: String) -> Result<Shell, LaunchError> {
        match self.gateway(launching).await? {
            Some(gateway) => Ok(gateway.start(script).await.into()),
            // After SIGKILL, `srun` would leave its job or step running.
            None => child::spawn_with(local(launching, &script), SHELL, launching.control.as_ref(), Ending::Gentle),
        }
    }

    /// Runs a script of `sh` to its end.
    pub(super) async fn run(&self, launching: &Launching, script: String, input: &str) -> Result<Output, LaunchError> {
        let gateway = self.gateway(launching).await?;
        let _permit = REQUESTS.acquire().await;
        let run = async {
            let Some(gateway) = gateway else { return run_locally(launching, &script, input).await };
            let Process { stdin, stdout, stderr, mut guard } = gateway.start(script).await;
            let ((), stdout, stderr) = tokio::join!(write(stdin, input), read(stdout), read(stderr));
            let code = guard.wait().await.ok_or_else(|| LaunchError::lost("lost the connection to the login node"))?;
            Ok(Output { is_success: code == Some(0), stdout, stderr })
        };
        timeout(COMMAND_TIMEOUT, run).await.unwrap_or_else(|_| {
            let reason = format!("the scheduler did not respond within {} s", COMMAND_TIMEOUT.as_secs());
            Err(LaunchError::new(reason, None, LaunchErrorKind::Transient))
        })
    }

    /// Returns a local command line that runs `command` here without Titan's help. Arguments may be appended to it.
    pub(super) fn standalone(&self, launching: &Launching, command: &str) -> String {
        let Self::LoginNode { destination, .. } = self else { return command.to_owned() };
        let arguments = destination.arguments(&launching.ssh);
        let arguments = arguments.iter().map(|argument| argument.to_string_lossy());
        // The login shell may be any, so the script goes to `sh` on stdin.
        format!(
            "remote() {{ printf '%s %s\\n' {} \"$*\" | {SSH} -T -o ControlMaster=no {} {SHELL}; }}; remote",
            quote(command),
            command_line(arguments)
        )
    }
}

/// Quotes arguments for `sh`.
pub(super) fn command_line<A: AsRef<str>>(arguments: impl IntoIterator<Item = A>) -> String {
    arguments.into_iter().map(|argument| quote(argument.as_ref())).collect::<Vec<_>>().join(" ")
}

fn local(launching: &Launching, script: &str) -> tokio::process::Command {
    let mut command = child::detached(SHELL);
    command.args(["-c", script]);
    if let Some(directory) = launching.folder.as_ref().filter(|directory| directory.is_dir()) {
        command.current_dir(directory);
    }
    command
}

async fn run_locally(launching: &Launching, script: &str, input: &str) -> Result<Output, LaunchError> {
    let cannot_run = |error| LaunchError::no_program(SHELL, &error);
    let piped = std::process::Stdio::piped;
    let mut command = local(launching, script);
    let mut child =
        command.stdin(piped()).stdout(piped()).stderr(piped()).kill_on_drop(true).spawn().map_err(cannot_run)?;
    let (Some(stdin), Some(stdout), Some(stderr)) = (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        unreachable!("all three streams are piped")
    };
    let ((), stdout, stderr) = tokio::join!(write(stdin, input), read(stdout), read(stderr));
    Ok(Output { is_success: child.wait().await.map_err(cannot_run)?.success(), stdout, stderr })
}

/// A command that does not read its input reports why on stderr.
async fn write(mut stdin: impl AsyncWrite + Unpin, input: &str) {
    let _ = stdin.write_all(input.as_bytes()).await;
}

async fn read(stream: impl AsyncRead + Unpin) -> String {
    let mut bytes = Vec::new();
    let _ = stream.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await;
    String::from_utf8_lossy(&bytes).into_owned()
}
