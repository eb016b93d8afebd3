//! The transport with which the leader reaches agents: through the daemon on each host, and only while it holds the
//! *leader lease*, a short period in which no other replica can be the leader.
//!
//! An agent has a separate lease, which lets it keep running and which every message from a manager renews. The next
//! leader reruns the agent's tasks once it considers the agent's lease expired. A deposed or suspended leader must
//! therefore stop sending. This module enforces that rule immediately before each write to the network.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use titan_agent::serve::host_environment;
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, SshOptions};
use titan_fs::temp_files::TempFileRegistry;
use titan_launch::pacer::ConnectionPacer;
use titan_launch::{
    AgentLink, BoxFuture, LaunchContext, LaunchError, LaunchFuture, LaunchStats, Launcher, LinkGuard, StderrTail,
    TaskLocale, Transport, allocation,
};
use titan_raft::{BoxedStream, Leadership};
use titan_system::boxed;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, empty, split};
use tokio::task::JoinSet;

use super::Daemon;
use crate::daemon_hosts::login_nodes;
use crate::protocol::{AgentLaunchSpec, DaemonCall};
use crate::wire;

/// Size of the buffer in each direction. It bounds the outgoing data that is queued while waiting for the leader lease.
const BUFFER_BYTES: usize = 256 << 10;
const COPY_CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct DaemonTransport {
    daemon: Arc<Daemon>,
    leadership: Leadership,
    /// The login node of each Slurm node, by host name.
    login_nodes: Arc<BTreeMap<String, Host>>,
    pacer: Arc<ConnectionPacer>,
}

impl DaemonTransport {
    pub(super) fn new(daemon: &Arc<Daemon>, leadership: Leadership, cluster: &Cluster) -> Self {
        Self {
            daemon: Arc::clone(daemon),
            leadership,
            login_nodes: Arc::new(login_nodes(cluster)),
            pacer: Arc::new(ConnectionPacer::for_launches()),
        }
    }

    async fn open_agent(&self, host_name: &str, spec: AgentLaunchSpec) -> io::Result<BoxedStream> {
        let membership = self.daemon.membership()?;
        let network = &self.daemon.network;
        match membership.id_for_host(host_name).ok_or_else(|| io::Error::other("the host is not part of the batch"))? {
            id if id == membership.id => network.open_agent(spec).await,
            id => {
                let mut stream = network.connect(id).await?;
                wire::send(&mut stream, &DaemonCall::Agent(spec)).await?;
                Ok(stream)
            }
        }
    }
}

impl Transport for DaemonTransport {
    fn launch_context(
        &self,
        cluster: &Cluster,
        name: &str,
        temp_files: Option<&TempFileRegistry>,
    ) -> Result<LaunchContext, Error> {
        // Omit the hosts so that the context has no cleanup guard. When this leader stops, a guard would release the
        // hosts' Slurm or Kubernetes allocations, which the next leader must take over.
        let cluster_without_hosts = cluster.with_hosts(Vec::new());
        Ok(LaunchContext {
            locale: TaskLocale::inherited(),
            ..LaunchContext::new(&cluster_without_hosts, name, temp_files)?
        })
    }

    fn launcher(&self, host: &Host, _options: &SshOptions) -> Arc<dyn Launcher> {
        let launcher_on = |host: &Host| Arc::new(AgentLauncher { transport: self.clone(), host: host.clone() }) as _;
        allocation::launcher_for(host, |_| launcher_on(&self.login_nodes[&host.name]))
            .unwrap_or_else(|| launcher_on(host))
    }
}

struct AgentLauncher {
    transport: DaemonTransport,
    host: Host,
}

impl Launcher for AgentLauncher {
    fn launch<'a>(&'a self, launch_context: &'a LaunchContext, socket_name: &'a str) -> LaunchFuture<'a, AgentLink> {
        Box::pin(async move {
            let Host { name, env, workdir, .. } = &self.host;
            let locale_variable = launch_context
                .locale
                .as_ref()
                .map(|locale| (host_environment::LOCALE_VARIABLE.to_owned(), locale.encode_for_host(env)));
            let env = env.clone().into_iter().chain(locale_variable).collect();
            let spec = AgentLaunchSpec { socket_name: socket_name.to_owned(), env, workdir: workdir.clone() };
            let permit = self.transport.pacer.acquire().await;
            // Connecting also requires the leader lease: a new connection replaces the agent's current one, which may
            // belong to the next leader.
            self.transport.leadership.wait_for_lease().await;
            let agent_stream =
                self.transport.open_agent(name, spec).await.map_err(|error| LaunchError::daemon_unreachable(&error))?;
            let (mut from_agent, to_agent) = split(agent_stream);
            let (writer, outgoing) = duplex(BUFFER_BYTES);
            let (reader, mut incoming) = duplex(BUFFER_BYTES);
            let mut relay_task = JoinSet::new();
            let leadership = self.transport.leadership.clone();
            relay_task.spawn(boxed(async move {
                let send_to_agent = async {
                    // Keep reading the agent's remaining output after a write has failed.
                    let _ = copy_while_holding_lease(outgoing, to_agent, &leadership).await;
                    std::future::pending::<()>().await;
                };
                let receive_from_agent = async {
                    // The agent has started once its first byte arrives.
                    incoming.write_u8(from_agent.read_u8().await?).await?;
                    drop(permit);
                    tokio::io::copy(&mut from_agent, &mut incoming).await
                };
                tokio::select! {
                    _ = receive_from_agent => {}
                    () = send_to_agent => {}
                }
            }));
            Ok(AgentLink {
                reader: Box::new(reader),
                writer: Box::new(writer),
                stderr: StderrTail::capture(empty()),
                guard: Box::new(RelayGuard(relay_task)),
                stats: LaunchStats::default(),
            })
        })
    }
}

async fn copy_while_holding_lease(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    leadership: &Leadership,
) -> io::Result<()> {
    let mut buffer = vec![0; COPY_CHUNK_BYTES];
    loop {
        let length = reader.read(&mut buffer).await?;
        if length == 0 {
            return writer.shutdown().await;
        }
        leadership.wait_for_lease().await;
        writer.write_all(&buffer[..length]).await?;
        writer.flush().await?;
    }
}

/// Owns the task that copies data between the manager and the agent. Dropping the guard closes the connection.
struct RelayGuard(JoinSet<()>);

impl LinkGuard for RelayGuard {
    fn wait_until_closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.0.join_next().await.is_none_or(|result| result.is_ok()) })
    }
}
