//! Tests the authorization of calls, using a daemon with in-memory connections.

use std::collections::BTreeMap;

use titan_config::cluster::Ports;
use titan_launch::DirectTransport;
use titan_system::{BoxFuture, RealSystem};
use tokio::io::{AsyncReadExt, DuplexStream, duplex};
use tokio::sync::{Mutex, mpsc};

use super::*;
use crate::daemon::tls::tests::create_memberships;
use crate::daemon::{DaemonNetwork, ListenerInfo};
use crate::membership::Membership;
use crate::protocol::NO_BATCH_MESSAGE;

const UNAUTHORIZED_MESSAGE: &str = "the caller is not authorized to make this request";
const REPLICA_PEER: Caller = Caller::Peer(1);
const NON_REPLICA_PEER: Caller = Caller::Peer(3);

/// A network that accepts peer connections from a channel, and cannot connect to any peer. Its agent sends the greeting
/// "agent".
struct IsolatedNetwork(Mutex<mpsc::Receiver<(NodeId, BoxedStream)>>);

impl DaemonNetwork for IsolatedNetwork {
    fn listen(&self, _: Option<Ports>) -> BoxFuture<'_, io::Result<ListenerInfo>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn configure(&self, _: &Membership) -> io::Result<()> {
        Ok(())
    }

    fn accept(&self) -> BoxFuture<'_, (NodeId, BoxedStream)> {
        Box::pin(async { self.0.lock().await.recv().await.unwrap() })
    }

    fn connect(&self, _: NodeId) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn open_agent(&self, _: AgentLaunchSpec) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(async { Ok(Box::new(tokio::io::join(&b"agent"[..], tokio::io::sink())) as BoxedStream) })
    }
}

/// Opens connections to the daemon under test, as a client or as a peer.
struct TestCallers {
    clients: mpsc::Sender<BoxedStream>,
    peers: mpsc::Sender<(NodeId, BoxedStream)>,
}

impl TestCallers {
    async fn send(&self, caller: Caller, call: &DaemonCall) -> DuplexStream {
        let (mut caller_end, daemon_end) = duplex(64 << 10);
        match caller {
            Caller::Client => assert!(self.clients.send(Box::new(daemon_end)).await.is_ok()),
            Caller::Peer(id) => assert!(self.peers.send((id, Box::new(daemon_end))).await.is_ok()),
        }
        wire::send(&mut caller_end, call).await.unwrap();
        caller_end
    }

    async fn call(&self, caller: Caller, call: &DaemonCall) -> DaemonReply<()> {
        wire::receive(&mut self.send(caller, call).await, REPLY_TIMEOUT).await.unwrap()
    }

    async fn assert_refused(&self, caller: Caller, calls: impl IntoIterator<Item = DaemonCall>) {
        for call in calls {
            assert_eq!(self.call(caller, &call).await, Err(UNAUTHORIZED_MESSAGE.to_owned()), "{call:?}");
        }
    }
}

async fn with_daemon(test: impl AsyncFnOnce(&TestCallers)) {
    let root = tempfile::tempdir().unwrap();
    let (clients, client_receiver) = mpsc::channel(1);
    let (peers, peer_receiver) = mpsc::channel(1);
    let directory = root.path().join("daemon");
    let network = Arc::new(IsolatedNetwork(peer_receiver.into()));
    let callers = TestCallers { clients, peers };
    // An open connection keeps the daemon from exiting.
    let _client = callers.send(Caller::Client, &DaemonCall::Ping).await;
    let daemon =
        Daemon::run(&directory, None, Arc::new(RealSystem), network, Arc::new(DirectTransport), client_receiver);
    tokio::select! {
        result = daemon => panic!("{result:?}"),
        () = test(&callers) => {}
    }
}

/// Returns a call that configures the daemon as the second of three daemons. Only the first daemon is a replica.
fn configure_call() -> DaemonCall {
    let [_, second, _] = create_memberships("k3f9");
    DaemonCall::Configure(Box::new(second))
}

fn agent_call() -> DaemonCall {
    DaemonCall::Agent(AgentLaunchSpec { socket_name: "agent".to_owned(), env: BTreeMap::new(), workdir: None })
}

fn calls_allowed_for_replicas() -> [DaemonCall; 6] {
    [
        agent_call(),
        DaemonCall::Upload,
        DaemonCall::Describe,
        DaemonCall::Request(Vec::new()),
        DaemonCall::Remove,
        DaemonCall::Raft,
    ]
}

fn client_only_calls() -> [DaemonCall; 10] {
    use DaemonCall::{Diagnostics, Follow, InitialState, Listen, Probe, RemoveAll, Stage, Start, Summarize};
    let listen = Listen { ports: None };
    let follow = Follow(Default::default(), crate::selection::LogSelection::EVERYTHING);
    [listen, configure_call(), Probe, Stage, Start, Summarize, follow, InitialState, Diagnostics, RemoveAll]
}

#[tokio::test]
async fn non_replica_peer_can_only_ping() {
    with_daemon(async |callers| {
        callers.call(Caller::Client, &configure_call()).await.unwrap();
        callers
            .assert_refused(NON_REPLICA_PEER, calls_allowed_for_replicas().into_iter().chain(client_only_calls()))
            .await;
        assert_eq!(callers.call(NON_REPLICA_PEER, &DaemonCall::Ping).await, Ok(()));
    })
    .await;
}

#[tokio::test]
async fn replica_cannot_make_client_calls() {
    with_daemon(async |callers| {
        callers.call(Caller::Client, &configure_call()).await.unwrap();
        callers.assert_refused(REPLICA_PEER, client_only_calls()).await;
    })
    .await;
}

#[tokio::test]
async fn unconfigured_daemon_refuses_peer_calls() {
    with_daemon(async |callers| callers.assert_refused(REPLICA_PEER, calls_allowed_for_replicas()).await).await;
}

#[tokio::test]
async fn agent_access_requires_replica_caller_and_staged_daemon() {
    with_daemon(async |callers| {
        let read_greeting = async || {
            let mut greeting = String::new();
            callers.send(REPLICA_PEER, &agent_call()).await.read_to_string(&mut greeting).await.unwrap();
            greeting
        };
        callers.call(Caller::Client, &configure_call()).await.unwrap();
        // `Stage` has not persisted the configuration yet, so the daemon neither opens the agent nor starts.
        assert_eq!(read_greeting().await, "");
        assert_eq!(callers.call(Caller::Client, &DaemonCall::Start).await, Err(NO_BATCH_MESSAGE.to_owned()));
        callers.call(Caller::Client, &DaemonCall::Stage).await.unwrap();
        callers.assert_refused(Caller::Client, [agent_call(), DaemonCall::Raft]).await;
        callers.assert_refused(NON_REPLICA_PEER, [agent_call()]).await;
        assert_eq!(read_greeting().await, "agent");
    })
    .await;
}

#[tokio::test]
async fn request_from_disconnected_caller_is_not_handled() {
    let (caller_end, daemon_end) = duplex(1);
    let mut stream: BoxedStream = Box::new(daemon_end);
    assert!(super::unless_withdrawn(&mut stream, async {}).await.is_ok());
    drop(caller_end);
    assert!(super::unless_withdrawn(&mut stream, async {}).await.is_err());
}
