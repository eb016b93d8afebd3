//! The host daemon: one process on each host of a detached batch, from the handover until the results are downloaded.
//!
//! Every daemon lets the leader reach its host's agent. One, three or five are also manager replicas, which form a Raft
//! group. A daemon is *configured* during the handover, *staged* when its configuration is durable, and *started* when it
//! learns that the client has committed the handover.
//!
//! - This file: the daemon's state and lifetime. [`server`], [`follow`]: its replies to calls.
//! - [`leader`]: runs the batch while this replica leads. [`recovery`]: restores the batch from the log.
//!   [`replicated_log`], [`transport`]: the log and the launchers that the leader gives the driver.
//! - [`revive`]: restarts the daemons of hosts that have rebooted. [`checkpoints`]: replicates the checkpoints of tasks.
//! - [`additions`]: daemons that are added while the batch runs.
//! - [`directory`]: its files. [`platform`], [`tls`]: its network. [`process`]: its processes.
//! - [`legacy`]: reaches and restarts the daemons of Titan 0.2.0.

mod additions;
mod checkpoints;
mod directory;
mod follow;
mod leader;
mod legacy;
mod platform;
pub mod process;
mod recovery;
mod replicated_log;
mod revive;
mod server;
mod tls;
mod transport;

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::de::DeserializeOwned;
use titan_config::cluster::Ports;
use titan_launch::Transport;
use titan_platform::sync::lock;
use titan_raft::{Raft, Stream};
use titan_store::system::{BoxFuture, System, boxed};
use titan_store::{disk, make_folders};
use titan_wal::Storage;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::connection::REPLY_TIMEOUT;
use crate::membership::{Membership, NodeId};
pub use crate::protocol::{AgentStart, Listening};
use crate::protocol::{Call, NO_BATCH, Reply, Unreached};
use crate::wire;
use directory::Directory;
use leader::Leading;
pub use platform::Platform;
use server::Caller;

/// Time without a client after which a daemon that was not started exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a finished or abandoned batch is kept.
const RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);
/// Time that other downloads get to finish once the daemon has been told to remove the batch.
const DOWNLOAD_GRACE: Duration = Duration::from_secs(600);
/// Time in which another daemon must answer a call that involves no work.
const PEER_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of notifications that wait for a download. One that falls further behind misses some.
const MAX_NOTIFICATIONS: usize = 4_096;

/// The state of a daemon.
pub struct Daemon {
    directory: Directory,
    system: Arc<dyn System>,
    platform: Arc<dyn Platform>,
    /// How this host logs in to others.
    transport: Arc<dyn Transport>,
    membership: Mutex<Option<Arc<Membership>>>,
    is_started: AtomicBool,
    /// Set once this daemon is a started replica.
    raft: watch::Sender<Option<Raft>>,
    raft_network: Mutex<JoinSet<()>>,
    leading: Mutex<Option<Leading>>,
    notifications: broadcast::Sender<Vec<u8>>,
    /// Serializes uploads.
    uploading: tokio::sync::Mutex<()>,
    /// Serializes the addition of daemons.
    adding: tokio::sync::Mutex<()>,
    /// Has a receiver for each download in progress.
    downloads: watch::Sender<()>,
    /// Has a receiver for each connection of a client or of the leader.
    callers: watch::Sender<()>,
    is_removed: watch::Sender<bool>,
}

impl Daemon {
    /// Runs a daemon until it is no longer needed. `clients` delivers connections of the daemon's own user.
    pub async fn run(
        directory: &Path,
        system: Arc<dyn System>,
        platform: Arc<dyn Platform>,
        transport: Arc<dyn Transport>,
        clients: mpsc::Receiver<Stream>,
    ) -> io::Result<()> {
        let daemon = Arc::new(Self {
            directory: Directory::new(directory),
            system,
            platform,
            transport,
            membership: Mutex::default(),
            is_started: AtomicBool::new(false),
            raft: watch::Sender::new(None),
            raft_network: Mutex::default(),
            leading: Mutex::default(),
            notifications: broadcast::Sender::new(MAX_NOTIFICATIONS),
            uploading: tokio::sync::Mutex::default(),
            adding: tokio::sync::Mutex::default(),
            downloads: watch::Sender::new(()),
            callers: watch::Sender::new(()),
            is_removed: watch::Sender::new(false),
        });
        daemon.restore()?;
        // A task of its own, because recovery and the driver block this one at times.
        let mut listener = JoinSet::new();
        listener.spawn(boxed(Arc::clone(&daemon).listen_again()));
        listener.spawn(boxed(Arc::clone(&daemon).accept(clients)));
        let keeps_directory = tokio::select! {
            never = leader::run(&daemon) => match never {},
            () = daemon.removed() => false,
            () = daemon.unneeded() => !daemon.is_started() && daemon.directory.is_staged(),
        };
        listener.shutdown().await;
        lock(&daemon.raft_network).abort_all();
        if !keeps_directory {
            daemon.directory.remove();
        }
        Ok(())
    }

    /// Continues where an earlier process stopped.
    fn restore(&self) -> io::Result<()> {
        let Some(membership) = self.directory.membership()? else { return Ok(()) };
        tracing::info!(batch = membership.batch, "the daemon has restarted");
        self.configure(membership)?;
        if self.directory.is_started() {
            self.start()?;
        }
        Ok(())
    }

    /// Listens on the port that the other daemons know. If something else has taken it, clients are still served.
    async fn listen_again(self: Arc<Self>) {
        let Some(port) = self.membership().ok().and_then(|it| Some(it.node(it.id)?.port)) else { return };
        while let Err(error) = self.platform.listen(Some(Ports { first: port, last: port })).await {
            tracing::warn!(port, %error, "cannot listen for the other daemons");
            sleep(PEER_TIMEOUT).await;
        }
    }

    async fn accept(self: Arc<Self>, mut clients: mpsc::Receiver<Stream>) {
        let mut connections = JoinSet::new();
        loop {
            let (caller, stream) = tokio::select! {
                Some(stream) = clients.recv() => (Caller::Client, stream),
                (id, stream) = self.platform.accept() => (Caller::Peer(id), stream),
                Some(_) = connections.join_next() => continue,
            };
            connections.spawn(boxed(server::serve(Arc::clone(&self), caller, stream)));
        }
    }

    /// Waits until the batch is removed and no download needs it any more.
    async fn removed(&self) {
        let _ = self.is_removed.subscribe().wait_for(|is_removed| *is_removed).await;
        let _ = tokio::time::timeout(DOWNLOAD_GRACE, self.downloads.closed()).await;
        // Lets the reply to the call leave.
        sleep(Duration::from_millis(20)).await;
    }

    /// Waits until neither a client nor a leader has been in contact for too long.
    async fn unneeded(&self) {
        let mut last_contact = Instant::now();
        let mut last_touched = Instant::now();
        loop {
            sleep(IDLE_TIMEOUT / 3).await;
            if last_touched.elapsed() >= RETENTION / 90 {
                // Hosts that share this directory tell from modification times that it is in use.
                let _ = self.is_started().then(|| self.directory.mark_started());
                last_touched = Instant::now();
            }
            let has_leader = self.raft().is_ok_and(|raft| raft.state().borrow().leader.is_some());
            if has_leader || self.callers.receiver_count() > 0 {
                last_contact = Instant::now();
            } else if last_contact.elapsed() >= if self.is_started() { RETENTION } else { IDLE_TIMEOUT } {
                return;
            }
        }
    }

    fn configure(&self, membership: Membership) -> io::Result<()> {
        make_folders(self.directory.path())?;
        self.platform.configure(&membership)?;
        *lock(&self.membership) = Some(Arc::new(membership));
        Ok(())
    }

    fn membership(&self) -> io::Result<Arc<Membership>> {
        lock(&self.membership).clone().ok_or_else(|| io::Error::other(NO_BATCH))
    }

    fn raft(&self) -> io::Result<Raft> {
        self.raft.borrow().clone().ok_or_else(|| io::Error::other("this host is not a manager replica"))
    }

    fn is_started(&self) -> bool {
        self.is_started.load(Ordering::Acquire)
    }

    /// Acts on the news that the handover is committed. Returns false if the daemon knew that.
    fn start(&self) -> io::Result<bool> {
        let membership = self.membership()?;
        let mut raft_network = lock(&self.raft_network);
        if self.is_started() {
            return Ok(false);
        }
        if !self.directory.is_staged() {
            return Err(io::Error::other(NO_BATCH));
        }
        let is_news = !self.directory.is_started();
        // Without the mark, the next process waits to be told again.
        let _ = self.directory.mark_started();
        if membership.is_replica(membership.id) {
            let id = membership.id;
            let replicas = membership.replicas.clone();
            let seed = RandomState::new().hash_one(0);
            let environment = RaftEnvironment {
                directory: self.directory.clone(),
                system: Arc::clone(&self.system),
                platform: Arc::clone(&self.platform),
            };
            let (raft, tasks) = titan_raft::start(titan_raft::Config { id, replicas, seed }, Arc::new(environment))?;
            self.system.spawn_thread("raft", tasks.storage)?;
            raft_network.spawn(tasks.network);
            self.raft.send_replace(Some(raft));
        }
        let hosts: Vec<&str> = membership.nodes.iter().map(|node| node.host.as_str()).collect();
        tracing::info!(id = membership.id, ?hosts, replicas = ?membership.replicas, "the daemon has started");
        self.is_started.store(true, Ordering::Release);
        Ok(is_news)
    }

    async fn call_peer<T: DeserializeOwned>(&self, id: NodeId, call: &Call) -> io::Result<T> {
        let mut stream = self.platform.connect(id).await?;
        wire::send(&mut stream, call).await?;
        wire::receive::<Reply<T>>(&mut stream, REPLY_TIMEOUT).await?.map_err(io::Error::other)
    }

    /// Makes a call on all other daemons at once, and returns those that failed.
    async fn call_all(self: &Arc<Self>, call: &Call) -> io::Result<Unreached> {
        let membership = self.membership()?;
        let mut calls = JoinSet::new();
        for id in membership.ids().filter(|id| *id != membership.id) {
            let daemon = Arc::clone(self);
            let call = call.clone();
            calls.spawn(async move { (id, wire::within(PEER_TIMEOUT, daemon.call_peer::<()>(id, &call)).await) });
        }
        Ok(calls
            .join_all()
            .await
            .into_iter()
            .filter_map(|(id, result)| Some((id, result.err()?.to_string())))
            .collect())
    }

    /// Makes the daemon exit. Unless a download needs the files, they go now: the caller forgets this host on the reply.
    fn remove(&self) {
        self.is_removed.send_replace(true);
        if self.downloads.receiver_count() == 0 {
            self.directory.remove();
        }
    }

    /// Removes the batch from all hosts, and returns those on which it succeeded.
    async fn remove_all(self: &Arc<Self>) -> io::Result<Vec<String>> {
        let membership = self.membership()?;
        let unreached = self.call_all(&Call::Remove).await?;
        self.remove();
        Ok(membership.ids().filter(|id| !unreached.contains_key(id)).map(|id| membership.host(id)).collect())
    }

    /// Runs blocking work on a thread of its own.
    async fn unblock<T: Send + 'static>(&self, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let (sender, result) = tokio::sync::oneshot::channel();
        self.system.spawn_thread("blocking", Box::pin(async move { drop(sender.send(work())) }))?;
        result.await.map_err(io::Error::other)?
    }
}

struct RaftEnvironment {
    directory: Directory,
    system: Arc<dyn System>,
    platform: Arc<dyn Platform>,
}

impl titan_raft::Environment for RaftEnvironment {
    fn open(&self, name: &str) -> io::Result<Arc<dyn Storage>> {
        let path = self.directory.path().join(name);
        let is_new = !path.exists();
        let storage = self.system.open_log(&path)?;
        if is_new {
            disk::sync(self.directory.path())?;
        }
        Ok(storage)
    }

    fn uptime(&self) -> Duration {
        self.system.uptime()
    }

    fn connect(&self, to: NodeId) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move {
            let mut stream = self.platform.connect(to).await?;
            wire::send(&mut stream, &Call::Raft).await?;
            Ok(stream)
        })
    }
}
