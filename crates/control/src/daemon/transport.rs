//! How the leader reaches agents: through the daemon on each host, and only while it holds the leader lease.
//!
//! Every message renews an agent's lease, and the next leader reruns that agent's tasks once the lease has expired. So a
//! deposed or suspended leader must fall silent, which is enforced here, at the last step before the network.

use std::io;
use std::sync::Arc;

use titan_agent::serve::surroundings;
use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, SshOptions};
use titan_launch::{
    BoxFuture, LaunchError, LaunchStats, Launcher, Launching, Link, LinkGuard, Locale, StderrTail, Temporaries,
    Transport, allocation,
};
use titan_raft::{Leadership, Stream};
use titan_store::system::boxed;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, empty, split};
use tokio::task::JoinSet;

use super::Daemon;
use crate::daemon_hosts::login_nodes;
use crate::protocol::{AgentStart, Call};
use crate::wire;

/// Maximum number of bytes that wait for the lease.
const BUFFER_BYTES: usize = 256 << 10;
const COPY_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct ThroughDaemons {
    daemon: Arc<Daemon>,
    leadership: Leadership,
    login_nodes: Arc<SortedMap<String, Host>>,
}

impl ThroughDaemons {
    pub(super) fn new(daemon: &Arc<Daemon>, leadership: Leadership, cluster: &Cluster) -> Self {
        Self { daemon: Arc::clone(daemon), leadership, login_nodes: Arc::new(login_nodes(cluster)) }
    }

    async fn open(&self, host: &str, start: AgentStart) -> io::Result<Stream> {
        let membership = self.daemon.membership()?;
        let platform = &self.daemon.platform;
        match membership.id_of_host(host).ok_or_else(|| io::Error::other("the host is not part of the batch"))? {
            id if id == membership.id => platform.open_agent(start).await,
            id => {
                let mut stream = platform.connect(id).await?;
                wire::send(&mut stream, &Call::Agent(start)).await?;
                Ok(stream)
            }
        }
    }
}

impl Transport for ThroughDaemons {
    fn launching(&self, cluster: &Cluster, name: &str, temporaries: Option<&Temporaries>) -> Result<Launching, Error> {
        // Without hosts there is no guard, which would release the allocations that the next leader is to adopt.
        let settings = Cluster { hosts: Vec::new(), ..cluster.clone() };
        Ok(Launching { locale: Locale::inherited(), ..Launching::new(&settings, name, temporaries)? })
    }

    fn launcher(&self, host: &Host, _options: &SshOptions) -> Arc<dyn Launcher> {
        let on = |host: &Host| Arc::new(AgentLauncher { daemons: self.clone(), host: host.clone() }) as _;
        allocation::launcher_for(host, |_| on(&self.login_nodes[&host.name])).unwrap_or_else(|| on(host))
    }
}

struct AgentLauncher {
    daemons: ThroughDaemons,
    host: Host,
}

impl Launcher for AgentLauncher {
    fn launch<'a>(&'a self, launching: &'a Launching, meeting: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(async move {
            let Host { name, env, workdir, .. } = &self.host;
            let locale =
                launching.locale.as_ref().map(|locale| (surroundings::LOCALE.to_owned(), locale.lines_for(env)));
            let env = env.clone().into_iter().chain(locale).collect();
            let start = AgentStart { meeting: meeting.to_owned(), env, workdir: workdir.clone() };
            // A new connection displaces the one that the agent has, which may be the next leader's.
            self.daemons.leadership.lease().await;
            let agent = self.daemons.open(name, start).await.map_err(|error| LaunchError::no_daemon(&error))?;
            let (mut from_agent, to_agent) = split(agent);
            let (writer, unsent) = duplex(BUFFER_BYTES);
            let (reader, mut received) = duplex(BUFFER_BYTES);
            let mut relay = JoinSet::new();
            let leadership = self.daemons.leadership.clone();
            relay.spawn(boxed(async move {
                let sending = async {
                    // What the agent has sent is still read after a write has failed.
                    let _ = send_while_leading(unsent, to_agent, &leadership).await;
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    _ = tokio::io::copy(&mut from_agent, &mut received) => {}
                    () = sending => {}
                }
            }));
            let reader = Box::new(reader);
            let writer = Box::new(writer);
            let guard = Box::new(Relay(relay));
            Ok(Link { reader, writer, stderr: StderrTail::read(empty()), guard, stats: LaunchStats::default() })
        })
    }
}

async fn send_while_leading(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    leadership: &Leadership,
) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BYTES];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return to.shutdown().await;
        }
        leadership.lease().await;
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
    }
}

/// The task that copies between the driver and the agent. Dropping it closes the connection.
struct Relay(JoinSet<()>);

impl LinkGuard for Relay {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.0.join_next().await.is_none_or(|joined| joined.is_ok()) })
    }
}
