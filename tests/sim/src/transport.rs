//! Implements `Transport` and `DaemonNetwork` on the simulated machines, in place of ssh, TCP, TLS and process
//! creation.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Ports, SshOptions};
use titan_control::daemon::{AgentLaunchSpec, Daemon, DaemonNetwork, ListenerInfo, current_name};
use titan_control::membership::{Membership, NodeId};
use titan_fs::temp_files::TempFileRegistry;
use titan_launch::{AgentLink, LaunchContext, LaunchFuture, LaunchStats, Launcher, LinkGuard, StderrTail, Transport};
use titan_platform::sync::lock;
use titan_raft::BoxedStream;
use titan_system::{BoxFuture, now_ms};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::network::{CloseWatcher, SimSocket};
use crate::outcome::OracleRule;
use crate::scenario::MachineId;
use crate::world::{LISTEN_BACKLOG, ProcessRole, SimWorld};

/// Prefix that distinguishes the names of host daemons from those of agents.
const DAEMON_NAME_PREFIX: &str = "daemon";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Opens connections from one machine to the others, in place of ssh.
struct SimTransport {
    world: Arc<SimWorld>,
    from: MachineId,
}

pub(crate) fn new_transport(world: &Arc<SimWorld>, from: MachineId) -> Arc<dyn Transport> {
    Arc::new(SimTransport { world: Arc::clone(world), from })
}

impl Transport for SimTransport {
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
    fn launch_context(
        &self,
        cluster: &Cluster,
        name: &str,
        _: Option<&TempFileRegistry>,
    ) -> Result<LaunchContext, Error> {
        // Pass a cluster without hosts, so that no ssh state is set up.
        LaunchContext::new(&cluster.with_hosts(Vec::new()), name, None)
    }

    fn launcher(&self, host: &Host, _: &SshOptions) -> Arc<dyn Launcher> {
        Arc::new(SimLauncher {
            world: Arc::clone(&self.world),
            from: self.from,
            to: self.world.scenario.machine_by_name(&host.name),
        })
    }
}

struct SimLauncher {
    world: Arc<SimWorld>,
    from: MachineId,
    to: MachineId,
}

impl Launcher for SimLauncher {
    fn launch<'a>(&'a self, _: &'a LaunchContext, process_name: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(async move {
            let Self { world, from, to } = self;
            world.network.round_trip(*from, *to).await;
            let (local_socket, remote_socket) = world.network.connect(*from, *to);
            if process_name.starts_with(DAEMON_NAME_PREFIX) {
                let _ = ensure_daemon(world, *to, process_name).client_sender.try_send(into_stream(remote_socket));
            } else {
                world.connect_agent(*to, process_name, remote_socket);
            }
            let guard = Box::new(local_socket.close_watcher());
            let stderr = StderrTail::capture(tokio::io::empty());
            Ok(AgentLink {
                reader: Box::new(local_socket.reader),
                writer: Box::new(local_socket.writer),
                stderr,
                guard,
                stats: LaunchStats::default(),
            })
        })
    }

    fn is_local(&self) -> bool {
        self.to == MachineId::LOCAL
    }
}

impl LinkGuard for CloseWatcher {
    fn wait_until_closed(&mut self) -> BoxFuture<'_, bool> {
        // `true` reports that the simulated ssh process exited normally, rather than by a signal.
        Box::pin(async {
            self.wait().await;
            true
        })
    }
}

fn into_stream(socket: SimSocket) -> BoxedStream {
    Box::new(tokio::io::join(socket.reader, socket.writer))
}

/// The sockets of one daemon process.
pub(crate) struct DaemonSockets {
    world: Arc<SimWorld>,
    machine: MachineId,
    pub(crate) name: String,
    /// Passes client connections, which are opened through [`SimLauncher`], to the daemon.
    client_sender: mpsc::Sender<BoxedStream>,
    /// Passes connections from other daemons to `peer_receiver`.
    peer_sender: mpsc::Sender<(NodeId, BoxedStream)>,
    peer_receiver: tokio::sync::Mutex<mpsc::Receiver<(NodeId, BoxedStream)>>,
    /// The daemons that run the batch. `None` until this daemon has been configured.
    membership: Mutex<Option<Membership>>,
}

/// Returns the sockets of the daemon called `name`, starting the daemon if it is not running.
pub(crate) fn ensure_daemon(world: &Arc<SimWorld>, machine: MachineId, name: &str) -> Arc<DaemonSockets> {
    if let Some(sockets) = world.find_daemon(machine, name) {
        return sockets;
    }
    let (client_sender, client_receiver) = mpsc::channel(LISTEN_BACKLOG);
    let (peer_sender, peer_receiver) = mpsc::channel(LISTEN_BACKLOG);
    let directory = world.disk(machine).root().join(current_name(name));
    let sockets = Arc::new(DaemonSockets {
        world: Arc::clone(world),
        machine,
        name: name.to_owned(),
        client_sender,
        peer_sender,
        peer_receiver: peer_receiver.into(),
        membership: Mutex::default(),
    });
    let process = world.new_process(machine, "daemon", ProcessRole::Daemon(Arc::clone(&sockets)));
    let world = Arc::clone(world);
    let system = Arc::clone(&process);
    let network = Arc::clone(&sockets);
    let backlog_guard = BacklogGuard(Arc::clone(&sockets));
    process.start(async move {
        let _backlog_guard = backlog_guard;
        if let Err(error) = Daemon::run(
            &directory,
            Some(world.cache_dir(machine)),
            system,
            network,
            new_transport(&world, machine),
            client_receiver,
        )
        .await
        {
            world.oracle.fail(OracleRule::Command, format!("the daemon on {machine:?} failed: {error}"));
        }
    });
    sockets
}

/// Closes a daemon's unaccepted peer connections when the daemon exits.
struct BacklogGuard(Arc<DaemonSockets>);

impl Drop for BacklogGuard {
    fn drop(&mut self) {
        let sockets = Arc::clone(&self.0);
        tokio::spawn(async move {
            let mut peer_receiver = sockets.peer_receiver.lock().await;
            peer_receiver.close();
            while peer_receiver.try_recv().is_ok() {}
        });
    }
}

impl DaemonSockets {
    async fn connect_to(&self, id: NodeId) -> io::Result<BoxedStream> {
        let resolve_peer = |membership: &Membership| {
            let node = membership.node(id)?;
            Some((membership.id, self.world.scenario.machine_by_name(&node.host), node.daemon_name.clone()))
        };
        let (local_id, machine, name) =
            lock(&self.membership).as_ref().and_then(resolve_peer).ok_or(io::ErrorKind::NotFound)?;
        self.world.network.round_trip(self.machine, machine).await;
        // A daemon refuses connections from its peers until it has been configured.
        let peer = self.world.find_daemon(machine, &name).filter(|peer| lock(&peer.membership).is_some());
        let peer = peer.ok_or(io::ErrorKind::ConnectionRefused)?;
        let (local_socket, remote_socket) = self.world.network.connect(self.machine, machine);
        peer.peer_sender
            .try_send((local_id, into_stream(remote_socket)))
            .map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(into_stream(local_socket))
    }
}

impl DaemonNetwork for DaemonSockets {
    fn listen(&self, _: Option<Ports>) -> BoxFuture<'_, io::Result<ListenerInfo>> {
        // The address and port are placeholders, because `connect_to` finds a peer by its host name.
        Box::pin(async { Ok(ListenerInfo { addresses: vec![Ipv4Addr::LOCALHOST.into()], port: 1, now_ms: now_ms() }) })
    }

    fn configure(&self, membership: &Membership) -> io::Result<()> {
        *lock(&self.membership) = Some(membership.clone());
        Ok(())
    }

    fn accept(&self) -> BoxFuture<'_, (NodeId, BoxedStream)> {
        Box::pin(async { self.peer_receiver.lock().await.recv().await.expect("`self` holds a sender") })
    }

    fn connect(&self, id: NodeId) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(async move { timeout(CONNECT_TIMEOUT, self.connect_to(id)).await? })
    }

    fn open_agent(&self, spec: AgentLaunchSpec) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(async move {
            let (local_socket, remote_socket) = self.world.network.connect(self.machine, self.machine);
            self.world.connect_agent(self.machine, &spec.socket_name, remote_socket);
            Ok(into_stream(local_socket))
        })
    }
}
