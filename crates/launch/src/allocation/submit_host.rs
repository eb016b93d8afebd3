//! Runs a scheduler's commands, either locally or on a login node.

use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::{ConnectionMethod, Host};
use titan_proto::shell;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::child::StopMode;
use crate::gateway::{GatewayClient, GatewayProcess};
use crate::ssh::options::{SSH, SshDestination};
use crate::{HostShell, LaunchContext, LaunchError, LaunchErrorKind, Launcher, child};

const SHELL: &str = "/bin/sh";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
/// Limits concurrent scheduler commands, because all users of a cluster share the scheduler's controller.
static REQUEST_PERMITS: Semaphore = Semaphore::const_new(4);

/// The machine on which a scheduler's commands, such as `sbatch` or `kubectl`, run.
pub(super) enum SubmitHost {
    Local,
    LoginNode { destination: SshDestination, launcher: Arc<dyn Launcher> },
}

pub(super) struct ScriptOutput {
    pub(super) is_success: bool,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl SubmitHost {
    pub(super) fn login_node(host: &Host, launcher: Arc<dyn Launcher>) -> Self {
        debug_assert!(matches!(host.reach, ConnectionMethod::Ssh { .. }));
        Self::LoginNode { destination: SshDestination::from_host(host), launcher }
    }

    /// Connects to the gateway, the Titan process that runs commands on the login node. Returns `None` if commands run
    /// locally.
    async fn gateway(&self, context: &LaunchContext) -> Result<Option<Arc<GatewayClient>>, LaunchError> {
        let Self::LoginNode { destination, launcher } = self else { return Ok(None) };
        context.gateways.connect(&destination.to_cli_string(), &**launcher, context).await.map(Some)
    }

    /// Spawns `script`, which must relay its stdio to a shell inside a Slurm job or a pod.
    pub(super) async fn spawn_shell(&self, context: &LaunchContext, script: String) -> Result<HostShell, LaunchError> {
        match self.gateway(context).await? {
            Some(gateway) => Ok(gateway.spawn(script).await.into()),
            // Stop gracefully, because `srun` leaves its job or step running if it receives SIGKILL.
            None => child::spawn_shell_with(
                local_command(context, &script),
                SHELL,
                context.control_dir.as_ref(),
                StopMode::Graceful,
            ),
        }
    }

    /// Runs a shell script to completion, with `input` on its stdin.
    pub(super) async fn run(
        &self,
        context: &LaunchContext,
        script: String,
        input: &str,
    ) -> Result<ScriptOutput, LaunchError> {
        let gateway = self.gateway(context).await?;
        let _permit = REQUEST_PERMITS.acquire().await;
        let run_script = async {
            let Some(gateway) = gateway else { return run_locally(context, &script, input).await };
            let GatewayProcess { stdin, stdout, stderr, mut guard } = gateway.spawn(script).await;
            let ((), stdout, stderr) =
                tokio::join!(write_input(stdin, input), read_output(stdout), read_output(stderr));
            let exit_code =
                guard.wait().await.ok_or_else(|| LaunchError::unreachable("lost the connection to the login node"))?;
            Ok(ScriptOutput { is_success: exit_code == Some(0), stdout, stderr })
        };
        timeout(COMMAND_TIMEOUT, run_script).await.unwrap_or_else(|_| {
            let reason = format!("the scheduler did not respond within {} s", COMMAND_TIMEOUT.as_secs());
            Err(LaunchError::new(reason, None, LaunchErrorKind::Transient))
        })
    }

    /// Returns a local command line that runs `command` on this submit host even after Titan has exited. Arguments may
    /// be appended to it.
    pub(super) fn standalone_command(&self, context: &LaunchContext, command: &str) -> String {
        let Self::LoginNode { destination, .. } = self else { return command.to_owned() };
        let arguments = destination.non_interactive_arguments(&context.ssh);
        let arguments = arguments.iter().map(|argument| argument.to_string_lossy());
        // The login shell may not be POSIX-compatible, so pipe the command to `sh`.
        format!(
            "remote() {{ printf '%s %s\\n' {} \"$*\" | {SSH} -T -o ControlMaster=no {} {SHELL}; }}; remote",
            shell::quote(command),
            shell_join(arguments)
        )
    }
}

/// Quotes `arguments` and joins them into a shell command line.
pub(super) fn shell_join<A: AsRef<str>>(arguments: impl IntoIterator<Item = A>) -> String {
    arguments.into_iter().map(|argument| shell::quote(argument.as_ref())).collect::<Vec<_>>().join(" ")
}

fn local_command(context: &LaunchContext, script: &str) -> tokio::process::Command {
    let mut command = child::detached_command(SHELL);
    command.args(["-c", script]);
    if let Some(dir) = context.working_dir.as_ref().filter(|dir| dir.is_dir()) {
        command.current_dir(dir);
    }
    command
}

async fn run_locally(context: &LaunchContext, script: &str, input: &str) -> Result<ScriptOutput, LaunchError> {
    let spawn_error = |error| LaunchError::spawn_failed(SHELL, &error);
    let piped = std::process::Stdio::piped;
    let mut command = local_command(context, script);
    let mut child =
        command.stdin(piped()).stdout(piped()).stderr(piped()).kill_on_drop(true).spawn().map_err(spawn_error)?;
    let (Some(stdin), Some(stdout), Some(stderr)) = (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        unreachable!("all three streams are piped")
    };
    let ((), stdout, stderr) = tokio::join!(write_input(stdin, input), read_output(stdout), read_output(stderr));
    Ok(ScriptOutput { is_success: child.wait().await.map_err(spawn_error)?.success(), stdout, stderr })
}

/// Writes `input` and closes `stdin`. Errors are ignored, because a command that exits early reports the cause on
/// stderr.
async fn write_input(mut stdin: impl AsyncWrite + Unpin, input: &str) {
    let _ = stdin.write_all(input.as_bytes()).await;
}

async fn read_output(stream: impl AsyncRead + Unpin) -> String {
    let mut bytes = Vec::new();
    let _ = stream.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await;
    String::from_utf8_lossy_owned(bytes)
}
