//! Adds a host to a running batch. A detached batch first needs a daemon there.

use titan_config::Error;
use titan_config::cluster::{Host, Ports};
use titan_config::text::printable;
use titan_engine::tasks::inputs::Inputs;
use titan_proto::codec;
use titan_store::detached::{Detached, Protocol};
use titan_store::request::Action;

use super::daemons::Member;
use super::raft_group::RaftGroup;
use super::wait::Wait;
use super::{Client, Delivery, can_run_detached, unavailable};
use crate::certificates::Authority;
use crate::connection::{CallError, Connector};
use crate::membership::{Addition, Membership, Node, NodeId};
use crate::protocol::Call;

impl Client {
    /// `ports` are those on which the host's daemon may listen.
    pub async fn add_host(&self, host: &Host, ports: Option<Ports>) -> Result<Delivery, Error> {
        let daemon = match Detached::of(&self.batch.path) {
            Some(detached) if detached.protocol == Protocol::Raft => self.start_daemon(&detached, host, ports).await?,
            _ => Vec::new(),
        };
        let request = Action::AddHost { host: Box::new(host.clone()), daemon }.into();
        self.request(&request, &Inputs::default()).await
    }

    /// Returns the encoded [`Addition`]. Even if the batch never uses the daemon, it is removed with the others.
    async fn start_daemon(&self, detached: &Detached, host: &Host, ports: Option<Ports>) -> Result<Vec<u8>, Error> {
        let name = printable(&host.name);
        if detached.adopted.is_some() {
            return Err(Error::usage("only the machine that started the batch can add hosts to it"));
        }
        if !can_run_detached(host) || host.pool().is_some() {
            return Err(Error::usage("a detached batch can add only hosts that are reached by ssh or by a command"));
        }
        let group = RaftGroup::new(&self.transport, detached)?;
        let membership = async { group.membership().await.map_err(|problem| unavailable(detached, &problem)) };
        let mut membership = Wait::new(self).run(membership).await?;
        if membership.id_of_host(&host.name).is_some() {
            let error = Error::usage(format!("{name} is already a host of the batch"));
            return Err(error.with_hint("if it is drained or down, use 'titan host undrain'"));
        }
        let failed = |error: CallError| Error::hosts(format!("{name}: {}", Error::from(error)));
        let connector = Connector::new(&self.transport, vec![host.clone()], &detached.ssh)?;
        let member = Member::start(&connector, host.clone(), detached.secret, ports).await.map_err(failed)?;

        let id =
            NodeId::try_from(membership.nodes.len() + 1).map_err(|_| Error::usage("the batch has too many hosts"))?;
        let authority = Authority::new()?;
        let identity = authority.issue(id)?;
        let node =
            Node { own_authority: Some(authority.certificate), ..member.node(detached.secret, &identity.certificate) };
        membership.nodes.push(node.clone());
        let configure = Call::Configure(Box::new(Membership { id, key: identity.key, ..membership }));

        // Recorded before it is staged, because from then on it no longer removes itself.
        let mut detached = Detached::of(&self.batch.path).ok_or_else(|| Error::usage("the batch has finished"))?;
        detached.workers.retain(|worker| worker.name != host.name);
        detached.workers.push(host.clone());
        detached.write(&self.batch.path)?;
        let mut connection = member.connection.lock().await;
        connection.call::<()>(&configure).await.map_err(failed)?;
        connection.call::<()>(&Call::Stage).await.map_err(failed)?;
        connection.call::<bool>(&Call::Start).await.map_err(failed)?;
        codec::encode_long(&Addition { id, node }).map_err(Error::local)
    }
}
