//! Tests which caller may make which call, against a daemon whose connections are in memory.

use std::collections::BTreeMap;

use titan_config::cluster::Ports;
use titan_launch::Direct;
use titan_store::system::{BoxFuture, Os};
use tokio::io::{AsyncReadExt, DuplexStream, duplex};
use tokio::sync::{Mutex, mpsc};

use super::*;
use crate::daemon::tls::tests::memberships;
use crate::daemon::{Listening, Platform};
use crate::membership::Membership;
use crate::protocol::NO_BATCH;

const UNAUTHORIZED: &str = "the caller is not authorized to make this request";
const REPLICA: Caller = Caller::Peer(1);
const WORKER: Caller = Caller::Peer(3);

/// Accepts the peers that it is given, and reaches nothing.
struct Isolated(Mutex<mpsc::Receiver<(NodeId, Stream)>>);

impl Platform for Isolated {
    fn listen(&self, _: Option<Ports>) -> BoxFuture<'_, io::Result<Listening>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn configure(&self, _: &Membership) -> io::Result<()> {
        Ok(())
    }

    fn accept(&self) -> BoxFuture<'_, (NodeId, Stream)> {
        Box::pin(async { self.0.lock().await.recv().await.unwrap() })
    }

    fn connect(&self, _: NodeId) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn open_agent(&self, _: AgentStart) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async { Ok(Box::new(tokio::io::join(&b"agent"[..], tokio::io::sink())) as Stream) })
    }
}

struct Callers {
    clients: mpsc::Sender<Stream>,
    peers: mpsc::Sender<(NodeId, Stream)>,
}

impl Callers {
    async fn send(&self, caller: Caller, call: &Call) -> DuplexStream {
        let (mut near, far) = duplex(64 << 10);
        match caller {
            Caller::Client => assert!(self.clients.send(Box::new(far)).await.is_ok()),
            Caller::Peer(id) => assert!(self.peers.send((id, Box::new(far))).await.is_ok()),
        }
        wire::send(&mut near, call).await.unwrap();
        near
    }

    async fn call(&self, caller: Caller, call: &Call) -> Reply<()> {
        wire::receive(&mut self.send(caller, call).await, REPLY_TIMEOUT).await.unwrap()
    }

    async fn assert_refused(&self, caller: Caller, calls: impl IntoIterator<Item = Call>) {
        for call in calls {
            assert_eq!(self.call(caller, &call).await, Err(UNAUTHORIZED.to_owned()), "{call:?}");
        }
    }
}

async fn with_daemon(test: impl AsyncFnOnce(&Callers)) {
    let root = tempfile::tempdir().unwrap();
    let (clients, from_clients) = mpsc::channel(1);
    let (peers, from_peers) = mpsc::channel(1);
    let directory = root.path().join("daemon");
    let platform = Arc::new(Isolated(from_peers.into()));
    let callers = Callers { clients, peers };
    // An open connection keeps the daemon from exiting.
    let _client = callers.send(Caller::Client, &Call::Ping).await;
    tokio::select! {
        exited = Daemon::run(&directory, Arc::new(Os), platform, Arc::new(Direct), from_clients) => panic!("{exited:?}"),
        () = test(&callers) => {}
    }
}

/// Makes a daemon the second of three, which only runs tasks.
fn configure() -> Call {
    let [_, second, _] = memberships("k3f9");
    Call::Configure(Box::new(second))
}

fn agent() -> Call {
    Call::Agent(AgentStart { meeting: "agent".to_owned(), env: BTreeMap::new(), workdir: None })
}

fn calls_of_replicas() -> [Call; 6] {
    [agent(), Call::Upload, Call::Describe, Call::Request(Vec::new()), Call::Remove, Call::Raft]
}

fn calls_of_clients() -> [Call; 10] {
    use Call::{Diagnostics, Follow, Listen, Origin, Probe, RemoveAll, Stage, Start, Summarize};
    let listen = Listen { ports: None };
    let follow = Follow { from: 0 };
    [listen, configure(), Probe, Stage, Start, Summarize, follow, Origin, Diagnostics, RemoveAll]
}

#[tokio::test]
async fn a_peer_that_is_not_a_replica_can_only_ping() {
    with_daemon(async |callers| {
        callers.call(Caller::Client, &configure()).await.unwrap();
        callers.assert_refused(WORKER, calls_of_replicas().into_iter().chain(calls_of_clients())).await;
        assert_eq!(callers.call(WORKER, &Call::Ping).await, Ok(()));
    })
    .await;
}

#[tokio::test]
async fn a_replica_cannot_make_the_calls_of_a_client() {
    with_daemon(async |callers| {
        callers.call(Caller::Client, &configure()).await.unwrap();
        callers.assert_refused(REPLICA, calls_of_clients()).await;
    })
    .await;
}

#[tokio::test]
async fn a_daemon_without_a_batch_obeys_no_peer() {
    with_daemon(async |callers| callers.assert_refused(REPLICA, calls_of_replicas()).await).await;
}

#[tokio::test]
async fn only_a_replica_reaches_the_agent_and_only_once_the_daemon_is_staged() {
    with_daemon(async |callers| {
        let greeting = async || {
            let mut greeting = String::new();
            callers.send(REPLICA, &agent()).await.read_to_string(&mut greeting).await.unwrap();
            greeting
        };
        callers.call(Caller::Client, &configure()).await.unwrap();
        assert_eq!(greeting().await, "");
        assert_eq!(callers.call(Caller::Client, &Call::Start).await, Err(NO_BATCH.to_owned()));
        callers.call(Caller::Client, &Call::Stage).await.unwrap();
        callers.assert_refused(Caller::Client, [agent(), Call::Raft]).await;
        callers.assert_refused(WORKER, [agent()]).await;
        assert_eq!(greeting().await, "agent");
    })
    .await;
}

#[tokio::test]
async fn a_request_whose_caller_has_left_is_not_handled() {
    let (near, far) = duplex(1);
    let mut caller: Stream = Box::new(far);
    assert!(super::unless_withdrawn(&mut caller, async {}).await.is_ok());
    drop(near);
    assert!(super::unless_withdrawn(&mut caller, async {}).await.is_err());
}
