//! A daemon's connections to other daemons and to its host's agent. Nothing else in the control plane opens a port.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::cluster::Ports;
use titan_launch::local::AGENT_WORD;
use titan_platform::sync::lock;
use titan_raft::Stream;
use titan_store::now_ms;
use titan_store::system::{BoxFuture, boxed};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::sync::{OnceCell, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::tls::Tls;
use crate::membership::{Membership, NodeId};
use crate::protocol::{AgentStart, Listening, NO_BATCH};
use crate::wire::within;

/// Time in which a caller must present its certificate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of handshakes in progress. Further callers wait in the kernel's queue.
const MAX_HANDSHAKES: usize = 32;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause after a failed `accept`, which usually means that there are too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The network of one daemon. The simulation replaces it.
pub trait Platform: Send + Sync {
    /// Starts to listen on one of these ports, or on any, unless it already does.
    fn listen(&self, ports: Option<Ports>) -> BoxFuture<'_, io::Result<Listening>>;

    /// Sets the identity of this daemon, and those of its peers.
    fn configure(&self, membership: &Membership) -> io::Result<()>;

    /// Waits for the next authenticated peer. Cancelling this loses no connection.
    fn accept(&self) -> BoxFuture<'_, (NodeId, Stream)>;

    /// Connects to a peer, or fails within a few seconds.
    fn connect(&self, id: NodeId) -> BoxFuture<'_, io::Result<Stream>>;

    /// Connects to the agent on this host, and starts it if it is not running.
    fn open_agent(&self, start: AgentStart) -> BoxFuture<'_, io::Result<Stream>>;
}

/// Mutual TLS over TCP, and agents that are processes.
pub(super) struct HostPlatform {
    tls: Arc<Mutex<Option<Arc<Tls>>>>,
    port: OnceCell<u16>,
    authenticated: mpsc::Sender<(NodeId, Stream)>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<(NodeId, Stream)>>,
}

impl HostPlatform {
    pub(super) fn new() -> Self {
        let (authenticated, accepted) = mpsc::channel(MAX_HANDSHAKES);
        Self { tls: Arc::default(), port: OnceCell::new(), authenticated, accepted: accepted.into() }
    }

    async fn start_listener(&self, ports: Option<Ports>) -> io::Result<u16> {
        let listener = bind(ports.unwrap_or(Ports { first: 0, last: 0 })).await?;
        let port = listener.local_addr()?.port();
        tokio::spawn(boxed(authenticate(listener, Arc::clone(&self.tls), self.authenticated.clone())));
        Ok(port)
    }
}

impl Platform for HostPlatform {
    fn listen(&self, ports: Option<Ports>) -> BoxFuture<'_, io::Result<Listening>> {
        Box::pin(async move {
            let port = *self.port.get_or_try_init(|| self.start_listener(ports)).await?;
            Ok(Listening { addresses: titan_agent::addresses::of_host(), port, now_ms: now_ms() })
        })
    }

    fn configure(&self, membership: &Membership) -> io::Result<()> {
        *lock(&self.tls) = Some(Arc::new(Tls::new(membership.clone())?));
        Ok(())
    }

    fn accept(&self) -> BoxFuture<'_, (NodeId, Stream)> {
        Box::pin(async { self.accepted.lock().await.recv().await.expect("this value holds a sender") })
    }

    /// Tries all addresses of the peer at once, and takes the first that proves to be the peer.
    fn connect(&self, id: NodeId) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(within(CONNECT_TIMEOUT, async move {
            let tls = lock(&self.tls).clone().ok_or_else(|| io::Error::other(NO_BATCH))?;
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

    fn open_agent(&self, AgentStart { meeting, env, workdir }: AgentStart) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move {
            let mut command = Command::from(titan_platform::executable::command(None)?);
            command.arg(AGENT_WORD).arg(meeting).envs(env);
            if let Some(workdir) = workdir {
                command.current_dir(expand_home(&workdir));
            }
            // This process only relays to the agent, and exits when its streams close.
            let mut relay = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
            let streams = relay.stdout.take().zip(relay.stdin.take()).expect("both are piped");
            tokio::spawn(boxed(async move { relay.wait().await }));
            Ok(Box::new(tokio::io::join(streams.0, streams.1)) as Stream)
        })
    }
}

async fn bind(Ports { first, last }: Ports) -> io::Result<TcpListener> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
    for port in first..=last {
        // Where there is IPv6, its wildcard address covers IPv4 too.
        for any in [IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpAddr::V4(Ipv4Addr::UNSPECIFIED)] {
            match TcpListener::bind((any, port)).await {
                Ok(listener) => return Ok(listener),
                Err(error) => last_error = error,
            }
        }
    }
    Err(last_error)
}

async fn authenticate(listener: TcpListener, tls: Arc<Mutex<Option<Arc<Tls>>>>, peers: mpsc::Sender<(NodeId, Stream)>) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Ok(permit) = Arc::clone(&handshakes).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let (Some(tls), peers) = (lock(&tls).clone(), peers.clone()) else { continue };
        tokio::spawn(boxed(async move {
            let _ = stream.set_nodelay(true);
            if let Ok(peer) = within(HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
                let _ = peers.send(peer).await;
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
    use crate::daemon::tls::tests::memberships;

    /// Returns daemon 1, which listens on loopback only, daemon 2, and the address of daemon 1.
    async fn two_daemons() -> (HostPlatform, HostPlatform, SocketAddr) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let [server, peer] = memberships("k3f9").map(|mut membership| {
            membership.nodes[0].addresses = vec![(address.ip().to_string(), address.port())];
            let platform = HostPlatform::new();
            platform.configure(&membership).unwrap();
            platform
        });
        tokio::spawn(authenticate(listener, Arc::clone(&server.tls), server.authenticated.clone()));
        (server, peer, address)
    }

    async fn assert_peer_connects(server: &HostPlatform, peer: &HostPlatform) {
        let _stream = peer.connect(1).await.unwrap();
        assert_eq!(server.accept().await.0, 2);
    }

    async fn silent_callers(address: SocketAddr, count: usize) -> Vec<TcpStream> {
        let mut callers = Vec::new();
        for _ in 0..count {
            callers.push(TcpStream::connect(address).await.unwrap());
        }
        callers
    }

    #[tokio::test]
    async fn silent_callers_do_not_block_a_peer() {
        let (server, peer, address) = two_daemons().await;
        let _silent = silent_callers(address, MAX_HANDSHAKES - 1).await;
        assert_peer_connects(&server, &peer).await;
    }

    #[tokio::test]
    async fn silent_callers_are_disconnected_without_an_answer() {
        let (server, peer, address) = two_daemons().await;
        for mut caller in silent_callers(address, MAX_HANDSHAKES).await {
            assert_eq!(within(HANDSHAKE_TIMEOUT * 6, caller.read(&mut [0])).await.unwrap(), 0);
        }
        assert_peer_connects(&server, &peer).await;
    }

    #[tokio::test]
    async fn a_caller_that_does_not_speak_tls_gets_at_most_an_alert() {
        let (server, peer, address) = two_daemons().await;
        for _ in 0..=MAX_HANDSHAKES {
            let mut caller = TcpStream::connect(address).await.unwrap();
            let mut answer = Vec::new();
            caller.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            let _ = caller.read_to_end(&mut answer).await;
            assert!(matches!(answer[..], [] | [21, _, _, _, _, _, _]), "{answer:?}");
        }
        assert_peer_connects(&server, &peer).await;
    }

    #[tokio::test]
    async fn a_daemon_without_a_batch_connects_to_nobody() {
        assert_eq!(HostPlatform::new().connect(1).await.err().unwrap().to_string(), NO_BATCH);
    }
}
