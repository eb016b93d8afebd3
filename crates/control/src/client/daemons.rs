//! Starts and configures the daemons for a handover, which moves a batch from the local machine to its hosts.
//!
//! Until a daemon is *staged* (has persisted its configuration), it removes its files and exits when the client
//! disconnects.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Ports};
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_launch::{DirectTransport, Transport};
use titan_platform::sync::lock;
use titan_proto::message::TransferSample;
use titan_store::detached::DetachRecord;
use titan_system::{boxed, now_ms};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::placement::{ConnectivityMatrix, ReplicaPlacement};
use super::upload_reporter::UploadReporter;
use crate::certificates::CertificateAuthority;
use crate::connection::{CallError, DaemonConnection, DaemonConnector, daemon_name};
use crate::daemon_hosts::{daemon_hosts, login_nodes};
use crate::membership::{DaemonNode, Membership, NodeId};
use crate::protocol::{DaemonCall, ListenerInfo};
use crate::transfer::UploadEntry;
use crate::wire;

/// Clock skew above which the user is warned.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of calls in progress. A call can list all hosts, so many of them would time out on a slow link.
const MAX_CONCURRENT_CALLS: usize = 16;

/// A callback that shows a message to the user.
pub type ReportFn<'r> = &'r mut dyn FnMut(&str);

pub(super) enum UploadError {
    /// Another upload can continue where this one stopped.
    ConnectionLost(Error),
    /// A file has changed, for example because a task's output has replaced it.
    FileChanged(Error),
    Failed(Error),
}

impl<E: Into<Error>> From<E> for UploadError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl UploadError {
    pub(super) fn into_error(self) -> Error {
        let (Self::ConnectionLost(error) | Self::FileChanged(error) | Self::Failed(error)) = self;
        error
    }
}

/// The daemons that were started successfully, ordered by node ID.
pub(super) struct DaemonSet {
    handles: Vec<DaemonHandle>,
    /// Also keeps ssh's control sockets open.
    connector: DaemonConnector,
    /// The random number from which the daemons' names are derived.
    secret: u64,
    /// The daemons that were chosen as manager replicas. Empty until [`Self::configure`] has run.
    replicas: Vec<NodeId>,
    connectivity: ConnectivityMatrix,
}

/// The client's connection to one daemon, and what it learned while starting the daemon.
pub(super) struct DaemonHandle {
    host: Host,
    pub(super) connection: Arc<Mutex<DaemonConnection>>,
    /// Sends keepalives, so that the daemon does not time out while the handover waits for tasks or for other hosts.
    _keepalive: JoinSet<()>,
    /// Size of the agent binary if it had to be uploaded, and otherwise 0.
    agent_binary_upload_bytes: u64,
    listener: ListenerInfo,
    /// How far the host's clock is ahead of the local one.
    clock_skew_ms: i128,
}

/// The connectivity between hosts, and the manager replicas that a detached batch would use.
#[derive(Debug)]
pub struct ConnectivitySurvey {
    /// Each host, paired with the hosts to which it cannot connect.
    pub unreachable_peers: Vec<(String, Vec<String>)>,
    pub manager_host_names: Vec<String>,
}

/// Checks which hosts can connect to each other. Starts temporary daemons for the check, and then removes them.
pub async fn survey_connectivity(cluster: &Cluster, report: ReportFn<'_>) -> Result<ConnectivitySurvey, Error> {
    let mut daemons = DaemonSet::start(&(Arc::new(DirectTransport) as _), cluster, None, report).await?;
    let survey = async {
        daemons.configure("survey", &ReplicaPlacement::Default, report).await?;
        daemons.probe(&daemons.connectivity.unprobed_ids().collect::<Vec<_>>()).await
    };
    let survey_result = survey.await;
    daemons.remove().await;
    survey_result?;
    let connectivity = &daemons.connectivity;
    let host_name = |id: NodeId| connectivity.host_name(id).to_owned();
    let unreachable_peers = connectivity
        .unreachable_peers
        .iter()
        .map(|(id, peers)| (host_name(*id), peers.keys().copied().map(host_name).collect()));
    Ok(ConnectivitySurvey {
        unreachable_peers: unreachable_peers.collect(),
        manager_host_names: daemons.replicas.iter().copied().map(host_name).collect(),
    })
}

impl DaemonSet {
    /// Starts a daemon on each eligible host, and reports the hosts on which that fails. The progress of uploads is
    /// published in `batch_dir`.
    pub(super) async fn start(
        transport: &Arc<dyn Transport>,
        cluster: &Cluster,
        batch_dir: Option<&Path>,
        report: ReportFn<'_>,
    ) -> Result<Self, Error> {
        let hosts = daemon_hosts(cluster);
        let connector = DaemonConnector::new(transport, hosts.clone(), &cluster.ssh)?;
        // A new secret gives each handover unique daemon names, which cannot collide with the leftovers of an earlier
        // handover on a host that was unreachable during cleanup.
        let secret = RandomState::new().hash_one(0);
        let mut start_tasks = JoinSet::new();
        for (index, host) in hosts.into_iter().enumerate() {
            let connector = connector.clone();
            let ports = cluster.scheduler.ports;
            start_tasks.spawn(async move {
                (index, host.name.clone(), DaemonHandle::start(&connector, host, secret, ports).await)
            });
        }
        let mut results = tokio::select! {
            biased;
            results = start_tasks.join_all() => results,
            never = report_executable_uploads(&connector, batch_dir, report) => match never {},
        };
        let mut handles = Vec::new();
        results.sort_by_key(|(index, ..)| *index);
        for (_, host_name, result) in results {
            match result {
                Ok(handle) => {
                    if let Some(warning) = handle.clock_skew_warning() {
                        report(&warning);
                    }
                    handles.push(handle);
                }
                Err(error) => report(&format!("{}: {}", printable(&host_name), Error::from(error))),
            }
        }
        if handles.is_empty() {
            return Err(Error::hosts("no usable workers: no host can run the detached batch"));
        }
        let connectivity = ConnectivityMatrix {
            hosts: handles.iter().map(|handle| handle.host.name.clone()).collect(),
            unreachable_peers: BTreeMap::new(),
        };
        Ok(Self { handles, connector, secret, replicas: Vec::new(), connectivity })
    }

    /// Issues certificates, checks which daemons reach each other, and chooses the replicas.
    pub(super) async fn configure(
        &mut self,
        batch_id: &str,
        placement: &ReplicaPlacement,
        report: ReportFn<'_>,
    ) -> Result<(), Error> {
        let authority = CertificateAuthority::new()?;
        let identities = self.connectivity.ids().map(|id| authority.issue(id)).collect::<Result<Vec<_>, _>>()?;
        let nodes: Vec<DaemonNode> = self
            .handles
            .iter()
            .zip(&identities)
            .map(|(handle, identity)| handle.to_node(self.secret, &identity.certificate))
            .collect();
        let configure_call = |id: NodeId, replicas: &[NodeId]| {
            let batch_id = batch_id.to_owned();
            let nodes = nodes.clone();
            let replicas = replicas.to_vec();
            let ca_certificate = authority.certificate.clone();
            let private_key = identities[usize::from(id) - 1].key.clone();
            DaemonCall::Configure(Box::new(Membership { batch_id, id, nodes, replicas, ca_certificate, private_key }))
        };
        // The replicas depend on the result of the probe, so configure the daemons without any replicas first.
        self.call_all::<()>(|id| configure_call(id, &[])).await?;
        while let ids @ [_, ..] = &self.connectivity.next_probes(placement)?[..] {
            self.probe(ids).await?;
        }
        let replicas = self.connectivity.choose_replicas(placement)?;
        self.call_all::<()>(|id| configure_call(id, &replicas)).await?;
        self.replicas = replicas;
        for id in self.connectivity.ids() {
            if let Some(error) = self.replica_connection_error(id) {
                report(&printable(&format!(
                    "{} runs no tasks until the manager replicas can connect to it: {error} (if a firewall blocks them, set \
                     [scheduler] ports to an open port; behind NAT, set the host's 'advertise' key)",
                    self.connectivity.host_name(id)
                )));
            }
        }
        if let ([only_replica], [_, _, ..]) = (&self.replicas[..], &self.handles[..]) {
            let host = printable(self.connectivity.host_name(*only_replica));
            report(&format!(
                "{host} is the only manager replica: there is no failover, so the batch pauses whenever that host is down"
            ));
        }
        if self.replicas.len() == 2 {
            report("with two manager replicas, the batch pauses whenever either is down; failover needs three");
        }
        Ok(())
    }

    /// Makes the given daemons try to connect to all others, and records the results.
    async fn probe(&mut self, ids: &[NodeId]) -> Result<(), Error> {
        let replies = self.call_each(ids.iter().copied(), |_| DaemonCall::Probe).await;
        for (id, reply) in replies {
            let unreachable_peers = reply.map_err(|error| self.call_error(id, &error))?;
            self.connectivity.unreachable_peers.insert(id, unreachable_peers);
        }
        Ok(())
    }

    fn call_error(&self, id: NodeId, error: &CallError) -> Error {
        host_error(&self.handles[usize::from(id) - 1].host, error)
    }

    /// Returns the first error that any replica got when connecting to daemon `id`.
    fn replica_connection_error(&self, id: NodeId) -> Option<&String> {
        self.replicas.iter().find_map(|replica| self.connectivity.connection_error(*replica, id))
    }

    /// Returns the hosts whose daemon every replica can reach, so that any leader can take over their running tasks.
    /// For a Slurm node, that is the daemon on its login node.
    pub(super) fn reachable_hosts(&self, cluster: &Cluster) -> Vec<String> {
        let ids = self.connectivity.ids().filter(|id| self.replica_connection_error(*id).is_none());
        let reachable_daemon_hosts: Vec<&str> = ids.map(|id| self.connectivity.host_name(id)).collect();
        let login_nodes_by_host = login_nodes(cluster);
        let is_reachable = |name: &&str| {
            reachable_daemon_hosts.contains(&login_nodes_by_host.get(*name).map_or(name, |login| &login.name))
        };
        cluster.names().filter(is_reachable).map(str::to_owned).collect()
    }

    /// Returns the host of the replica that receives uploads and copies them to the other replicas.
    pub(super) fn first_replica_host(&self) -> &str {
        self.connectivity.host_name(self.replicas[0])
    }

    /// Uploads files to the first replica. Returns the number of bytes sent to it so far.
    pub(super) async fn upload(
        &mut self,
        entries: &[UploadEntry],
        on_progress: impl FnMut(TransferSample),
    ) -> Result<u64, UploadError> {
        let DaemonHandle { host, connection, .. } = &self.handles[usize::from(self.replicas[0]) - 1];
        let mut connection = connection.lock().await;
        let traffic = self.connector.pace(&mut connection).await.map_err(|error| host_error(host, &error))?;
        let link = &mut connection.link;
        let mut stream = tokio::io::join(&mut *link.reader, &mut *link.writer);
        match self.connector.upload(&mut stream, entries, on_progress).await {
            Ok(()) => Ok(lock(&traffic).sent_bytes),
            Err(error) if wire::is_connection_lost(&error) => {
                let message = format!("{}: connection lost during the upload: {error}", printable(&host.name));
                Err(UploadError::ConnectionLost(Error::local(message)))
            }
            Err(error) if entries.iter().any(UploadEntry::has_changed) => {
                Err(UploadError::FileChanged(host_error(host, &error)))
            }
            Err(error) => Err(host_error(host, &error).into()),
        }
    }

    /// Returns the size of the agent upload to each host.
    pub(super) fn agent_binary_upload_bytes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.handles.iter().map(|handle| (handle.host.name.as_str(), handle.agent_binary_upload_bytes))
    }

    /// Persists the configuration on all daemons. Returns the record that must be written to commit the handover.
    pub(super) async fn stage(&mut self, cluster: &Cluster) -> Result<DetachRecord, Error> {
        self.call_all::<()>(|_| DaemonCall::Stage).await?;
        Ok(self.detach_record(cluster))
    }

    /// Returns the record with which a client can find these daemons later.
    pub(super) fn detach_record(&self, cluster: &Cluster) -> DetachRecord {
        let hosts_by_role = |is_replica: bool| {
            let handles =
                self.connectivity.ids().zip(&self.handles).filter(|(id, _)| self.replicas.contains(id) == is_replica);
            handles.map(|(_, handle)| handle.host.clone()).collect()
        };
        let replicas = hosts_by_role(true);
        let workers = hosts_by_role(false);
        let ssh = cluster.ssh.clone();
        DetachRecord {
            replicas,
            workers,
            ssh,
            secret: self.secret,
            adopted_id: None,
            protocol_version: titan_proto::PROTOCOL_VERSION,
        }
    }

    /// Notifies the daemons that the handover is committed.
    pub(super) async fn activate(&mut self) -> Result<(), Error> {
        self.call_all::<bool>(|_| DaemonCall::Start).await.map(drop)
    }

    /// Removes all daemons. Returns the hosts on which the removal failed, which may still have files.
    pub(super) async fn remove(&mut self) -> Vec<String> {
        let replies = self.call_each::<()>(self.connectivity.ids(), |_| DaemonCall::Remove).await;
        let failures = replies.into_iter().filter(|(_, reply)| reply.is_err());
        failures.map(|(id, _)| self.connectivity.host_name(id).to_owned()).collect()
    }

    pub(super) fn host_names(&self) -> Vec<String> {
        self.connectivity.hosts.clone()
    }

    /// Calls all daemons concurrently, and returns the first error after all calls have finished.
    async fn call_all<T: DeserializeOwned + Send + 'static>(
        &mut self,
        make_call: impl Fn(NodeId) -> DaemonCall,
    ) -> Result<Vec<T>, Error> {
        let replies = self.call_each(self.connectivity.ids(), make_call).await;
        replies.into_iter().map(|(id, reply)| reply.map_err(|error| self.call_error(id, &error))).collect()
    }

    /// Calls the given daemons concurrently, and returns each daemon's reply, ordered by node ID.
    async fn call_each<T: DeserializeOwned + Send + 'static>(
        &mut self,
        ids: impl Iterator<Item = NodeId>,
        make_call: impl Fn(NodeId) -> DaemonCall,
    ) -> Vec<(NodeId, Result<T, CallError>)> {
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS));
        let mut calls = JoinSet::new();
        for id in ids {
            let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
            let connection = Arc::clone(&self.handles[usize::from(id) - 1].connection);
            let call = make_call(id);
            calls.spawn(async move {
                let reply = connection.lock().await.call(&call).await;
                drop(permit);
                (id, reply)
            });
        }
        let mut replies = calls.join_all().await;
        replies.sort_by_key(|(id, _)| *id);
        replies
    }
}

impl DaemonHandle {
    /// Starts the daemon on `host`, and makes it listen on one of `ports`. The daemon's name is derived from `secret`.
    pub(super) async fn start(
        connector: &DaemonConnector,
        host: Host,
        secret: u64,
        ports: Option<Ports>,
    ) -> Result<Self, CallError> {
        let mut connection = connector.connect(&host, &daemon_name(secret, &host.name)).await?;
        let advertised_ports =
            host.advertise.as_ref().and_then(|advertise| advertise.port).map(|port| Ports::new(port, port));
        let listener: ListenerInfo = connection.call(&DaemonCall::Listen { ports: ports.or(advertised_ports) }).await?;
        let clock_skew_ms = i128::from(listener.now_ms) - i128::from(now_ms());
        let agent_binary_upload_bytes = connection.link.stats.sent_bytes.unwrap_or(0);
        let connection = Arc::new(Mutex::new(connection));
        let mut keepalive = JoinSet::new();
        keepalive.spawn(boxed(send_keepalives(Arc::clone(&connection))));
        Ok(Self { host, connection, _keepalive: keepalive, agent_binary_upload_bytes, listener, clock_skew_ms })
    }

    /// Returns the description of this daemon that its peers need in order to connect to it.
    pub(super) fn to_node(&self, secret: u64, certificate: &[u8]) -> DaemonNode {
        let ListenerInfo { addresses, port, .. } = &self.listener;
        let addresses = match self.host.advertise.clone() {
            Some(advertise) => vec![(advertise.host, advertise.port.unwrap_or(*port))],
            None => addresses.iter().map(|address| (address.to_string(), *port)).collect(),
        };
        DaemonNode {
            host: self.host.name.clone(),
            daemon_name: daemon_name(secret, &self.host.name),
            addresses,
            port: *port,
            certificate: certificate.to_vec(),
            dedicated_ca_certificate: None,
        }
    }

    fn clock_skew_warning(&self) -> Option<String> {
        format_skew_warning(&self.host.name, self.clock_skew_ms)
    }
}

async fn report_executable_uploads(connector: &DaemonConnector, batch_dir: Option<&Path>, report: ReportFn<'_>) -> ! {
    let mut reporter = UploadReporter::new(Instant::now(), batch_dir);
    loop {
        sleep(UPLOAD_POLL_INTERVAL).await;
        if let Some(sample) = connector.take_executable_upload_sample()
            && let Some(progress) = reporter.add(Instant::now(), sample)
        {
            report(&format!("uploading the titan executable: {progress}"));
        }
    }
}

async fn send_keepalives(connection: Arc<Mutex<DaemonConnection>>) {
    loop {
        sleep(KEEPALIVE_INTERVAL).await;
        if wire::send(&mut *connection.lock().await.link.writer, &DaemonCall::KeepAlive).await.is_err() {
            return;
        }
    }
}

fn format_skew_warning(host_name: &str, skew_ms: i128) -> Option<String> {
    let skew = Duration::from_secs((skew_ms.unsigned_abs() / 1000) as u64);
    let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
    if skew <= MAX_CLOCK_SKEW {
        return None;
    }
    Some(format!(
        "clock skew: the clock of {} is {} {direction} the local one; the batch is not affected, but times in logs and \
             reports may be wrong",
        printable(host_name),
        human_duration(skew)
    ))
}

fn host_error(host: &Host, error: &dyn std::error::Error) -> Error {
    Error::local(format!("{}: {error}", printable(&host.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_clock_skew_is_reported_with_direction() {
        let limit_ms = MAX_CLOCK_SKEW.as_millis() as i128;
        assert_eq!([0, limit_ms, -limit_ms].map(|skew_ms| format_skew_warning("a", skew_ms)), [None, None, None]);
        assert!(format_skew_warning("a", limit_ms + 1_000).unwrap().contains(" ahead of the local one"));
        assert!(format_skew_warning("a", -limit_ms - 1_000).unwrap().contains(" behind the local one"));
        assert!(format_skew_warning("a", u64::MAX.into()).unwrap().starts_with("clock skew: the clock of a is "));
    }
}
