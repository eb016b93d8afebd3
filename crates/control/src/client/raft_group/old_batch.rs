//! Acts on an *old batch*: one that was handed over to the daemons of an earlier protocol.
//!
//! No request can reach its manager. The client can only read the replicas' files, and stop their daemons.

use std::sync::atomic::Ordering;

use titan_store::progress::{BatchProgress, RaftGroupProgress};
use titan_store::request::{BatchRequest, BatchResponse, Refusal};

use super::{RaftGroup, group_progress};
use crate::client::replicas::ReplicaGroupError;
use crate::protocol::{DaemonCall, OldReplica, OldReplicaState, ReplicaStatus};

/// What becomes of an old batch if it is left alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldBatchState {
    /// It has finished, or its daemons will finish it.
    Finishes,
    /// It is paused or has only services.
    NeedsCancel,
    /// Too few of its daemons are left to run it.
    Stopped,
}

impl OldBatchState {
    fn new(old: OldReplica, group: &RaftGroupProgress) -> Self {
        match old.state {
            OldReplicaState::Finished => Self::Finishes,
            OldReplicaState::Concluded => Self::Stopped,
            OldReplicaState::Running | OldReplicaState::Stopped if !group.has_quorum => Self::Stopped,
            OldReplicaState::Running | OldReplicaState::Stopped if old.needs_cancel => Self::NeedsCancel,
            OldReplicaState::Running | OldReplicaState::Stopped => Self::Finishes,
        }
    }
}

impl RaftGroup {
    /// Returns `None` unless this is an old batch.
    pub(in crate::client) async fn old_batch_state(&self) -> Result<Option<OldBatchState>, ReplicaGroupError> {
        let (connection, status, host_errors) = self.poll_replicas().await?;
        self.idle_connections.insert(connection);
        Ok(status.old.map(|old| OldBatchState::new(old, &group_progress(&status, &host_errors))))
    }

    pub(in crate::client) fn has_cancelled_old_batch(&self) -> bool {
        self.has_cancelled_old_batch.load(Ordering::Relaxed)
    }

    pub(super) async fn answer_for_old_batch(
        &self,
        request: &BatchRequest,
        old: OldReplica,
        status: &ReplicaStatus,
    ) -> Result<BatchResponse, ReplicaGroupError> {
        match (request, old.state) {
            (BatchRequest::Ping, _) | (BatchRequest::Cancel, OldReplicaState::Finished) => Ok(Ok(())),
            (_, OldReplicaState::Finished) => Ok(Err(Refusal::new("the batch has finished"))),
            (BatchRequest::Cancel, _) => {
                let majority = status.replicas.len() / 2 + 1;
                // A machine that has attached to another's batch knows only one of its replicas.
                if self.detach_record.replicas.len() < majority {
                    return Err(ReplicaGroupError::OldMajorityUnreachable);
                }
                self.conclude_old_batch(majority, /* is_cancelled */ true).await?;
                self.has_cancelled_old_batch.store(true, Ordering::Relaxed);
                Ok(Ok(()))
            }
            _ => Err(ReplicaGroupError::OldBatch),
        }
    }

    /// Stops the old daemons, and makes the best of their logs the batch's final one. If `min_replica_count` is a
    /// majority, that log has every committed record.
    pub(in crate::client) async fn conclude_old_batch(
        &self,
        min_replica_count: usize,
        is_cancelled: bool,
    ) -> Result<(), ReplicaGroupError> {
        let replies =
            self.call_each::<Option<OldReplica>>(self.detach_record.hosts(), &DaemonCall::StopOldDaemon).await;
        let mut stopped = Vec::new();
        for (host, (_, reply)) in self.detach_record.hosts().zip(replies) {
            if let Ok(Some(old)) = reply {
                stopped.push((host, old));
            }
        }
        let best = stopped.iter().max_by_key(|(_, old)| (final_rank(*old), old.log_rank));
        match best {
            Some((host, _)) if stopped.len() >= min_replica_count => {
                let call = DaemonCall::ConcludeOldLog { is_cancelled };
                Ok(self.connector.call(host, &self.daemon_name_for(host), &call).await?)
            }
            _ => Err(ReplicaGroupError::OldMajorityUnreachable),
        }
    }
}

/// Ranks a log that will not grow. Such a log is better than any other.
pub(super) fn final_rank(old: OldReplica) -> Option<(bool, (u64, u64))> {
    match old.state {
        OldReplicaState::Running | OldReplicaState::Stopped => None,
        OldReplicaState::Concluded | OldReplicaState::Finished => {
            Some((old.state == OldReplicaState::Finished, old.log_rank))
        }
    }
}

/// Completes the progress that was derived from an old replica's log.
pub(super) fn describe(mut progress: BatchProgress, old: OldReplica, group: RaftGroupProgress) -> BatchProgress {
    if old.state == OldReplicaState::Finished {
        return BatchProgress { group: Some(RaftGroupProgress { has_quorum: true, ..Default::default() }), ..progress };
    }
    if OldBatchState::new(old, &group) == OldBatchState::Stopped {
        let reason = "the daemons of an earlier release of Titan have stopped; 'titan attach' finishes the batch";
        progress.workers.clear();
        progress.blocked_reason = Some(reason.to_owned().into());
        progress.wait_reasons = vec![reason.to_owned().into()];
    }
    BatchProgress { group: Some(group), ..progress }
}
