//! Starts and configures the daemons for a handover. Until they are staged, they remove themselves once the client is gone.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Ports};
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_launch::{Direct, Transport};
use titan_store::detached::{Detached, Protocol};
use titan_store::now_ms;
use titan_store::system::boxed;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::placement::{Connectivity, Placement};
use crate::certificates::Authority;
use crate::connection::{CallError, Connection, Connector, daemon_name};
use crate::daemon_hosts::{daemon_hosts, login_nodes};
use crate::membership::{Membership, Node, NodeId};
use crate::protocol::{Call, Listening};
use crate::transfer::Source;
use crate::wire;

/// Difference between two wall clocks from which on the user is told.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Receives messages for the user.
pub type Report<'r> = &'r mut dyn FnMut(&str);

/// The daemons that could be started, in the order of their node IDs.
pub(super) struct Daemons {
    members: Vec<Member>,
    /// Keeps ssh's control sockets.
    _connector: Connector,
    secret: u64,
    replicas: Vec<NodeId>,
    connectivity: Connectivity,
}

pub(super) struct Member {
    host: Host,
    pub(super) connection: Arc<Mutex<Connection>>,
    /// Keeps the daemon from timing out while the handover waits for tasks or for other hosts.
    _keepalive: JoinSet<()>,
    /// Size of the agent, if it had to be uploaded.
    sent_bytes: u64,
    listening: Listening,
    /// How far the host's clock is ahead of the local one.
    skew_ms: i128,
}

/// Which hosts would manage a detached batch.
#[derive(Debug)]
pub struct Survey {
    /// Each host, with the others to which it cannot connect.
    pub unreachable: Vec<(String, Vec<String>)>,
    pub replicas: Vec<String>,
}

/// Finds out which hosts can connect to each other, and leaves nothing on them.
pub async fn survey(cluster: &Cluster, report: Report<'_>) -> Result<Survey, Error> {
    let mut daemons = Daemons::start(&(Arc::new(Direct) as _), cluster, report).await?;
    let configured = daemons.configure("survey", &Placement::Default, report).await;
    daemons.remove().await;
    configured?;
    let connectivity = &daemons.connectivity;
    let name = |id: NodeId| connectivity.host(id).to_owned();
    let unreachable = connectivity
        .ids()
        .zip(&connectivity.unreached)
        .map(|(id, to)| (name(id), to.keys().copied().map(name).collect()));
    Ok(Survey { unreachable: unreachable.collect(), replicas: daemons.replicas.iter().copied().map(name).collect() })
}

impl Daemons {
    /// Starts a daemon on each host that can have one, and reports the others.
    pub(super) async fn start(
        transport: &Arc<dyn Transport>,
        cluster: &Cluster,
        report: Report<'_>,
    ) -> Result<Self, Error> {
        let hosts = daemon_hosts(cluster);
        // Each handover has its own names, so it never meets what an earlier one has left on an unreachable host.
        let connector = Connector::new(transport, hosts.clone(), &cluster.ssh)?;
        let secret = RandomState::new().hash_one(0);
        let mut starts = JoinSet::new();
        for (index, host) in hosts.into_iter().enumerate() {
            let connector = connector.clone();
            let ports = cluster.scheduler.ports;
            starts
                .spawn(async move { (index, host.name.clone(), Member::start(&connector, host, secret, ports).await) });
        }
        let mut started = starts.join_all().await;
        let mut members = Vec::new();
        titan_collections::sort_by_key(&mut started, |(index, ..)| *index);
        for (_, name, member) in started {
            match member {
                Ok(member) => {
                    member.describe_skew().into_iter().for_each(|warning| report(&warning));
                    members.push(member);
                }
                Err(error) => report(&format!("{}: {}", printable(&name), Error::from(error))),
            }
        }
        if members.is_empty() {
            let error = Error::hosts("no usable workers: no host can run the detached batch");
            return Err(error.with_hint("for details, run 'titan hosts' with the same host options"));
        }
        let connectivity = Connectivity {
            hosts: members.iter().map(|member| member.host.name.clone()).collect(),
            unreached: Vec::new(),
        };
        Ok(Self { members, _connector: connector, secret, replicas: Vec::new(), connectivity })
    }

    /// Issues certificates, checks which daemons reach each other, and chooses the replicas.
    pub(super) async fn configure(
        &mut self,
        batch: &str,
        placement: &Placement,
        report: Report<'_>,
    ) -> Result<(), Error> {
        let authority = Authority::new()?;
        let identities = self.connectivity.ids().map(|id| authority.issue(id)).collect::<Result<Vec<_>, _>>()?;
        let nodes: Vec<Node> = self
            .members
            .iter()
            .zip(&identities)
            .map(|(member, it)| member.node(self.secret, &it.certificate))
            .collect();
        let configure = |id: NodeId, replicas: &[NodeId]| {
            let batch = batch.to_owned();
            let nodes = nodes.clone();
            let replicas = replicas.to_vec();
            let authority = authority.certificate.clone();
            let key = identities[usize::from(id) - 1].key.clone();
            Call::Configure(Box::new(Membership { batch, id, nodes, replicas, authority, key }))
        };
        self.call_all::<()>(|id| configure(id, &[])).await?;
        self.connectivity.unreached = self.call_all(|_| Call::Probe).await?;
        let replicas = self.connectivity.choose(placement)?;
        self.call_all::<()>(|id| configure(id, &replicas)).await?;
        self.replicas = replicas;
        for id in self.connectivity.ids() {
            if let Some(problem) = self.problem_reaching(id) {
                report(&printable(&format!(
                    "{} runs no tasks until the manager replicas can connect to it: {problem} (if a firewall blocks them, set \
                     [scheduler] ports to an open port; behind NAT, set the host's 'advertise' key)",
                    self.connectivity.host(id)
                )));
            }
        }
        if let ([only], [_, _, ..]) = (&self.replicas[..], &self.members[..]) {
            let host = printable(self.connectivity.host(*only));
            report(&format!(
                "{host} is the only manager replica: there is no failover, so the batch pauses whenever that host is down"
            ));
        }
        if self.replicas.len() == 2 {
            report("with two manager replicas, the batch pauses whenever either is down; failover needs three");
        }
        Ok(())
    }

    fn problem_reaching(&self, id: NodeId) -> Option<&String> {
        self.replicas.iter().find_map(|replica| self.connectivity.problem(*replica, id))
    }

    /// Returns the hosts whose agents every replica can adopt.
    pub(super) fn reachable_hosts(&self, cluster: &Cluster) -> Vec<String> {
        let ids = self.connectivity.ids().filter(|id| self.problem_reaching(*id).is_none());
        let daemons: Vec<&str> = ids.map(|id| self.connectivity.host(id)).collect();
        let logins = login_nodes(cluster);
        let is_reachable = |name: &&str| daemons.contains(&logins.get(*name).map_or(name, |login| &login.name));
        cluster.names().filter(is_reachable).map(str::to_owned).collect()
    }

    /// Returns the replica that receives uploads, and copies them to the others.
    pub(super) fn first_replica(&self) -> &str {
        self.connectivity.host(self.replicas[0])
    }

    pub(super) async fn upload(&mut self, sources: &[Source]) -> Result<(), Error> {
        let Member { host, connection, .. } = &mut self.members[usize::from(self.replicas[0]) - 1];
        connection.lock().await.upload(sources).await.map_err(|problem| failed(host, &problem))
    }

    /// Returns how many bytes of the agent were sent to each host.
    pub(super) fn sent_bytes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.members.iter().map(|member| (member.host.name.as_str(), member.sent_bytes))
    }

    /// Makes the configuration durable, and returns the record that commits the handover.
    pub(super) async fn stage(&mut self, cluster: &Cluster) -> Result<Detached, Error> {
        self.call_all::<()>(|_| Call::Stage).await?;
        Ok(self.record(cluster))
    }

    /// Returns what a client needs to find these daemons again.
    pub(super) fn record(&self, cluster: &Cluster) -> Detached {
        let hosts = |are_replicas: bool| {
            let members =
                self.connectivity.ids().zip(&self.members).filter(|(id, _)| self.replicas.contains(id) == are_replicas);
            members.map(|(_, member)| member.host.clone()).collect()
        };
        let replicas = hosts(true);
        let workers = hosts(false);
        let ssh = cluster.ssh.clone();
        Detached { replicas, workers, ssh, secret: self.secret, adopted: None, protocol: Protocol::Raft }
    }

    /// Tells the daemons that the handover is committed.
    pub(super) async fn activate(&mut self) -> Result<(), Error> {
        self.call_all::<bool>(|_| Call::Start).await.map(drop)
    }

    /// Returns the hosts that may still have files.
    pub(super) async fn remove(&mut self) -> Vec<String> {
        let replies = self.call_each::<()>(|_| Call::Remove).await;
        replies.into_iter().zip(self.hosts()).filter_map(|(reply, host)| reply.is_err().then_some(host)).collect()
    }

    pub(super) fn hosts(&self) -> Vec<String> {
        self.connectivity.hosts.clone()
    }

    /// Makes a call on all daemons at once. Each gets its call even if another fails.
    async fn call_all<T: DeserializeOwned + Send + 'static>(
        &mut self,
        call: impl Fn(NodeId) -> Call,
    ) -> Result<Vec<T>, Error> {
        let replies = self.call_each(call).await.into_iter().zip(&self.members);
        replies.map(|(reply, member)| reply.map_err(|problem| failed(&member.host, &problem))).collect()
    }

    async fn call_each<T: DeserializeOwned + Send + 'static>(
        &mut self,
        call: impl Fn(NodeId) -> Call,
    ) -> Vec<Result<T, CallError>> {
        let mut calls = JoinSet::new();
        for (id, member) in self.connectivity.ids().zip(std::mem::take(&mut self.members)) {
            let call = call(id);
            calls.spawn(async move {
                let reply = member.connection.lock().await.call(&call).await;
                (id, reply, member)
            });
        }
        let mut finished = calls.join_all().await;
        titan_collections::sort_by_key(&mut finished, |(id, ..)| *id);
        let (replies, members): (Vec<Result<T, CallError>>, _) =
            finished.into_iter().map(|(_, reply, member)| (reply, member)).unzip();
        self.members = members;
        replies
    }
}

impl Member {
    pub(super) async fn start(
        connector: &Connector,
        host: Host,
        secret: u64,
        ports: Option<Ports>,
    ) -> Result<Self, CallError> {
        let mut connection = connector.connect(&host, &daemon_name(secret, &host.name)).await?;
        let advertised = host.advertise().and_then(|it| it.port).map(|port| Ports { first: port, last: port });
        let listening: Listening = connection.call(&Call::Listen { ports: ports.or(advertised) }).await?;
        let skew_ms = i128::from(listening.now_ms) - i128::from(now_ms());
        let sent_bytes = connection.link.stats.sent_bytes.unwrap_or(0);
        let connection = Arc::new(Mutex::new(connection));
        let mut keepalive = JoinSet::new();
        keepalive.spawn(boxed(keep_alive(Arc::clone(&connection))));
        Ok(Self { host, connection, _keepalive: keepalive, sent_bytes, listening, skew_ms })
    }

    pub(super) fn node(&self, secret: u64, certificate: &[u8]) -> Node {
        let Listening { addresses, port, .. } = &self.listening;
        let addresses = match self.host.advertise() {
            Some(advertise) => vec![(advertise.host, advertise.port.unwrap_or(*port))],
            None => addresses.iter().map(|address| (address.to_string(), *port)).collect(),
        };
        let host = self.host.name.clone();
        let daemon = daemon_name(secret, &self.host.name);
        Node { host, daemon, addresses, port: *port, certificate: certificate.to_vec(), own_authority: None }
    }

    fn describe_skew(&self) -> Option<String> {
        describe_skew(&self.host.name, self.skew_ms)
    }
}

async fn keep_alive(connection: Arc<Mutex<Connection>>) {
    loop {
        sleep(KEEPALIVE_INTERVAL).await;
        if wire::send(&mut *connection.lock().await.link.writer, &Call::KeepAlive).await.is_err() {
            return;
        }
    }
}

fn describe_skew(host: &str, skew_ms: i128) -> Option<String> {
    let skew = Duration::from_secs((skew_ms.unsigned_abs() / 1000) as u64);
    let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
    (skew > MAX_CLOCK_SKEW).then(|| {
        format!(
            "clock skew: the clock of {} is {} {direction} the local one; the batch is not affected, but times in logs and \
             reports may be wrong",
            printable(host),
            human_duration(skew)
        )
    })
}

fn failed(host: &Host, problem: &dyn std::error::Error) -> Error {
    Error::local(format!("{}: {problem}", printable(&host.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_clock_skew_is_reported_with_its_direction() {
        let limit_ms = MAX_CLOCK_SKEW.as_millis() as i128;
        assert_eq!([0, limit_ms, -limit_ms].map(|skew_ms| describe_skew("a", skew_ms)), [None, None, None]);
        assert!(describe_skew("a", limit_ms + 1_000).unwrap().contains(" ahead of the local one"));
        assert!(describe_skew("a", -limit_ms - 1_000).unwrap().contains(" behind the local one"));
        assert!(describe_skew("a", u64::MAX.into()).unwrap().starts_with("clock skew: the clock of a is "));
    }
}
