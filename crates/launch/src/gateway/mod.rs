//! Runs any number of processes on a login node over one ssh session.
//!
//! sshd allows only ten sessions per connection, and each additional login may require a second factor. Titan therefore
//! starts its own executable on the login node as a *gateway*, and multiplexes the streams of the processes itself.
//!
//! This module is the client. [`server`] is the gateway process, and [`mux`] is the protocol between them.

mod mux;
mod server;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use titan_platform::sync::lock;
use titan_system::boxed;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, duplex};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::deadline::LaunchDeadline;
use super::{BoxFuture, HostShell, LaunchContext, LaunchError, Launcher, LinkGuard, StderrTail};
use mux::{Mux, ProcessMessage};
pub use server::main;

/// The argument that makes the executable run as a gateway. It is passed in place of the name of an agent's socket, so
/// it has the same format: 24 hex digits.
pub const MODE_ARG: &str = "000000000000000000000002";
const STREAM_BUFFER_BYTES: usize = 256 << 10;
/// How long a failed login is cached, so that the other hosts behind the same login node do not repeat it.
const FAILURE_CACHE_TTL: Duration = Duration::from_secs(1);

/// An open connection, or the error and time of a failed attempt to connect.
type ConnectResult = Result<Arc<GatewayClient>, (LaunchError, Instant)>;

/// The connections to the gateways on login nodes, keyed by ssh destination.
#[derive(Default)]
pub struct GatewayPool(Mutex<HashMap<String, Arc<tokio::sync::Mutex<Option<ConnectResult>>>>>);

impl GatewayPool {
    /// Returns the open connection to a login node, or establishes a new one.
    pub(super) async fn connect(
        &self,
        destination: &str,
        login_launcher: &dyn Launcher,
        context: &LaunchContext,
    ) -> Result<Arc<GatewayClient>, LaunchError> {
        let last_result = Arc::clone(lock(&self.0).entry(destination.to_owned()).or_default());
        let mut last_result = last_result.lock().await;
        match &*last_result {
            Some(Ok(gateway)) if !gateway.mux.is_closed() => return Ok(Arc::clone(gateway)),
            Some(Err((error, failed_at))) if failed_at.elapsed() < FAILURE_CACHE_TTL => return Err(error.clone()),
            _ => {}
        }
        let start_timeout = context.ssh.start_timeout;
        let launch_result = LaunchDeadline::after(start_timeout).run(login_launcher.launch(context, MODE_ARG)).await;
        let result = launch_result.unwrap_or_else(|_| Err(LaunchError::timed_out(start_timeout)));
        let result = result.map(|link| Arc::new(GatewayClient::new(link.reader, link.writer, link.guard)));
        *last_result = Some(result.clone().map_err(|error| (error, Instant::now())));
        result
    }
}

/// The state of a process on the login node.
///
/// - `None`: no exit has been reported.
/// - `Some(Some(code))`: the process has exited with `code`.
/// - `Some(None)`: a signal has killed the process.
type ProcessStatus = Option<Option<i32>>;

/// A connection to a gateway. Dropping it stops all processes that were spawned through it.
pub(super) struct GatewayClient {
    mux: Mux,
    /// The channels that report each running process's exit, by process ID.
    status_senders: Arc<Mutex<HashMap<u32, watch::Sender<ProcessStatus>>>>,
    /// Process IDs are assigned by the client, and are unrelated to the pids on the login node.
    next_process_id: AtomicU32,
    /// The task that drives the connection. Dropping the set aborts the task.
    _connection_task: JoinSet<()>,
}

impl GatewayClient {
    fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
        link_guard: impl Send + 'static,
    ) -> Self {
        let (mux, frame_queue) = Mux::new();
        let mut connection_task = JoinSet::new();
        let status_senders: Arc<Mutex<HashMap<u32, watch::Sender<ProcessStatus>>>> = Arc::default();
        let task_mux = mux.clone();
        let task_senders = Arc::clone(&status_senders);
        connection_task.spawn(boxed(async move {
            let on_message = |message| {
                if let ProcessMessage::Exited { process_id, code } = message {
                    task_mux.close_streams(process_id);
                    lock(&task_senders).remove(&process_id).inspect(|sender| _ = sender.send(Some(code)));
                }
            };
            let error = task_mux.run(frame_queue, reader, writer, on_message).await;
            tracing::info!(%error, "lost the connection to a login node");
            lock(&task_senders).clear();
            drop(link_guard);
        }));
        Self { mux, status_senders, next_process_id: AtomicU32::new(0), _connection_task: connection_task }
    }

    /// Spawns a shell script on the login node. If the connection is lost, the process's streams reach EOF.
    pub(super) async fn spawn(self: &Arc<Self>, script: String) -> GatewayProcess {
        let process_id = self.next_process_id.fetch_add(1, Ordering::Relaxed);
        let (status_tx, status_rx) = watch::channel(None);
        let [(stdin, stdin_source), (stdout, stdout_sink), (stderr, stderr_sink)] =
            [(); 3].map(|()| duplex(STREAM_BUFFER_BYTES));
        let guard = GatewayProcessGuard { gateway: Arc::clone(self), process_id, status_rx };
        lock(&self.status_senders).insert(process_id, status_tx);
        // A stream is identified by its process and its file descriptor number.
        tokio::spawn(boxed(self.mux.receive_stream((process_id, 1), stdout_sink)));
        tokio::spawn(boxed(self.mux.receive_stream((process_id, 2), stderr_sink)));
        let send_stdin = self.mux.send_stream((process_id, 0), stdin_source);
        self.mux.send(ProcessMessage::Start { process_id, script }).await;
        tokio::spawn(boxed(send_stdin));
        // If the connection closed before the process was registered, nothing else would close its streams.
        if self.mux.is_closed() {
            guard.unregister();
        }
        GatewayProcess { stdin, stdout, stderr, guard }
    }
}

/// A process on the login node.
pub(super) struct GatewayProcess {
    pub(super) stdin: DuplexStream,
    pub(super) stdout: DuplexStream,
    pub(super) stderr: DuplexStream,
    pub(super) guard: GatewayProcessGuard,
}

impl From<GatewayProcess> for HostShell {
    fn from(GatewayProcess { stdin, stdout, stderr, guard }: GatewayProcess) -> Self {
        Self {
            reader: Box::new(stdout),
            writer: Box::new(stdin),
            stderr: StderrTail::capture(stderr),
            guard: Box::new(guard),
            forwarded_env: BTreeMap::new(),
            is_compressed: false,
            login_time: Duration::ZERO,
            started_at: Instant::now(),
            pending_login: None,
            ssh_login: None,
            host_command: None,
        }
    }
}

/// Stops a process on the login node when dropped.
pub(super) struct GatewayProcessGuard {
    gateway: Arc<GatewayClient>,
    process_id: u32,
    status_rx: watch::Receiver<ProcessStatus>,
}

impl GatewayProcessGuard {
    /// Waits for the process to exit. Returns `None` if the connection is lost first.
    pub(super) async fn wait(&mut self) -> ProcessStatus {
        *self.status_rx.wait_for(Option::is_some).await.ok()?
    }

    /// Closes the process's streams and its exit status channel.
    fn unregister(&self) {
        self.gateway.mux.close_streams(self.process_id);
        lock(&self.gateway.status_senders).remove(&self.process_id);
    }
}

impl LinkGuard for GatewayProcessGuard {
    fn wait_until_closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.wait().await.flatten().is_some() })
    }
}

impl Drop for GatewayProcessGuard {
    fn drop(&mut self) {
        self.unregister();
        let mux = self.gateway.mux.clone();
        let process_id = self.process_id;
        // If there is no runtime, the connection is closed too, which also stops the process.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(boxed(async move { mux.send(ProcessMessage::Stop { process_id }).await }));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
    use tokio::task::JoinHandle;

    use super::*;

    fn connect_in_memory() -> (Arc<GatewayClient>, JoinHandle<()>) {
        let (client, server) = duplex(4 << 10);
        let (reader, writer) = split(client);
        let (from_client, to_client) = split(server);
        (Arc::new(GatewayClient::new(reader, writer, ())), tokio::spawn(server::serve(from_client, to_client)))
    }

    async fn read_to_string(stream: &mut DuplexStream) -> String {
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test]
    async fn relays_stdio_and_exit_code() {
        let (gateway, _server) = connect_in_memory();
        let mut process = gateway.spawn("cat; echo done >&2; exit 3".to_owned()).await;
        process.stdin.write_all(b"input").await.unwrap();
        drop(process.stdin);
        assert_eq!(
            (read_to_string(&mut process.stdout).await, read_to_string(&mut process.stderr).await),
            ("input".into(), "done\n".into())
        );
        assert_eq!(process.guard.wait().await, Some(Some(3)));
    }

    #[tokio::test]
    async fn unread_output_does_not_block_other_processes() {
        let (gateway, _server) = connect_in_memory();
        let _unread = gateway.spawn("exec cat /dev/zero".to_owned()).await;
        let mut process = gateway.spawn("head -c 9000000 /dev/zero".to_owned()).await;
        assert_eq!(read_to_string(&mut process.stdout).await.len(), 9_000_000);
    }

    #[tokio::test]
    async fn lost_connection_closes_streams_of_running_and_new_processes() {
        let (gateway, server) = connect_in_memory();
        let mut running_process = gateway.spawn("echo; exec cat".to_owned()).await;
        running_process.stdout.read_u8().await.unwrap();
        server.abort();
        assert_eq!(
            (read_to_string(&mut running_process.stdout).await, running_process.guard.wait().await),
            (String::new(), None)
        );
        let mut late_process = gateway.spawn("echo late".to_owned()).await;
        assert_eq!(
            (read_to_string(&mut late_process.stdout).await, late_process.guard.wait().await),
            (String::new(), None)
        );
    }

    #[tokio::test]
    async fn server_stops_processes_when_client_disconnects() {
        let (gateway, server) = connect_in_memory();
        let mut process = gateway.spawn("echo $$; exec sleep 1000".to_owned()).await;
        let mut line = [0; 16];
        let length = process.stdout.read(&mut line).await.unwrap();
        let pid = rustix::process::Pid::from_raw(String::from_utf8_lossy(&line[..length]).trim().parse().unwrap());
        drop((process, gateway));
        server.await.unwrap();
        assert!(rustix::process::test_kill_process(pid.unwrap()).is_err());
    }
}
