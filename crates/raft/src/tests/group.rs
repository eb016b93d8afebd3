//! An in-memory Raft group for tests, with fault injection for the network and disks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_random::SeededRng;
use titan_wal::{MemoryStorage, WalStorage};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::watch_cell::WatchCell;
use crate::{
    BoxFuture, BoxedStream, Leadership, LogRecord, Raft, RaftConfig, RaftStatus, ReplicaEnvironment, ReplicaId,
};

/// The seed for tests that do not depend on election timing.
pub(crate) const DEFAULT_SEED: u64 = 0;
/// The simulated network latency for each chunk of a stream.
const LATENCY: Duration = Duration::from_millis(1);
const CHUNK_BYTES: usize = 64 << 10;
/// Simulated time after which a wait fails the test.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct TestDisk {
    files: WatchCell<BTreeMap<String, Arc<MemoryStorage>>>,
    /// Whether creating a new file fails.
    is_full: WatchCell<bool>,
}

impl TestDisk {
    pub(crate) fn file(&self, name: &str) -> Arc<MemoryStorage> {
        self.files.lock().entry(name.to_owned()).or_default().clone()
    }

    /// Simulates a disk that fills up: each file accepts `writes` more writes, and new files cannot be created.
    pub(crate) fn fill_after_writes(&self, writes: u32) {
        self.set_write_limit(Some(writes));
    }

    /// Makes writes succeed again after [`Self::fill_after_writes`].
    pub(crate) fn free_space(&self) {
        self.set_write_limit(None);
    }

    fn set_write_limit(&self, writes: Option<u32>) {
        *self.is_full.lock() = writes.is_some();
        for file in self.files.lock().values() {
            file.fail_after(writes);
        }
    }

    /// Simulates a power loss, in which each file keeps a random prefix of its unsynced bytes.
    pub(crate) fn lose_power(&self, rng: &mut SeededRng) {
        for file in self.files.lock().values() {
            file.simulate_power_loss(|unsynced| unsynced.truncate(rng.between(0, unsynced.len() as u64) as usize));
        }
    }
}

#[derive(Default)]
struct TestGroupNetwork {
    replicas: BTreeMap<ReplicaId, Raft>,
    /// The `(from, to)` pairs for which traffic is silently dropped.
    blocked_links: BTreeSet<(ReplicaId, ReplicaId)>,
    connection_tasks: JoinSet<()>,
}

/// The simulated machine on which a replica runs.
pub(crate) struct TestReplicaHost {
    id: ReplicaId,
    disk: Arc<TestDisk>,
    network: Arc<WatchCell<TestGroupNetwork>>,
    booted_at: Instant,
}

impl TestReplicaHost {
    /// Returns a host without peers.
    pub(crate) fn standalone(disk: Arc<TestDisk>) -> Arc<Self> {
        Arc::new(Self { id: 1, disk, network: Arc::default(), booted_at: Instant::now() })
    }
}

impl ReplicaEnvironment for TestReplicaHost {
    fn open(&self, name: &str) -> io::Result<Arc<dyn WalStorage>> {
        if *self.disk.is_full.lock() && !self.disk.files.lock().contains_key(name) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(self.disk.file(name))
    }

    fn uptime(&self) -> Duration {
        self.booted_at.elapsed()
    }

    fn connect(&self, to: ReplicaId) -> BoxFuture<'_, io::Result<BoxedStream>> {
        let from = self.id;
        let network_handle = self.network.clone();
        let mut network = self.network.lock();
        let stream = network.replicas.get(&to).cloned().map(|raft| {
            let (client, client_proxy) = tokio::io::duplex(CHUNK_BYTES);
            let (server_proxy, server) = tokio::io::duplex(CHUNK_BYTES);
            // Remove the tasks of closed connections, and propagate their panics.
            while network.connection_tasks.try_join_next().transpose().unwrap().is_some() {}
            network.connection_tasks.spawn(async move {
                let (client_reader, client_writer) = tokio::io::split(client_proxy);
                let (server_reader, server_writer) = tokio::io::split(server_proxy);
                let (serve_result, ..) = tokio::join!(
                    raft.serve(from, Box::new(server)),
                    forward(&network_handle, from, to, client_reader, server_writer),
                    forward(&network_handle, to, from, server_reader, client_writer),
                );
                assert!(!serve_result.is_err_and(|error| error.kind() == io::ErrorKind::InvalidData));
            });
            Box::new(client) as BoxedStream
        });
        Box::pin(std::future::ready(stream.ok_or(io::ErrorKind::ConnectionRefused.into())))
    }
}

/// Forwards one direction of a connection.
///
/// If a read completes while the link is blocked, forwarding stalls for [`TEST_TIMEOUT`] and then stops. It does not
/// resume when the network heals, like a TCP connection after a long outage.
async fn forward(
    network: &WatchCell<TestGroupNetwork>,
    from: ReplicaId,
    to: ReplicaId,
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(CHUNK_BYTES);
    loop {
        buffer.clear();
        let read_bytes = reader.read_buf(&mut buffer).await?;
        sleep(LATENCY).await;
        if network.lock().blocked_links.contains(&(from, to)) {
            sleep(TEST_TIMEOUT).await;
            return Ok(());
        }
        if read_bytes == 0 {
            return writer.shutdown().await;
        }
        writer.write_all(&buffer).await?;
    }
}

pub(crate) struct TestGroup {
    pub(crate) ids: Vec<ReplicaId>,
    seed: u64,
    disks: BTreeMap<ReplicaId, Arc<TestDisk>>,
    network: Arc<WatchCell<TestGroupNetwork>>,
    replica_tasks: BTreeMap<ReplicaId, JoinSet<()>>,
}

impl TestGroup {
    /// Returns a group whose replicas are not started yet.
    pub(crate) fn stopped(replica_count: usize, seed: u64) -> Self {
        // The IDs are arbitrary: neither consecutive nor sorted.
        let ids = [7, 3, 12, 40, 9][..replica_count].to_vec();
        let disks = ids.iter().map(|&id| (id, Arc::default())).collect();
        Self { ids, seed, disks, network: Arc::default(), replica_tasks: BTreeMap::new() }
    }

    pub(crate) fn running(replica_count: usize, seed: u64) -> Self {
        let mut group = Self::stopped(replica_count, seed);
        for id in group.ids.clone() {
            group.start(id);
        }
        group
    }

    pub(crate) fn start(&mut self, id: ReplicaId) {
        let host = TestReplicaHost {
            id,
            disk: self.disks[&id].clone(),
            network: self.network.clone(),
            booted_at: Instant::now(),
        };
        let config = RaftConfig { id, replicas: self.ids.clone(), seed: self.seed };
        let (raft, tasks) = crate::start(config, Arc::new(host)).unwrap();
        self.network.lock().replicas.insert(id, raft);
        self.replica_tasks.insert(id, [tasks.storage, tasks.network].into_iter().collect());
    }

    /// Stops a replica, and fails if it has panicked.
    pub(crate) async fn kill(&mut self, id: ReplicaId) {
        self.network.lock().replicas.remove(&id);
        let Some(mut tasks) = self.replica_tasks.remove(&id) else { return };
        tasks.abort_all();
        while let Some(result) = tasks.join_next().await {
            assert!(!result.is_err_and(|error| error.is_panic()), "replica {id} has panicked");
        }
    }

    pub(crate) fn running_ids(&self) -> Vec<ReplicaId> {
        self.replica_tasks.keys().copied().collect()
    }

    pub(crate) fn disk(&self, id: ReplicaId) -> &TestDisk {
        &self.disks[&id]
    }

    pub(crate) fn raft(&self, id: ReplicaId) -> Raft {
        self.network.lock().replicas[&id].clone()
    }

    pub(crate) fn status(&self, id: ReplicaId) -> RaftStatus {
        self.raft(id).status().borrow().clone()
    }

    pub(crate) fn block_link(&self, from: ReplicaId, to: ReplicaId) {
        self.network.lock().blocked_links.insert((from, to));
    }

    pub(crate) fn isolate(&self, id: ReplicaId) {
        self.network.lock().blocked_links.extend(self.ids.iter().flat_map(|&other| [(id, other), (other, id)]));
    }

    /// Unblocks all links.
    pub(crate) fn heal(&self) {
        self.network.lock().blocked_links.clear();
    }

    /// Waits until any running replica becomes the leader of a new term.
    pub(crate) async fn next_leader(&self) -> (ReplicaId, Leadership) {
        let rafts: Vec<_> = self.running_ids().into_iter().map(|id| (id, self.raft(id))).collect();
        let mut futures: Vec<_> =
            rafts.iter().map(|(id, raft)| Box::pin(async { (*id, raft.wait_for_leadership().await) })).collect();
        let first_leader = std::future::poll_fn(|context| {
            let mut polls = futures.iter_mut().map(|future| future.as_mut().poll(context));
            polls.find(std::task::Poll::is_ready).unwrap_or(std::task::Poll::Pending)
        });
        with_test_timeout(first_leader).await
    }

    pub(crate) async fn wait_for(&self, id: ReplicaId, condition: impl FnMut(&RaftStatus) -> bool) {
        with_test_timeout(self.raft(id).status().wait_for(condition)).await.unwrap();
    }

    /// Waits until all running replicas have caught up with `leader`, and returns the leader's committed records.
    pub(crate) async fn converge(&self, leader: ReplicaId) -> Vec<LogRecord> {
        let committed = self.status(leader).committed_count;
        let records = self.committed_records(leader);
        for id in self.running_ids() {
            self.wait_for(id, |status| status.committed_count >= committed).await;
            assert!(self.committed_records(id).starts_with(&records), "the log of replica {id} differs");
        }
        records
    }

    /// Returns the committed records, excluding the empty entry that starts each term.
    pub(crate) fn committed_records(&self, id: ReplicaId) -> Vec<LogRecord> {
        self.committed_entries(id, 0).into_iter().filter(|record| !record.header.is_empty()).collect()
    }

    /// Returns the committed entries from the zero-based `start_position`, including the empty ones.
    pub(crate) fn committed_entries(&self, id: ReplicaId, start_position: usize) -> Vec<LogRecord> {
        let raft = self.raft(id);
        let mut entries = Vec::new();
        loop {
            let batch = raft.read((start_position + entries.len()) as u64, 4 << 10).unwrap();
            if batch.is_empty() {
                return entries;
            }
            entries.extend(
                batch.iter().map(|entry| LogRecord { header: entry.header.clone(), body: entry.body().unwrap() }),
            );
        }
    }
}

impl Drop for TestGroup {
    fn drop(&mut self) {
        // Break the reference cycle between the network and the replicas.
        let network = std::mem::take(&mut *self.network.lock());
        drop(network);
    }
}

pub(crate) async fn with_test_timeout<T>(future: impl Future<Output = T>) -> T {
    timeout(TEST_TIMEOUT, future).await.expect("timed out in simulated time")
}

/// Returns a record whose header is `number` and whose body is empty.
pub(crate) fn small_record(number: usize) -> LogRecord {
    record_with_body(number, 0)
}

/// Returns a record whose header is `number` and whose body is `body_bytes` long.
pub(crate) fn record_with_body(number: usize, body_bytes: usize) -> LogRecord {
    LogRecord { header: number.to_string().into(), body: vec![number as u8; body_bytes].into() }
}

/// Proposes records and waits until they are committed. Fails if the leadership is lost first.
pub(crate) async fn commit(leadership: &Leadership, records: &[LogRecord]) -> Result<(), Arc<io::Error>> {
    let sequence = leadership.propose(records.to_vec());
    let mut committed = leadership.committed();
    let commit_wait = committed.wait_for(|committed| !committed.as_ref().is_ok_and(|&latest| latest < sequence));
    with_test_timeout(commit_wait).await.unwrap().clone().map(drop)
}
