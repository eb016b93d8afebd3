//! The host daemon, a process that runs on each host of a detached batch. It starts at the *handover*, when a client
//! moves the batch to its hosts, and exits once the results are downloaded.
//!
//! Every daemon gives the leader access to its host's agent. Some daemons, typically one, three or five, are also
//! manager replicas and form a Raft group. A daemon goes through three states:
//!
//! 1. *Configured*: it has received its membership during the handover.
//! 2. *Staged*: it has persisted that configuration.
//! 3. *Started*: it has learned that the client committed the handover.
//!
//! This module holds the daemon's state and controls its lifetime. The submodules are:
//! - [`server`], [`follow`]: handle incoming calls.
//! - [`log_filter`], [`result_queries`], [`logged_results`]: read the parts of the log that a client asks for.
//! - [`upload`], [`missed_uploads`], [`uploaded_hashes`]: receive a client's files, and replicate them.
//! - [`leader`]: runs the batch while this replica is the leader.
//! - [`recovery`]: restores the batch from the replicated log.
//! - [`work_files`]: removes the leader's copies of output files that no task needs anymore.
//! - [`replicated_log`], [`transport`]: the log and the agent launchers with which the leader runs the manager.
//! - [`restart`]: restarts the daemons of hosts that have rebooted.
//! - [`checkpoints`]: replicates task checkpoints.
//! - [`added_daemons`]: tracks the daemons that are added while the batch runs.
//! - [`directory`]: the daemon's files.
//! - [`network`], [`tls`]: the daemon's connections.
//! - [`process`], [`roles`]: the daemon's processes.
//! - [`old_batch`]: reads the directory of a daemon of an earlier protocol, instead of running a replica.
//! - [`committed_log`]: the interface through which both kinds of log are read.

mod added_daemons;
mod checkpoints;
mod committed_log;
mod directory;
mod follow;
mod leader;
mod log_filter;
mod logged_results;
mod missed_uploads;
mod network;
mod old_batch;
pub mod process;
mod recovery;
mod replicated_log;
mod restart;
mod result_queries;
mod roles;
mod server;
mod tls;
mod transport;
mod upload;
mod uploaded_hashes;
mod work_files;

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::de::DeserializeOwned;
use titan_config::cluster::Ports;
use titan_fs::{create_private_dir_all, sync};
use titan_launch::Transport;
use titan_launch::pacer::ConnectionPacer;
use titan_platform::sync::lock;
use titan_raft::{BoxedStream, Raft};
use titan_system::{BoxFuture, System, boxed};
use titan_wal::WalStorage;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::membership::{Membership, NodeId};
pub use crate::protocol::{AgentLaunchSpec, ListenerInfo};
use crate::protocol::{DaemonCall, DaemonReply, NO_BATCH_MESSAGE, UnreachablePeers};
use crate::wire;
use crate::wire::REPLY_TIMEOUT;
use committed_log::CommittedLog;
use directory::DaemonDir;
pub use directory::current_name;
use leader::LeaderContext;
pub use network::DaemonNetwork;
use old_batch::OldBatch;
use server::Caller;

/// Time without any connection after which a daemon that has not reached the *started* state exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time without a leader or a connection after which a started daemon exits. Its directory stays, and a client starts
/// it again. A directory whose daemon never started is removed after as long.
const ABANDONMENT_TIMEOUT: Duration = Duration::from_secs(90 * 24 * 3600);
/// Maximum time that the removal of the batch waits for active downloads to finish.
const DOWNLOAD_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Timeout for calls that a peer can answer immediately.
const PEER_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of notifications queued for a download. A download that lags further behind loses notifications.
const MAX_QUEUED_NOTIFICATIONS: usize = 4_096;

/// The state of a host daemon.
pub struct Daemon {
    directory: DaemonDir,
    /// Set if the directory is that of an earlier protocol. The daemon then only reads it.
    old_batch: Option<Arc<OldBatch>>,
    /// The host's blob cache, which its agents use too.
    cache_dir: Option<PathBuf>,
    system: Arc<dyn System>,
    network: Arc<dyn DaemonNetwork>,
    /// The transport with which this host logs in to other hosts.
    transport: Arc<dyn Transport>,
    membership: Mutex<Option<Arc<Membership>>>,
    is_started: AtomicBool,
    /// The Raft handle. Set once the daemon has started, if it is a replica.
    raft: watch::Sender<Option<Raft>>,
    raft_tasks: Mutex<JoinSet<()>>,
    result_index: Arc<Mutex<logged_results::ResultIndex>>,
    /// Set while this replica is the leader.
    leader_context: Mutex<Option<LeaderContext>>,
    /// Broadcasts the manager's encoded notifications to the downloads in progress.
    notification_sender: broadcast::Sender<Vec<u8>>,
    /// Ensures that only one upload is processed at a time.
    upload_lock: tokio::sync::Mutex<()>,
    uploaded_hashes: Mutex<uploaded_hashes::UploadedHashes>,
    /// Ensures that only one daemon is added at a time.
    membership_lock: tokio::sync::Mutex<()>,
    /// Tracks the downloads in progress, each of which holds a receiver.
    active_downloads: watch::Sender<()>,
    /// Tracks the connections from clients and from the leader, each of which holds a receiver.
    active_connections: watch::Sender<()>,
    is_removed: watch::Sender<bool>,
}

impl Daemon {
    /// Runs a daemon until it is removed or has been idle for too long. `clients` yields the connections from the user
    /// who owns the daemon.
    pub async fn run(
        directory: &Path,
        cache_dir: Option<PathBuf>,
        system: Arc<dyn System>,
        network: Arc<dyn DaemonNetwork>,
        transport: Arc<dyn Transport>,
        clients: mpsc::Receiver<BoxedStream>,
    ) -> io::Result<()> {
        let directory = DaemonDir::new(directory);
        let daemon = Arc::new(Self {
            old_batch: directory.is_old().then(|| OldBatch::open(directory.clone())).transpose()?.map(Arc::new),
            directory,
            cache_dir,
            system,
            network,
            transport,
            membership: Mutex::default(),
            is_started: AtomicBool::new(false),
            raft: watch::Sender::new(None),
            raft_tasks: Mutex::default(),
            result_index: Arc::default(),
            leader_context: Mutex::default(),
            notification_sender: broadcast::Sender::new(MAX_QUEUED_NOTIFICATIONS),
            upload_lock: tokio::sync::Mutex::default(),
            uploaded_hashes: Mutex::default(),
            membership_lock: tokio::sync::Mutex::default(),
            active_downloads: watch::Sender::new(()),
            active_connections: watch::Sender::new(()),
            is_removed: watch::Sender::new(false),
        });
        daemon.restore()?;
        // Accept connections in separate tasks, because the leader's recovery and its manager sometimes block this
        // task.
        let mut background_tasks = JoinSet::new();
        if daemon.old_batch.is_none() {
            background_tasks.spawn(boxed(Arc::clone(&daemon).restore_listener()));
        }
        background_tasks.spawn(boxed(Arc::clone(&daemon).accept_connections(clients)));
        let should_keep_directory = tokio::select! {
            never = leader::run(&daemon) => match never {},
            () = daemon.wait_for_removal() => false,
            () = daemon.wait_until_idle() => daemon.directory.is_staged() || daemon.old_batch.is_some(),
        };
        background_tasks.shutdown().await;
        lock(&daemon.raft_tasks).abort_all();
        if !should_keep_directory {
            daemon.directory.remove();
        }
        Ok(())
    }

    /// Restores the state that a previous daemon process persisted, if any.
    fn restore(&self) -> io::Result<()> {
        let Some(membership) = self.directory.read_membership()? else { return Ok(()) };
        if self.old_batch.is_some() {
            *lock(&self.membership) = Some(Arc::new(membership));
            return Ok(());
        }
        tracing::info!(batch = membership.batch_id, "the daemon has restarted");
        self.configure(membership)?;
        if self.directory.is_started() {
            self.start()?;
        }
        Ok(())
    }

    /// After a restart, listens again on the port that the peers know. If the port is in use, keeps retrying; clients
    /// are still served in the meantime.
    async fn restore_listener(self: Arc<Self>) {
        let Some(port) = self.membership().ok().and_then(|membership| Some(membership.node(membership.id)?.port))
        else {
            return;
        };
        while let Err(error) = self.network.listen(Some(Ports::new(port, port))).await {
            tracing::warn!(port, %error, "cannot listen for the other daemons");
            sleep(PEER_TIMEOUT).await;
        }
    }

    async fn accept_connections(self: Arc<Self>, mut clients: mpsc::Receiver<BoxedStream>) {
        let mut connections = JoinSet::new();
        loop {
            let (caller, stream) = tokio::select! {
                Some(stream) = clients.recv() => (Caller::Client, stream),
                (id, stream) = self.network.accept() => (Caller::Peer(id), stream),
                Some(_) = connections.join_next() => continue,
            };
            connections.spawn(boxed(server::serve(Arc::clone(&self), caller, stream)));
        }
    }

    /// Waits until the batch has been removed and the active downloads have finished or timed out.
    async fn wait_for_removal(&self) {
        let _ = self.is_removed.subscribe().wait_for(|is_removed| *is_removed).await;
        let _ = tokio::time::timeout(DOWNLOAD_GRACE_PERIOD, self.active_downloads.closed()).await;
        // Give the reply to the removal call time to be sent.
        sleep(Duration::from_millis(20)).await;
    }

    /// Waits until the daemon has had no contact with a client or a leader for too long.
    async fn wait_until_idle(&self) {
        let mut last_contact_at = Instant::now();
        loop {
            sleep(IDLE_TIMEOUT / 3).await;
            let has_leader = self.raft().is_ok_and(|raft| raft.status().borrow().leader.is_some());
            if has_leader || self.active_connections.receiver_count() > 0 {
                last_contact_at = Instant::now();
            } else if last_contact_at.elapsed() >= if self.is_started() { ABANDONMENT_TIMEOUT } else { IDLE_TIMEOUT } {
                return;
            }
        }
    }

    fn configure(&self, membership: Membership) -> io::Result<()> {
        create_private_dir_all(self.directory.path())?;
        self.network.configure(&membership)?;
        *lock(&self.membership) = Some(Arc::new(membership));
        Ok(())
    }

    fn membership(&self) -> io::Result<Arc<Membership>> {
        lock(&self.membership).clone().ok_or_else(|| io::Error::other(NO_BATCH_MESSAGE))
    }

    fn raft(&self) -> io::Result<Raft> {
        self.raft.borrow().clone().ok_or_else(|| io::Error::other("this host is not a manager replica"))
    }

    fn committed_log(&self) -> io::Result<Arc<dyn CommittedLog>> {
        match &self.old_batch {
            Some(old_batch) => Ok(old_batch.clone()),
            None => Ok(Arc::new(self.raft()?)),
        }
    }

    fn is_started(&self) -> bool {
        self.is_started.load(Ordering::Acquire)
    }

    /// Moves the daemon to the *started* state, and starts its Raft replica if it has one. Returns `true` if the daemon
    /// did not know yet that the handover was committed.
    fn start(&self) -> io::Result<bool> {
        let membership = self.membership()?;
        let mut raft_tasks = lock(&self.raft_tasks);
        if self.is_started() || self.old_batch.is_some() {
            return Ok(false);
        }
        if !self.directory.is_staged() {
            return Err(io::Error::other(NO_BATCH_MESSAGE));
        }
        let is_first_start = !self.directory.is_started();
        // Errors are harmless: without the marker, a restarted daemon just waits to be notified again.
        let _ = self.directory.mark_started();
        if membership.is_replica(membership.id) {
            let id = membership.id;
            let replicas = membership.replicas.clone();
            let seed = RandomState::new().hash_one(0);
            let environment = RaftEnvironment {
                directory: self.directory.clone(),
                system: Arc::clone(&self.system),
                network: Arc::clone(&self.network),
            };
            let (raft, tasks) =
                titan_raft::start(titan_raft::RaftConfig { id, replicas, seed }, Arc::new(environment))?;
            self.system.spawn_thread("raft", tasks.storage)?;
            raft_tasks.spawn(tasks.network);
            self.raft.send_replace(Some(raft));
        }
        let hosts: Vec<&str> = membership.nodes.iter().map(|node| node.host.as_str()).collect();
        tracing::info!(id = membership.id, ?hosts, replicas = ?membership.replicas, "the daemon has started");
        self.is_started.store(true, Ordering::Release);
        Ok(is_first_start)
    }

    async fn call_peer<T: DeserializeOwned>(&self, id: NodeId, call: &DaemonCall) -> io::Result<T> {
        let mut stream = self.network.connect(id).await?;
        wire::send(&mut stream, call).await?;
        wire::receive::<DaemonReply<T>>(&mut stream, REPLY_TIMEOUT).await?.map_err(io::Error::other)
    }

    /// Calls all other daemons concurrently, and returns those for which the call failed.
    async fn call_all_peers(self: &Arc<Self>, call: &DaemonCall) -> io::Result<UnreachablePeers> {
        let membership = self.membership()?;
        let mut calls = JoinSet::new();
        let pacer = ConnectionPacer::for_calls();
        for id in membership.ids().filter(|id| *id != membership.id) {
            let permit = pacer.acquire().await;
            let daemon = Arc::clone(self);
            let call = call.clone();
            calls.spawn(async move {
                let _permit = permit;
                (id, wire::with_timeout(PEER_TIMEOUT, daemon.call_peer::<()>(id, &call)).await)
            });
        }
        Ok(calls
            .join_all()
            .await
            .into_iter()
            .filter_map(|(id, result)| Some((id, result.err()?.to_string())))
            .collect())
    }

    /// Makes the daemon exit. Unless a download is in progress, the directory is removed immediately, because the
    /// caller stops tracking this host once it receives the reply.
    fn remove(&self) {
        self.is_removed.send_replace(true);
        if self.active_downloads.receiver_count() == 0 {
            self.directory.remove();
        }
    }

    /// Removes the batch from all hosts, and returns the hosts on which the removal succeeded.
    async fn remove_all(self: &Arc<Self>) -> io::Result<Vec<String>> {
        let membership = self.membership()?;
        let unreachable_peers = self.call_all_peers(&DaemonCall::Remove).await?;
        self.remove();
        Ok(membership
            .ids()
            .filter(|id| !unreachable_peers.contains_key(id))
            .map(|id| membership.host_name(id))
            .collect())
    }

    /// Runs blocking work on a dedicated thread.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.system.spawn_thread("blocking", Box::pin(async move { drop(sender.send(work())) }))?;
        receiver.await.map_err(io::Error::other)?
    }
}

/// Provides the Raft replica with its storage, clock and connections.
struct RaftEnvironment {
    directory: DaemonDir,
    system: Arc<dyn System>,
    network: Arc<dyn DaemonNetwork>,
}

impl titan_raft::ReplicaEnvironment for RaftEnvironment {
    fn open(&self, name: &str) -> io::Result<Arc<dyn WalStorage>> {
        let path = self.directory.path().join(name);
        let is_new = !path.exists();
        let storage = self.system.open_log(&path)?;
        if is_new {
            sync::sync(self.directory.path())?;
        }
        Ok(storage)
    }

    fn uptime(&self) -> Duration {
        self.system.uptime()
    }

    fn connect(&self, peer: NodeId) -> BoxFuture<'_, io::Result<BoxedStream>> {
        Box::pin(async move {
            let mut stream = self.network.connect(peer).await?;
            wire::send(&mut stream, &DaemonCall::Raft).await?;
            Ok(stream)
        })
    }
}
