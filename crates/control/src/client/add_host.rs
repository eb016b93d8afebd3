//! Adds a host to a running batch. If the batch is detached, a daemon is started on the host first.

use titan_config::Error;
use titan_config::cluster::{Host, Ports};
use titan_config::text::printable;
use titan_engine::tasks::inputs::RequiredInputs;
use titan_proto::codec;
use titan_store::detached::DetachRecord;
use titan_store::request::{ControlAction, Refusal};

use super::daemons::DaemonHandle;
use super::raft_group::RaftGroup;
use super::wait::ResponseWaiter;
use super::{BatchClient, RequestDelivery, can_run_detached};
use crate::certificates::CertificateAuthority;
use crate::connection::{CallError, DaemonConnector};
use crate::membership::{AddedDaemon, DaemonNode, Membership, NodeId};
use crate::protocol::DaemonCall;

impl BatchClient {
    /// Adds `host` to the batch. `ports` is the range in which the host's daemon may listen.
    pub async fn add_host(&self, host: &Host, ports: Option<Ports>) -> Result<RequestDelivery, Error> {
        let encoded_daemon = match DetachRecord::read(&self.batch.path) {
            Some(detach_record) => self.start_daemon(&detach_record, host, ports).await?,
            None => Vec::new(),
        };
        let request = ControlAction::AddHost { host: Box::new(host.clone()), daemon: encoded_daemon }.into();
        self.request(&request, &RequiredInputs::default()).await
    }

    /// Starts a daemon on `host`, and returns the encoded [`AddedDaemon`]. Even if the batch never uses the daemon, it
    /// is removed only together with the batch's other daemons.
    async fn start_daemon(
        &self,
        detach_record: &DetachRecord,
        host: &Host,
        ports: Option<Ports>,
    ) -> Result<Vec<u8>, Error> {
        let host_name = printable(&host.name);
        if detach_record.adopted_id.is_some() {
            return Err(Error::usage("only the machine that started the batch can add hosts to it"));
        }
        if !can_run_detached(host) || host.pool().is_some() {
            return Err(Error::usage("a detached batch can add only hosts that are reached by ssh or by a command"));
        }
        let group = RaftGroup::new(&self.transport, detach_record)?;
        let fetch_membership =
            async { group.membership().await.map_err(|error| self.replica_group_error(detach_record, &error)) };
        let mut membership = ResponseWaiter::new(self).run(fetch_membership).await?;
        if membership.id_for_host(&host.name).is_some() {
            return Err(Refusal::duplicate_host(&host.name).into_error(&self.batch.path));
        }
        let host_error = |error: CallError| Error::hosts(format!("{host_name}: {}", Error::from(error)));
        let connector = DaemonConnector::new(&self.transport, vec![host.clone()], &detach_record.ssh)?;
        let daemon =
            DaemonHandle::start(&connector, host.clone(), detach_record.secret, ports).await.map_err(host_error)?;

        let id =
            NodeId::try_from(membership.nodes.len() + 1).map_err(|_| Error::usage("the batch has too many hosts"))?;
        // The key of the batch's certificate authority has been discarded, so this daemon gets an authority of its own.
        let authority = CertificateAuthority::new()?;
        let identity = authority.issue(id)?;
        let node = DaemonNode {
            dedicated_ca_certificate: Some(authority.certificate),
            ..daemon.to_node(detach_record.secret, &identity.certificate)
        };
        membership.nodes.push(node.clone());
        let configure_call =
            DaemonCall::Configure(Box::new(Membership { id, private_key: identity.key, ..membership }));

        // Record the host before `Stage` persists the daemon's configuration. After that call, the daemon no longer
        // cleans up after itself, so a later removal must be able to find it.
        let mut detach_record =
            DetachRecord::read(&self.batch.path).ok_or_else(|| Error::usage("the batch has finished"))?;
        detach_record.workers.retain(|worker| worker.name != host.name);
        detach_record.workers.push(host.clone());
        detach_record.write(&self.batch.path)?;
        let mut connection = daemon.connection.lock().await;
        connection.call::<()>(&configure_call).await.map_err(host_error)?;
        connection.call::<()>(&DaemonCall::Stage).await.map_err(host_error)?;
        connection.call::<bool>(&DaemonCall::Start).await.map_err(host_error)?;
        codec::encode_large(&AddedDaemon { id, node }).map_err(Error::local)
    }
}
