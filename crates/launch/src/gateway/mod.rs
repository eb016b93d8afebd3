//! Runs any number of processes on a login node over one ssh session.
//!
//! sshd allows only ten sessions per connection, and each further login may ask for a second factor. So Titan starts its own
//! executable there as a *gateway*, and multiplexes the processes' streams itself.
//!
//! - This file: the client. [`server`]: the gateway process. [`mux`]: the protocol.

mod mux;
mod server;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use titan_platform::sync::lock;
use titan_store::system::boxed;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, duplex};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::prompt::Deadline;
use super::{BoxFuture, LaunchError, Launcher, Launching, LinkGuard, Shell, StderrTail};
use mux::{Control, Mux};
pub use server::main;

/// The name argument that makes the agent's executable a gateway. It has the form of a rendezvous name.
pub const NAME: &str = "000000000000000000000002";
const BUFFER_BYTES: usize = 256 << 10;
/// Time for which a failed login also answers the other hosts behind that login node.
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);

type Attempt = Result<Arc<Gateway>, (LaunchError, Instant)>;

/// The connections to login nodes, by destination.
#[derive(Default)]
pub struct Gateways(Mutex<HashMap<String, Arc<tokio::sync::Mutex<Option<Attempt>>>>>);

impl Gateways {
    /// Returns the connection to a login node, and logs in if there is none.
    pub(super) async fn connect(
        &self,
        destination: &str,
        login: &dyn Launcher,
        launching: &Launching,
    ) -> Result<Arc<Gateway>, LaunchError> {
        let slot = Arc::clone(lock(&self.0).entry(destination.to_owned()).or_default());
        let mut slot = slot.lock().await;
        match &*slot {
            Some(Ok(gateway)) if !gateway.mux.is_closed() => return Ok(Arc::clone(gateway)),
            Some(Err((error, at))) if at.elapsed() < FAILURE_LIFETIME => return Err(error.clone()),
            _ => {}
        }
        let limit = launching.ssh.start_timeout;
        let link = Deadline::after(limit).run(login.launch(launching, NAME)).await;
        let gateway = link.unwrap_or_else(|_| Err(LaunchError::too_slow(limit)));
        let gateway = gateway.map(|link| Arc::new(Gateway::new(link.reader, link.writer, link.guard)));
        *slot = Some(gateway.clone().map_err(|error| (error, Instant::now())));
        gateway
    }
}

/// The exit of a process: its code, or `None` after a signal.
type Exit = Option<Option<i32>>;

/// A connection to a gateway. Dropping it stops all of its processes.
pub(super) struct Gateway {
    mux: Mux,
    exits: Arc<Mutex<HashMap<u32, watch::Sender<Exit>>>>,
    next_process: AtomicU32,
    _connection: JoinSet<()>,
}

impl Gateway {
    fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
        guard: impl Send + 'static,
    ) -> Self {
        let (mux, outbox) = Mux::new();
        let mut connection = JoinSet::new();
        let exits: Arc<Mutex<HashMap<u32, watch::Sender<Exit>>>> = Arc::default();
        let running = mux.clone();
        let waiting = Arc::clone(&exits);
        connection.spawn(boxed(async move {
            let on_control = |control| {
                if let Control::Exited { process, code } = control {
                    running.forget(process);
                    lock(&waiting).remove(&process).inspect(|exit| _ = exit.send(Some(code)));
                }
            };
            let error = running.run(outbox, reader, writer, on_control).await;
            tracing::info!(%error, "lost the connection to a login node");
            lock(&waiting).clear();
            drop(guard);
        }));
        Self { mux, exits, next_process: AtomicU32::new(0), _connection: connection }
    }

    /// Runs a script of `sh`. If the connection is lost, its streams end.
    pub(super) async fn start(self: &Arc<Self>, script: String) -> Process {
        let id = self.next_process.fetch_add(1, Ordering::Relaxed);
        let (exited, exit) = watch::channel(None);
        let [(stdin, to_stdin), (stdout, from_stdout), (stderr, from_stderr)] = [(); 3].map(|()| duplex(BUFFER_BYTES));
        let guard = ProcessGuard { gateway: Arc::clone(self), id, exit };
        lock(&self.exits).insert(id, exited);
        tokio::spawn(boxed(self.mux.download((id, 1), from_stdout)));
        tokio::spawn(boxed(self.mux.download((id, 2), from_stderr)));
        let upload = self.mux.upload((id, 0), to_stdin);
        self.mux.send(Control::Start { process: id, script }).await;
        tokio::spawn(boxed(upload));
        if self.mux.is_closed() {
            guard.forget();
        }
        Process { stdin, stdout, stderr, guard }
    }
}

/// A process on the login node.
pub(super) struct Process {
    pub(super) stdin: DuplexStream,
    pub(super) stdout: DuplexStream,
    pub(super) stderr: DuplexStream,
    pub(super) guard: ProcessGuard,
}

impl From<Process> for Shell {
    fn from(Process { stdin, stdout, stderr, guard }: Process) -> Self {
        Self {
            reader: Box::new(stdout),
            writer: Box::new(stdin),
            stderr: StderrTail::read(stderr),
            guard: Box::new(guard),
            sent: BTreeMap::new(),
            login: Duration::ZERO,
            begun: Instant::now(),
            permit: None,
            login_by_ssh: None,
            command: None,
        }
    }
}

/// Stops its process when it is dropped.
pub(super) struct ProcessGuard {
    gateway: Arc<Gateway>,
    id: u32,
    exit: watch::Receiver<Exit>,
}

impl ProcessGuard {
    /// Waits for the exit. Returns `None` if the connection is lost first.
    pub(super) async fn wait(&mut self) -> Exit {
        *self.exit.wait_for(Option::is_some).await.ok()?
    }

    fn forget(&self) {
        self.gateway.mux.forget(self.id);
        lock(&self.gateway.exits).remove(&self.id);
    }
}

impl LinkGuard for ProcessGuard {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.wait().await.flatten().is_some() })
    }
}

impl Drop for ProcessGuard {
    fn drop(&mut self) {
        self.forget();
        let mux = self.gateway.mux.clone();
        let process = self.id;
        // Without a runtime, the connection is closed as well.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(boxed(async move { mux.send(Control::Stop { process }).await }));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
    use tokio::task::JoinHandle;

    use super::*;

    fn connected() -> (Arc<Gateway>, JoinHandle<()>) {
        let (client, server) = duplex(4 << 10);
        let (reader, writer) = split(client);
        let (from_client, to_client) = split(server);
        (Arc::new(Gateway::new(reader, writer, ())), tokio::spawn(server::serve(from_client, to_client)))
    }

    async fn text(stream: &mut DuplexStream) -> String {
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test]
    async fn a_process_has_its_three_streams_and_its_exit_code() {
        let (gateway, _server) = connected();
        let mut process = gateway.start("cat; echo done >&2; exit 3".to_owned()).await;
        process.stdin.write_all(b"input").await.unwrap();
        drop(process.stdin);
        assert_eq!(
            (text(&mut process.stdout).await, text(&mut process.stderr).await),
            ("input".into(), "done\n".into())
        );
        assert_eq!(process.guard.wait().await, Some(Some(3)));
    }

    #[tokio::test]
    async fn output_that_nobody_reads_delays_no_other_process() {
        let (gateway, _server) = connected();
        let _unread = gateway.start("exec cat /dev/zero".to_owned()).await;
        let mut process = gateway.start("head -c 9000000 /dev/zero".to_owned()).await;
        assert_eq!(text(&mut process.stdout).await.len(), 9_000_000);
    }

    #[tokio::test]
    async fn a_lost_connection_ends_the_streams_of_running_and_of_new_processes() {
        let (gateway, server) = connected();
        let mut running = gateway.start("echo; exec cat".to_owned()).await;
        running.stdout.read_u8().await.unwrap();
        server.abort();
        assert_eq!((text(&mut running.stdout).await, running.guard.wait().await), (String::new(), None));
        let mut late = gateway.start("echo late".to_owned()).await;
        assert_eq!((text(&mut late.stdout).await, late.guard.wait().await), (String::new(), None));
    }

    #[tokio::test]
    async fn the_gateway_stops_its_processes_when_the_client_is_gone() {
        let (gateway, server) = connected();
        let mut process = gateway.start("echo $$; exec sleep 1000".to_owned()).await;
        let mut line = [0; 16];
        let length = process.stdout.read(&mut line).await.unwrap();
        let pid = rustix::process::Pid::from_raw(String::from_utf8_lossy(&line[..length]).trim().parse().unwrap());
        drop((process, gateway));
        server.await.unwrap();
        assert!(rustix::process::test_kill_process(pid.unwrap()).is_err());
    }
}
