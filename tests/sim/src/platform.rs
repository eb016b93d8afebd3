//! Replaces ssh, TCP, TLS and process creation: the product's `Transport` and `Platform` on simulated machines.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Ports, SshOptions};
use titan_control::daemon::{AgentStart, Daemon, Listening, Platform};
use titan_control::membership::{Membership, NodeId};
use titan_launch::{
    LaunchError, LaunchStats, Launcher, Launching, Link, LinkGuard, StderrTail, Temporaries, Transport,
};
use titan_platform::sync::lock;
use titan_raft::Stream;
use titan_store::now_ms;
use titan_store::system::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::network::{CloseWatch, Socket};
use crate::outcome::Rule;
use crate::scenario::MachineId;
use crate::world::{BACKLOG, Role, World};

const DAEMON_PREFIX: &str = "daemon";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Logs in to other machines from one machine.
struct Logins {
    world: Arc<World>,
    from: MachineId,
}

pub(crate) fn transport(world: &Arc<World>, from: MachineId) -> Arc<dyn Transport> {
    Arc::new(Logins { world: Arc::clone(world), from })
}

impl Transport for Logins {
    fn launching(&self, cluster: &Cluster, name: &str, _: Option<&Temporaries>) -> Result<Launching, Error> {
        // Without hosts, nothing is set up for ssh.
        Launching::new(&Cluster { ssh: cluster.ssh.clone(), ..Cluster::default() }, name, None)
    }

    fn launcher(&self, host: &Host, _: &SshOptions) -> Arc<dyn Launcher> {
        Arc::new(Login { world: Arc::clone(&self.world), from: self.from, to: self.world.scenario.machine(&host.name) })
    }
}

struct Login {
    world: Arc<World>,
    from: MachineId,
    to: MachineId,
}

impl Launcher for Login {
    fn launch<'a>(&'a self, _: &'a Launching, name: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(async move {
            let Self { world, from, to } = self;
            world.network.round_trip(*from, *to).await;
            let (near, far) = world.network.pair(*from, *to);
            if name.starts_with(DAEMON_PREFIX) {
                let _ = daemon(world, *to, name).clients.try_send(stream(far));
            } else {
                world.connect_agent(*to, name, far);
            }
            let guard = Box::new(near.close_watch());
            let stderr = StderrTail::read(tokio::io::empty());
            Ok(Link {
                reader: Box::new(near.reader),
                writer: Box::new(near.writer),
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

impl LinkGuard for CloseWatch {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            self.wait().await;
            true
        })
    }
}

fn stream(socket: Socket) -> Stream {
    Box::new(tokio::io::join(socket.reader, socket.writer))
}

/// The sockets of one daemon process.
pub(crate) struct DaemonSockets {
    world: Arc<World>,
    machine: MachineId,
    pub(crate) name: String,
    clients: mpsc::Sender<Stream>,
    peers: mpsc::Sender<(NodeId, Stream)>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<(NodeId, Stream)>>,
    membership: Mutex<Option<Membership>>,
}

/// Returns the daemon of that name, and starts it if it is not running.
pub(crate) fn daemon(world: &Arc<World>, machine: MachineId, name: &str) -> Arc<DaemonSockets> {
    if let Some(running) = world.find_daemon(machine, name) {
        return running;
    }
    let (clients, connections) = mpsc::channel(BACKLOG);
    let (peers, accepted) = mpsc::channel(BACKLOG);
    let name = name.to_owned();
    let accepted = accepted.into();
    let membership = Mutex::default();
    let directory = world.disk(machine).root().join(&name);
    let sockets =
        Arc::new(DaemonSockets { world: Arc::clone(world), machine, name, clients, peers, accepted, membership });
    let process = world.new_process(machine, "daemon", Role::Daemon(Arc::clone(&sockets)));
    let world = Arc::clone(world);
    let system = Arc::clone(&process);
    let platform = Arc::clone(&sockets);
    let backlog = Backlog(Arc::clone(&sockets));
    process.start(async move {
        let _backlog = backlog;
        if let Err(error) = Daemon::run(&directory, system, platform, transport(&world, machine), connections).await {
            world.oracle.fail(Rule::Command, format!("the daemon on {machine:?} failed: {error}"));
        }
    });
    sockets
}

/// Closes the connections that a daemon has not accepted when it exits.
struct Backlog(Arc<DaemonSockets>);

impl Drop for Backlog {
    fn drop(&mut self) {
        let sockets = Arc::clone(&self.0);
        tokio::spawn(async move {
            let mut accepted = sockets.accepted.lock().await;
            accepted.close();
            while accepted.try_recv().is_ok() {}
        });
    }
}

impl DaemonSockets {
    async fn connect_to(&self, id: NodeId) -> io::Result<Stream> {
        let peer = |membership: &Membership| {
            let node = membership.node(id)?;
            Some((membership.id, self.world.scenario.machine(&node.host), node.daemon.clone()))
        };
        let (own_id, machine, name) = lock(&self.membership).as_ref().and_then(peer).ok_or(io::ErrorKind::NotFound)?;
        self.world.network.round_trip(self.machine, machine).await;
        let peer = self.world.find_daemon(machine, &name).filter(|peer| lock(&peer.membership).is_some());
        let peer = peer.ok_or(io::ErrorKind::ConnectionRefused)?;
        let (near, far) = self.world.network.pair(self.machine, machine);
        peer.peers.try_send((own_id, stream(far))).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(stream(near))
    }
}

impl Platform for DaemonSockets {
    fn listen(&self, _: Option<Ports>) -> BoxFuture<'_, io::Result<Listening>> {
        Box::pin(async { Ok(Listening { addresses: vec![Ipv4Addr::LOCALHOST.into()], port: 1, now_ms: now_ms() }) })
    }

    fn configure(&self, membership: &Membership) -> io::Result<()> {
        *lock(&self.membership) = Some(membership.clone());
        Ok(())
    }

    fn accept(&self) -> BoxFuture<'_, (NodeId, Stream)> {
        Box::pin(async { self.accepted.lock().await.recv().await.expect("this value holds a sender") })
    }

    fn connect(&self, id: NodeId) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move { timeout(CONNECT_TIMEOUT, self.connect_to(id)).await? })
    }

    fn open_agent(&self, start: AgentStart) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move {
            let (near, far) = self.world.network.pair(self.machine, self.machine);
            self.world.connect_agent(self.machine, &start.meeting, far);
            Ok(stream(near))
        })
    }
}
