//! A daemon's connections to other daemons and to its host's agent. This is the only module of the control plane that
//! opens a port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::cluster::Ports;
use titan_launch::local::AGENT_SUBCOMMAND;
use titan_platform::fd_limit;
use titan_platform::sync::lock;
use titan_raft::BoxedStream;
use titan_system::{BoxFuture, boxed, now_ms};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::sync::{OnceCell, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::tls::TlsEndpoint;
use crate::membership::{Membership, NodeId};
use crate::protocol::{AgentLaunchSpec, ListenerInfo, NO_BATCH_MESSAGE};
use crate::wire::with_timeout;

/// Maximum time for an incoming connection to complete the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes. Further connections wait in the listen backlog.
const MAX_HANDSHAKES: usize = 32;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay after a failed `accept`, which usually means that the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The network interface of a daemon. The simulation tests provide their own implementation. A *peer* is another daemon
/// of the same batch.
pub trait DaemonNetwork: Send + Sync {
    /// Starts listening on one of `ports`, or on any free port if `ports` is `None`. If the daemon is already
    /// listening, returns the existing listener's details.
    fn listen(&self, ports: Option<Ports>) -> BoxFuture<'_, io::Result<ListenerInfo>>;

    /// Sets the identities of this daemon and its peers.
    fn configure(&self, membership: &Membership) -> io::Result<()>;

    /// Waits for the next authenticated peer. This method is cancel-safe.
    fn accept(&self) -> BoxFuture<'_, (NodeId, BoxedStream)>;

    /// Connects to a peer, or fails within a few seconds.
    fn connect(&self, id: NodeId) -> BoxFuture<'_, io::Result<BoxedStream>>;

    /// Connects to the agent on this host, and starts it if it is not running.
    fn open_agent(&self, spec: AgentLaunchSpec) -> BoxFuture<'_, io::Result<BoxedStream>>;
}

/// The real network: connects to peers with mutual TLS over TCP, and runs agents as processes.
pub(super) struct TlsNetwork {
    /// `None` until the daemon is configured.
    tls: Arc<Mutex<Option<Arc<TlsEndpoint>>>>,
    /// The port on which the daemon listens, once the listener has started.
    port: OnceCell<u16>,
    /// Passes authenticated incoming connections from the listener task to [`DaemonNetwork::accept`].
    peer_sender: mpsc::Sender<(NodeId, BoxedStream)>,
    peer_receiver: tokio::sync::Mutex<mpsc::Receiver<(NodeId, BoxedStream)>>,
}

impl TlsNetwork {
    pub(super) fn new() -> Self {
        let (peer_sender, peer_receiver) = mpsc::channel(MAX_HANDSHAKES);
        Self { tls: Arc::default(), port: OnceCell::new(), peer_sender, peer_receiver: peer_receiver.into() }
    }

    async fn start_listener(&self, ports: Option<Ports>) -> io::Result<u16> {
        let listener = bind(ports.unwrap_or(Ports::new(0, 0))).await?;
        let port = listener.local_addr()?.port();
        tokio::spawn(boxed(accept_peers(listener, Arc::clone(&self.tls), self.peer_sender.clone())));
        Ok(port)
    }
}

impl DaemonNetwork for TlsNetwork {
    fn listen(&self, ports: Option<Ports>) -> BoxFuture<'_, io::Result<ListenerInfo>> {
        Box::pin(async move {
            let port = *self.port.get_or_try_init(|| self.start_listener(ports)).await?;
            Ok(ListenerInfo { addresses: titan_agent::addresses::local_addresses(), port, now_ms: now_ms() })
        })
    }

    fn configure(&self, membership: &Membership) -> io::Result<()> {
        fd_limit::raise_for_hosts(membership.nodes.len());
        *lock(&self.tls) = Some(Arc::new(TlsEndpoint::new(membership.clone())?));
        Ok(())
    }

    fn accept(&self) -> BoxFuture<'_, (NodeId, BoxedStream)> {
        Box::pin(async {
            self.peer_receiver.lock().await.recv().await.expect("`self` holds a sender, so the channel stays open")
        })
    }

    /// Tries all addresses of the peer concurrently, and returns the first connection that authenticates as that peer.
    fn connect(&self, id: NodeId) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(with_timeout(CONNECT_TIMEOUT, async move {
            let tls = lock(&self.tls).clone().ok_or_else(|| io::Error::other(NO_BATCH_MESSAGE))?;
            let mut attempts = JoinSet::new();
            for address in tls.membership.node(id).into_iter().flat_map(|node| node.addresses.clone()) {
                let tls = Arc::clone(&tls);
                attempts.spawn(async move {
                    let stream = TcpStream::connect(address).await?;
                    stream.set_nodelay(true)?;
                    tls.connect(stream, id).await
                });
            }
            let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
            while let Some(attempt) = attempts.join_next().await {
                match attempt? {
                    Ok(stream) => return Ok(stream),
                    Err(error) => last_error = error,
                }
            }
            Err(last_error)
        }))
    }

    fn open_agent(
        &self,
        AgentLaunchSpec { socket_name, env, workdir }: AgentLaunchSpec,
    ) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(async move {
            let mut command = Command::from(titan_platform::executable::command(None)?);
            command.arg(AGENT_SUBCOMMAND).arg(socket_name).envs(env);
            fd_limit::restore_in_child(command.as_std_mut());
            if let Some(workdir) = workdir {
                command.current_dir(expand_home(&workdir));
            }
            // The child process only relays to the agent, and exits when its streams close.
            let mut relay = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
            let (stdout, stdin) = relay.stdout.take().zip(relay.stdin.take()).expect("stdin and stdout are piped");
            tokio::spawn(boxed(async move { relay.wait().await }));
            Ok(Box::new(tokio::io::join(stdout, stdin)) as BoxedStream)
        })
    }
}

async fn bind(Ports { first, last, .. }: Ports) -> io::Result<TcpListener> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
    for port in first..=last {
        // If IPv6 is available, its wildcard address also covers IPv4.
        for wildcard in [IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpAddr::V4(Ipv4Addr::UNSPECIFIED)] {
            match TcpListener::bind((wildcard, port)).await {
                Ok(listener) => return Ok(listener),
                Err(error) => last_error = error,
            }
        }
    }
    Err(last_error)
}

async fn accept_peers(
    listener: TcpListener,
    tls: Arc<Mutex<Option<Arc<TlsEndpoint>>>>,
    peer_sender: mpsc::Sender<(NodeId, BoxedStream)>,
) {
    let handshake_permits = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Ok(permit) = Arc::clone(&handshake_permits).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(tls) = lock(&tls).clone() else { continue };
        let peer_sender = peer_sender.clone();
        tokio::spawn(boxed(async move {
            let _ = stream.set_nodelay(true);
            if let Ok(peer) = with_timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
                let _ = peer_sender.send(peer).await;
            }
            drop(permit);
        }));
    }
}

fn expand_home(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), dirs::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::daemon::tls::tests::create_memberships;

    /// Returns the networks of daemons 1 and 2, and the address of daemon 1, which listens on loopback only.
    async fn start_two_daemons() -> (TlsNetwork, TlsNetwork, SocketAddr) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let [server, peer] = create_memberships("k3f9").map(|mut membership| {
            membership.nodes[0].addresses = vec![(address.ip().to_string(), address.port())];
            let network = TlsNetwork::new();
            network.configure(&membership).unwrap();
            network
        });
        tokio::spawn(accept_peers(listener, Arc::clone(&server.tls), server.peer_sender.clone()));
        (server, peer, address)
    }

    async fn assert_peer_connects(server: &TlsNetwork, peer: &TlsNetwork) {
        let _stream = peer.connect(1).await.unwrap();
        assert_eq!(server.accept().await.0, 2);
    }

    async fn open_idle_connections(address: SocketAddr, count: usize) -> Vec<TcpStream> {
        let mut connections = Vec::new();
        for _ in 0..count {
            connections.push(TcpStream::connect(address).await.unwrap());
        }
        connections
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_peer() {
        let (server, peer, address) = start_two_daemons().await;
        let _idle_connections = open_idle_connections(address, MAX_HANDSHAKES - 1).await;
        assert_peer_connects(&server, &peer).await;
    }

    #[tokio::test]
    async fn idle_connections_are_closed_without_response() {
        let (server, peer, address) = start_two_daemons().await;
        for mut connection in open_idle_connections(address, MAX_HANDSHAKES).await {
            assert_eq!(with_timeout(HANDSHAKE_TIMEOUT * 6, connection.read(&mut [0])).await.unwrap(), 0);
        }
        assert_peer_connects(&server, &peer).await;
    }

    #[tokio::test]
    async fn non_tls_client_receives_at_most_an_alert() {
        let (server, peer, address) = start_two_daemons().await;
        const TLS_ALERT: u8 = 21;
        for _ in 0..=MAX_HANDSHAKES {
            let mut connection = TcpStream::connect(address).await.unwrap();
            let mut response = Vec::new();
            connection.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            let _ = connection.read_to_end(&mut response).await;
            // A TLS alert record is 7 bytes long, and starts with its content type.
            assert!(matches!(response[..], [] | [TLS_ALERT, _, _, _, _, _, _]), "{response:?}");
        }
        assert_peer_connects(&server, &peer).await;
    }

    #[tokio::test]
    async fn unconfigured_daemon_cannot_connect() {
        assert_eq!(TlsNetwork::new().connect(1).await.err().unwrap().to_string(), NO_BATCH_MESSAGE);
    }
}
