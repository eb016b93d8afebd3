//! The client of a batch. Commands use it to reach the batch's one manager, wherever that runs.
//!
//! - This file: status, and removal from the hosts.
//! - [`requests`]: requests to the manager. [`wait`]: their timeouts.
//! - [`handover`], [`daemons`], [`placement`]: `titan detach`.
//! - [`add_host`]: `titan host add`.
//! - [`download`], [`snapshot`]: copy the replicated log to the local machine, for good or for one command.
//! - [`replicas`]: what a client needs of the manager replicas. [`raft_group`] implements it, and [`legacy`] does for
//!   batches that Titan 0.2.0 started.

mod add_host;
mod daemons;
mod download;
mod handover;
mod legacy;
mod placement;
mod raft_group;
mod replicas;
mod requests;
mod snapshot;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_launch::prompt::Deadline;
use titan_launch::{Direct, Transport};
use titan_store::detached::{Detached, Protocol};
use titan_store::ended::EndMark;
use titan_store::live::{Live, LiveGroup};
use titan_store::owner::Owner;
use titan_store::view::View;
use titan_store::{Stored, lock};
use tokio::time::sleep;

pub use daemons::{Report, Survey, survey};
pub use handover::Handover;
use legacy::LegacyGroup;
pub use placement::{Placement, can_run_detached};
use raft_group::RaftGroup;
pub use replicas::{ManagerLog, Origin};
use replicas::{Replicas, Unavailable};
pub use requests::Delivery;
pub use snapshot::Snapshot;
pub use wait::User;

/// Minimum time that the hosts get to report their status. After an upgrade, they first receive the new binary.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct Client {
    batch: Stored,
    transport: Arc<dyn Transport>,
    user: Option<User>,
}

impl Client {
    pub fn new(batch: &Stored) -> Self {
        Self { batch: batch.clone(), transport: Arc::new(Direct), user: None }
    }

    #[must_use]
    pub fn with_transport(self, transport: Arc<dyn Transport>) -> Self {
        Self { transport, ..self }
    }

    #[must_use]
    pub fn with_user(self, user: User) -> Self {
        Self { user: Some(user), ..self }
    }

    pub fn owner(&self) -> Owner {
        Owner::of(&self.batch.path)
    }

    fn replicas(&self, detached: &Detached) -> Result<Arc<dyn Replicas>, Error> {
        Ok(match detached.protocol {
            Protocol::Raft => Arc::new(RaftGroup::new(&self.transport, detached)?),
            Protocol::Legacy => Arc::new(LegacyGroup::new(&self.transport, detached)?),
        })
    }

    /// Returns the state of the batch. If its hosts cannot be asked, the status says so, and is the last one known.
    pub async fn status(&self) -> Result<View, Error> {
        // The download has finished, and the hosts only have their copies to remove.
        if matches!(self.owner(), Owner::Hosts(_)) && EndMark::read(&self.batch.path).is_some() {
            return View::at_end(&self.batch);
        }
        self.reporting_silence(self.query_status()).await
    }

    async fn query_status(&self) -> Result<View, Error> {
        let Owner::Hosts(detached) = self.owner() else { return View::of(&self.batch) };
        let replicas = self.replicas(&detached)?;
        let status = Deadline::after(STATUS_TIMEOUT.max(detached.ssh.start_timeout)).run(replicas.status()).await;
        match status.unwrap_or(Err(Unavailable::NoResponse)) {
            Ok(live) => {
                Detached::cache_status(&self.batch.path, &live);
                Ok(View::detached(&detached, live))
            }
            Err(problem) => {
                let mut view = View::of(&self.batch)?;
                // A download may have finished meanwhile, and removed the batch from its hosts.
                if !view.managers.is_empty() && view.end.is_none() {
                    let reason = format!("cannot get the status from the hosts, so it may be outdated: {problem}");
                    let missing =
                        view.managers.iter().map(|host| (host.clone(), "not responding".to_owned())).collect();
                    let group = Some(LiveGroup { missing, ..LiveGroup::default() });
                    view.live =
                        Live { left: None, waits: vec![reason.clone()], blocked: Some(reason), group, ..view.live };
                }
                Ok(view)
            }
        }
    }

    /// Polls the status of a detached batch over one login per host, until it meets the condition.
    pub async fn wait_for_status(&self, detached: &Detached, condition: impl Fn(&Live) -> bool) -> Result<Live, Error> {
        let replicas = self.replicas(detached)?;
        loop {
            match replicas.status().await {
                Ok(live) if condition(&live) => return Ok(live),
                Err(problem @ Unavailable::Gone) => return Err(unavailable(detached, &problem)),
                _ => sleep(REMOTE_POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until no manager works on the batch. Returns its outcome, or `None` if it was interrupted.
    pub async fn wait_for_end(&self) -> Result<Option<EndMark>, Error> {
        let mut replicas = None;
        loop {
            match self.owner() {
                Owner::Process(_) | Owner::Handover(_) => sleep(LOCAL_POLL_INTERVAL).await,
                Owner::Nobody => return Ok(EndMark::read(&self.batch.path)),
                Owner::Hosts(detached) => {
                    let replicas = match &replicas {
                        Some(replicas) => replicas,
                        None => replicas.insert(self.replicas(&detached)?),
                    };
                    match replicas.status().await {
                        Ok(live @ Live { end: Some(_), .. }) => {
                            Detached::cache_status(&self.batch.path, &live);
                            return Ok(live.end);
                        }
                        // A download concludes the batch locally before it removes it from the hosts.
                        Err(_) if EndMark::read(&self.batch.path).is_some() => {
                            return Ok(EndMark::read(&self.batch.path));
                        }
                        Err(problem @ Unavailable::Gone) => return Err(unavailable(&detached, &problem)),
                        _ => sleep(REMOTE_POLL_INTERVAL).await,
                    }
                }
            }
        }
    }

    /// Returns the diagnostic log of each manager replica, or why it cannot be fetched.
    pub async fn diagnostics(&self, detached: &Detached) -> Result<Vec<ManagerLog>, Error> {
        Ok(self.reporting_silence(self.replicas(detached)?.diagnostics()).await)
    }

    /// Removes a batch from its hosts, and makes it local again. Returns the hosts that may still have a copy.
    pub async fn release(&self, detached: &Detached) -> Vec<String> {
        let mut detached = detached.clone();
        let mut unreachable = None;
        // Another process may have added a host since the record was read, or do so meanwhile.
        let unreachable = loop {
            let has_more = |now: &Detached| now.secret == detached.secret && now.workers.len() > detached.workers.len();
            match (Detached::of(&self.batch.path).filter(has_more), unreachable) {
                (None, Some(unreachable)) => break unreachable,
                (now, _) => detached = now.unwrap_or(detached),
            }
            // The hosts keep a batch for the machine that started it.
            unreachable = Some(if detached.adopted.is_some() { Vec::new() } else { self.remove(&detached).await });
        };
        detached.release(&self.batch.path, &unreachable);
        unreachable
    }

    /// Removes the copies that [`Client::release`] or a failed handover has left. Returns the hosts that are still unreachable.
    pub async fn remove_leftovers(&self) -> Vec<String> {
        // In this order, so that daemons that are about to be committed are never taken for leftovers.
        let path = &self.batch.path;
        let mut remaining = Vec::new();
        let leftovers = Detached::leftovers(path);
        let handover = lock::handover(path);
        let owner = Detached::of(path);
        for mut leftover in leftovers {
            if handover.is_some() || owner.as_ref().is_some_and(|owner| owner.secret == leftover.secret) {
                continue;
            }
            if leftover.protocol == Protocol::Raft {
                // Looking for a leader would start the replicas of a handover that was never committed.
                leftover.workers.append(&mut leftover.replicas);
            }
            let unreachable = self.remove(&leftover).await;
            leftover.set_leftover(path, &unreachable);
            remaining.extend(unreachable);
        }
        remaining
    }

    async fn remove(&self, detached: &Detached) -> Vec<String> {
        match self.replicas(detached) {
            Ok(replicas) => replicas.remove().await,
            Err(_) => detached.hosts().map(|host| host.name.clone()).collect(),
        }
    }

    /// Returns true if a process has the batch directory open, to run the batch or to download it.
    pub(crate) fn is_directory_in_use(&self) -> bool {
        lock::holder(&self.batch.path).is_some()
    }
}

/// Finds a batch that another machine has started, by a prefix of its ID, on one of these hosts.
pub async fn find(cluster: &Cluster, prefix: &str) -> Result<(Origin, Detached), Error> {
    let transport: Arc<dyn Transport> = Arc::new(Direct);
    let mut problem = Error::usage("no host specified").with_hint("specify one of the batch's hosts with --hosts HOST");
    for host in &cluster.hosts {
        let replicas = vec![host.clone()];
        let ssh = cluster.ssh.clone();
        let adopted = Some(prefix.to_owned());
        let mut detached =
            Detached { replicas, workers: Vec::new(), ssh, secret: 0, adopted, protocol: Protocol::Raft };
        let mut found = RaftGroup::new(&transport, &detached)?.origin().await;
        if found.is_err()
            && let Ok(origin) = LegacyGroup::new(&transport, &detached)?.origin().await
        {
            found = Ok(origin);
            detached.protocol = Protocol::Legacy;
        }
        match found {
            Ok(origin) => {
                detached.adopted = Some(origin.id.to_string());
                return Ok((origin, detached));
            }
            Err(error) => problem = Error::usage(format!("{}: {error}", host.name)),
        }
    }
    Err(problem)
}

fn unavailable(detached: &Detached, problem: &Unavailable) -> Error {
    let hosts = printable(&detached.replica_names().join(", "));
    match problem {
        Unavailable::Gone => Error::local(problem),
        _ => Error::local(problem).with_hint(format!("try again when a majority of these hosts is up: {hosts}")),
    }
}
