//! A Raft group in memory, with a network and disks that fail on request.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_random::Random;
use titan_wal::{MemoryStorage, Storage};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::signal::Signal;
use crate::{BoxFuture, Config, Environment, Leadership, Raft, Record, ReplicaId, State, Stream};

/// Delay of each chunk of a stream.
const LATENCY: Duration = Duration::from_millis(1);
const CHUNK_BYTES: usize = 64 << 10;
/// Simulated time after which a wait fails the test.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Disk {
    files: Signal<BTreeMap<String, Arc<MemoryStorage>>>,
    is_full: Signal<bool>,
}

impl Disk {
    pub(crate) fn file(&self, name: &str) -> Arc<MemoryStorage> {
        self.files.lock().entry(name.to_owned()).or_default().clone()
    }

    /// Lets each file accept that many more writes, and refuses new files. `None` frees the disk.
    pub(crate) fn fill_after(&self, writes: Option<u32>) {
        *self.is_full.lock() = writes.is_some();
        self.files.lock().values().for_each(|file| file.fail_after(writes));
    }

    pub(crate) fn lose_power(&self, random: &mut Random) {
        for file in self.files.lock().values() {
            file.lose_power(|unsynced| unsynced.truncate(random.between(0, unsynced.len() as u64) as usize));
        }
    }
}

#[derive(Default)]
struct Network {
    running: BTreeMap<ReplicaId, Raft>,
    /// Directions in which bytes vanish.
    blocked: BTreeSet<(ReplicaId, ReplicaId)>,
    tasks: JoinSet<()>,
}

pub(crate) struct Host {
    id: ReplicaId,
    disk: Arc<Disk>,
    network: Arc<Signal<Network>>,
    boot: Instant,
}

impl Host {
    /// Returns a host without peers.
    pub(crate) fn alone(disk: Arc<Disk>) -> Arc<Self> {
        Arc::new(Self { id: 1, disk, network: Arc::default(), boot: Instant::now() })
    }
}

impl Environment for Host {
    fn open(&self, name: &str) -> io::Result<Arc<dyn Storage>> {
        if *self.disk.is_full.lock() && !self.disk.files.lock().contains_key(name) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(self.disk.file(name))
    }

    fn uptime(&self) -> Duration {
        self.boot.elapsed()
    }

    fn connect(&self, to: ReplicaId) -> BoxFuture<'_, io::Result<Stream>> {
        let from = self.id;
        let shared = self.network.clone();
        let mut network = self.network.lock();
        let stream = network.running.get(&to).cloned().map(|raft| {
            let (client, near) = tokio::io::duplex(CHUNK_BYTES);
            let (far, server) = tokio::io::duplex(CHUNK_BYTES);
            while network.tasks.try_join_next().transpose().unwrap().is_some() {}
            network.tasks.spawn(async move {
                let (near_reader, near_writer) = tokio::io::split(near);
                let (far_reader, far_writer) = tokio::io::split(far);
                let (served, ..) = tokio::join!(
                    raft.serve(from, Box::new(server)),
                    forward(&shared, from, to, near_reader, far_writer),
                    forward(&shared, to, from, far_reader, near_writer),
                );
                assert!(!served.is_err_and(|error| error.kind() == io::ErrorKind::InvalidData));
            });
            Box::new(client) as Stream
        });
        Box::pin(std::future::ready(stream.ok_or(io::ErrorKind::ConnectionRefused.into())))
    }
}

/// Copies one direction of a connection. Once it is blocked it stays silent, as TCP does after a long outage.
async fn forward(
    network: &Signal<Network>,
    from: ReplicaId,
    to: ReplicaId,
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(CHUNK_BYTES);
    loop {
        buffer.clear();
        let count = reader.read_buf(&mut buffer).await?;
        sleep(LATENCY).await;
        if network.lock().blocked.contains(&(from, to)) {
            sleep(PATIENCE).await;
            return Ok(());
        }
        if count == 0 {
            return writer.shutdown().await;
        }
        writer.write_all(&buffer).await?;
    }
}

pub(crate) struct Group {
    pub(crate) ids: Vec<ReplicaId>,
    seed: u64,
    disks: BTreeMap<ReplicaId, Arc<Disk>>,
    network: Arc<Signal<Network>>,
    processes: BTreeMap<ReplicaId, JoinSet<()>>,
}

impl Group {
    /// Returns a group whose replicas are not started yet.
    pub(crate) fn stopped(size: usize, seed: u64) -> Self {
        let ids = [7, 3, 12, 40, 9][..size].to_vec();
        let disks = ids.iter().map(|&id| (id, Arc::default())).collect();
        Self { ids, seed, disks, network: Arc::default(), processes: BTreeMap::new() }
    }

    pub(crate) fn running(size: usize, seed: u64) -> Self {
        let mut group = Self::stopped(size, seed);
        group.ids.clone().into_iter().for_each(|id| group.start(id));
        group
    }

    pub(crate) fn start(&mut self, id: ReplicaId) {
        let host = Host { id, disk: self.disks[&id].clone(), network: self.network.clone(), boot: Instant::now() };
        let config = Config { id, replicas: self.ids.clone(), seed: self.seed };
        let (raft, tasks) = crate::start(config, Arc::new(host)).unwrap();
        self.network.lock().running.insert(id, raft);
        self.processes.insert(id, [tasks.storage, tasks.network].into_iter().collect());
    }

    /// Stops a replica, and fails if it has panicked.
    pub(crate) async fn kill(&mut self, id: ReplicaId) {
        self.network.lock().running.remove(&id);
        let Some(mut process) = self.processes.remove(&id) else { return };
        process.abort_all();
        while let Some(result) = process.join_next().await {
            assert!(!result.is_err_and(|error| error.is_panic()), "replica {id} has panicked");
        }
    }

    pub(crate) fn running_ids(&self) -> Vec<ReplicaId> {
        self.processes.keys().copied().collect()
    }

    pub(crate) fn disk(&self, id: ReplicaId) -> &Disk {
        &self.disks[&id]
    }

    pub(crate) fn raft(&self, id: ReplicaId) -> Raft {
        self.network.lock().running[&id].clone()
    }

    pub(crate) fn state(&self, id: ReplicaId) -> State {
        self.raft(id).state().borrow().clone()
    }

    pub(crate) fn block(&self, from: ReplicaId, to: ReplicaId) {
        self.network.lock().blocked.insert((from, to));
    }

    pub(crate) fn isolate(&self, id: ReplicaId) {
        self.network.lock().blocked.extend(self.ids.iter().flat_map(|&other| [(id, other), (other, id)]));
    }

    pub(crate) fn heal(&self) {
        self.network.lock().blocked.clear();
    }

    /// Waits for the next leadership of any running replica.
    pub(crate) async fn next_leader(&self) -> (ReplicaId, Leadership) {
        let rafts: Vec<_> = self.running_ids().into_iter().map(|id| (id, self.raft(id))).collect();
        let mut waits: Vec<_> = rafts.iter().map(|(id, raft)| Box::pin(async { (*id, raft.lead().await) })).collect();
        let first = std::future::poll_fn(|context| {
            let mut polls = waits.iter_mut().map(|wait| wait.as_mut().poll(context));
            polls.find(std::task::Poll::is_ready).unwrap_or(std::task::Poll::Pending)
        });
        patiently(first).await
    }

    pub(crate) async fn wait_for(&self, id: ReplicaId, condition: impl FnMut(&State) -> bool) {
        patiently(self.raft(id).state().wait_for(condition)).await.unwrap();
    }

    /// Waits until all running replicas have committed what `leader` has, and returns those records.
    pub(crate) async fn converge(&self, leader: ReplicaId) -> Vec<Record> {
        let committed = self.state(leader).committed;
        let records = self.records(leader);
        for id in self.running_ids() {
            self.wait_for(id, |state| state.committed >= committed).await;
            assert!(self.records(id).starts_with(&records), "the log of replica {id} differs");
        }
        records
    }

    /// Returns the committed records, without the entries that start terms.
    pub(crate) fn records(&self, id: ReplicaId) -> Vec<Record> {
        self.entries(id, 0).into_iter().filter(|record| !record.header.is_empty()).collect()
    }

    pub(crate) fn entries(&self, id: ReplicaId, from: usize) -> Vec<Record> {
        let raft = self.raft(id);
        let mut records = Vec::new();
        loop {
            let batch = raft.read((from + records.len()) as u64, 4 << 10).unwrap();
            if batch.is_empty() {
                return records;
            }
            records
                .extend(batch.iter().map(|entry| Record { header: entry.header.clone(), body: entry.body().unwrap() }));
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // The network and the replicas refer to each other.
        let network = std::mem::take(&mut *self.network.lock());
        drop(network);
    }
}

pub(crate) async fn patiently<T>(future: impl Future<Output = T>) -> T {
    timeout(PATIENCE, future).await.expect("the condition is never met")
}

pub(crate) fn record(number: usize, body_bytes: usize) -> Record {
    Record { header: number.to_string().into(), body: vec![number as u8; body_bytes].into() }
}

/// Proposes records and waits until they are committed.
pub(crate) async fn commit(leadership: &Leadership, records: &[Record]) -> Result<(), Arc<io::Error>> {
    let sequence = leadership.propose(records.to_vec());
    let mut committed = leadership.committed();
    let outcome = committed.wait_for(|committed| !committed.as_ref().is_ok_and(|&latest| latest < sequence));
    patiently(outcome).await.unwrap().clone().map(drop)
}
