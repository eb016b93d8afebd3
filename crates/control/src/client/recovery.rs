//! Takes a detached batch back from manager replicas that can no longer form a majority.
//!
//! The results in the best surviving log are downloaded, and the surviving replicas are removed. A replica that does
//! not respond may belong to a majority that is still running the batch, so the user must first declare it dead.

use std::sync::Arc;

use titan_config::Error;
use titan_config::text::printable;
use titan_store::detached::DetachRecord;

use super::BatchClient;
use super::raft_group::{RaftGroup, ReplicaPresence};

/// The state of a batch's manager replicas, as far as it concerns a recovery.
#[derive(Debug, PartialEq, Eq)]
pub enum ReplicaSurvey {
    /// The replicas are running the batch, or have its final state.
    Working,
    /// These replicas did not respond, and were not declared dead. Each is paired with its error.
    Unreachable(Vec<(String, String)>),
    /// The batch can be recovered. Contains the replicas that still have it.
    Recoverable(Vec<String>),
}

impl BatchClient {
    /// Asks every replica whether it still has the batch. `dead_hosts` are those that the user has declared dead.
    ///
    /// If the batch is recoverable, this stops the daemons of an earlier release that are left.
    pub async fn survey_replicas(
        &self,
        detach_record: &DetachRecord,
        dead_hosts: &[String],
    ) -> Result<ReplicaSurvey, Error> {
        if detach_record.adopted_id.is_some() {
            return Err(Error::usage("only the machine that started the batch can recover it"));
        }
        let replica_names = detach_record.replica_names();
        if let Some(host) = dead_hosts.iter().find(|host| !replica_names.iter().any(|name| name == *host)) {
            let hint = format!("its manager replicas are: {}", printable(&replica_names.join(", ")));
            return Err(
                Error::usage(format!("{} is not a manager replica of the batch", printable(host))).with_hint(hint)
            );
        }
        let group = Arc::new(RaftGroup::new(&self.transport, detach_record)?);
        let (presences, is_working) = tokio::join!(group.find_replicas(), group.is_working());
        let mut survivors = Vec::new();
        let mut unreachable = Vec::new();
        for (host, presence) in presences {
            match presence {
                ReplicaPresence::Present => survivors.push(host),
                ReplicaPresence::Unknown(error) if !dead_hosts.contains(&host) => unreachable.push((host, error)),
                ReplicaPresence::Unknown(_) | ReplicaPresence::Empty => {}
            }
        }
        Ok(if is_working {
            ReplicaSurvey::Working
        } else if unreachable.is_empty() {
            if matches!(group.old_batch_state().await, Ok(Some(_))) {
                let concluded = group.conclude_old_batch(survivors.len(), /* is_cancelled */ false).await;
                concluded.map_err(|error| self.replica_group_error(detach_record, &error))?;
            }
            ReplicaSurvey::Recoverable(survivors)
        } else {
            ReplicaSurvey::Unreachable(unreachable)
        })
    }

    /// Makes [`Self::download`] stop at the end of the best surviving log, and report the batch as lost.
    #[must_use]
    pub fn for_recovery(self) -> Self {
        Self { is_recovering: true, ..self }
    }

    /// Stops the `survivors`, and makes the batch local again. Fails, and leaves the batch detached, if one of them
    /// cannot be stopped.
    pub async fn release_from_survivors(
        &self,
        detach_record: &DetachRecord,
        survivors: &[String],
    ) -> Result<(), Error> {
        let unreachable_hosts = self.remove_from_hosts(detach_record).await;
        if let Some(host) = survivors.iter().find(|host| unreachable_hosts.contains(host)) {
            return Err(Error::hosts(format!("cannot stop the manager replica on {}", printable(host)))
                .with_hint(format!("try again with: {}", self.batch.command("resume --recover"))));
        }
        detach_record.release(&self.batch.path, &unreachable_hosts);
        Ok(())
    }
}
