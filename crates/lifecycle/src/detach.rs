//! Hands a batch over to its hosts: before it starts, while it runs, or after an interruption.

use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_config::{Error, ErrorKind};
use titan_control::client::{Client, Handover, Placement, can_run_detached};
use titan_control::daemon_hosts::daemon_hosts;
use titan_engine::runtime::block_on;
use titan_store::detached::Detached;
use titan_store::ended::EndMark;
use titan_store::ending::Endings;
use titan_store::lock;
use titan_store::specification::{Earlier, refuse};

use crate::error::{LifecycleError, Step};
use crate::first_requests;
use crate::frontend::{Level, Presenter};
use crate::handle::BatchHandle;
use crate::run::{Run, RunMode};

impl Run<'_> {
    /// Starts a new batch on its hosts, without running a manager locally.
    pub async fn detach(
        self,
        placement: &Placement,
        presenter: &dyn Presenter,
        mut endings: Endings,
    ) -> Result<Detached, LifecycleError> {
        if !self.ready.batch().cluster.hosts.iter().any(can_run_detached) {
            return Err(Error::usage("cannot detach the batch: all of its hosts depend on the local machine").into());
        }
        self.install_venv(presenter, &mut endings).await?;
        let Self { handle, mode, ready, .. } = self;
        let cluster = &ready.batch().cluster;
        let directory = ready.directory();
        let mut report = |message: &str| presenter.show(Level::Info, message);
        left_out_host(cluster).inspect(|message| report(message));
        let client = Client::new(&handle.stored);
        let prepared = tokio::select! {
            prepared = client.prepare_start(&refuse, ready, placement, &mut report) => prepared,
            ending = endings.next() => return Err(handle.interrupted(Step::StartDetached, ending)),
        };
        if matches!(mode, RunMode::New) && prepared.as_ref().is_err_and(|error| error.kind == ErrorKind::Usage) {
            directory.discard();
        }
        let handover = prepared?;
        presenter.clear();
        let detached = handle.commit(handover).await?;
        tokio::select! {
            checked = first_requests::check(&client, &detached, cluster, &*handle.frontend) => checked?,
            _ = endings.next() => {}
        }
        Ok(detached)
    }
}

impl BatchHandle {
    /// Detaches a running or interrupted batch.
    pub fn detach(&self, placement: &Placement) -> Result<Detached, LifecycleError> {
        let path = &self.stored.path;
        if let Some(end) = EndMark::read(path).filter(|_| lock::holder(path).is_none()) {
            return Err(LifecycleError::DetachFinished(self.describe_end(&end)));
        }
        let cluster = self.specification()?.batch.cluster;
        self.check_hosts(&cluster, placement)?;
        left_out_host(&cluster).inspect(|message| self.frontend.warn(message));
        self.request("detach", async |client| client.check_local_manager().await)?;
        block_on(async {
            let mut endings = self.frontend.listen()?;
            let client = self.client();
            let store = self.store();
            let convert = |earlier: &Earlier<'_>| self.frontend.convert(earlier);
            let mut report = |message: &str| self.frontend.progress(message);
            let handover = tokio::select! {
                prepared = client.prepare_detach(&store, &convert, placement, &mut report) => prepared?,
                ending = endings.next() => return Err(self.interrupted(Step::Detach, ending)),
            };
            self.commit(handover).await
        })
    }

    /// Checks that hosts can take the batch over, before its current manager is disturbed.
    fn check_hosts(&self, cluster: &Cluster, placement: &Placement) -> Result<(), LifecycleError> {
        if !cluster.hosts.iter().any(can_run_detached) {
            return Err(LifecycleError::DetachLocal(Box::new(self.stored.clone())));
        }
        let Placement::Hosts(names) = placement else { return Ok(()) };
        let daemons = daemon_hosts(cluster);
        match names.iter().find(|name| daemons.iter().all(|host| host.name != **name)) {
            Some(name) => Err(LifecycleError::UnknownManager {
                batch: self.stored.id.clone(),
                host: printable(name),
                candidates: daemons.iter().map(|host| printable(&host.name)).collect(),
            }),
            None => Ok(()),
        }
    }

    /// Commits a handover, and prints the batch's ID.
    async fn commit(&self, handover: Handover) -> Result<Detached, LifecycleError> {
        let detached = handover.commit(&mut |message| self.frontend.warn(message)).await?;
        self.frontend.print(self.stored.id.as_str()).map_err(LifecycleError::Stdout)?;
        Ok(detached)
    }
}

/// Describes the first host that a detached batch cannot use.
fn left_out_host(cluster: &Cluster) -> Option<String> {
    let host = cluster.hosts.iter().find(|host| !can_run_detached(host))?;
    Some(format!("not using {}: a detached batch must be able to run without the local machine", printable(&host.name)))
}
