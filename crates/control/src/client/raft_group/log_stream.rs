//! Reads the replicated log from one replica, until another one would serve better.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use titan_engine::driver::notification::Notification;
use titan_proto::codec;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::download_meter::DownloadMeter;
use super::{ELECTION_GRACE_PERIOD, RaftGroup, group_progress, is_leader, leader_progress};
use crate::client::replicas::{FollowEvent, ReplicaGroupError, explain_stall};
use crate::protocol::{DaemonCall, FollowMessage, FollowStart};
use crate::record::RecordHeader;
use crate::selection::LogSelection;
use crate::wire;

/// Idle time after which a download switches to another replica.
const LOG_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

impl RaftGroup {
    /// Restarts any daemons that are down, and streams the log from one replica to `events`. Returns `Ok` if the caller
    /// should call again, to switch replicas.
    pub(in crate::client) async fn follow(
        &self,
        start: FollowStart,
        selection: LogSelection,
        events: mpsc::Sender<FollowEvent>,
    ) -> Result<(), ReplicaGroupError> {
        self.restart_daemons();
        let (mut connection, initial_status, host_errors) = self.poll_replicas().await?;
        let mut meter = DownloadMeter::new(self.connector.pace(&mut connection).await?);
        let link = &mut connection.link;
        wire::send(&mut *link.writer, &DaemonCall::Follow(start, selection)).await?;
        let mut record_seen_at = Instant::now();
        let mut leader_seen_at = Instant::now();
        let mut has_received_message = false;
        let no_errors = BTreeMap::new();
        loop {
            let message = match wire::receive(&mut *link.reader, LOG_STREAM_TIMEOUT).await {
                Ok(message) => message,
                // This replica has failed. The next poll determines whether the others are reachable.
                Err(error) if has_received_message && error.kind() != io::ErrorKind::InvalidData => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            has_received_message = true;
            if let Some(notification) = meter.on_message(&message) {
                let _ = events.send(FollowEvent::Notification(notification)).await;
            }
            let event = match message {
                FollowMessage::Backlog(_) => continue,
                FollowMessage::Record { header, body } => {
                    record_seen_at = Instant::now();
                    FollowEvent::Record(RecordHeader::decode(&header).map_err(io::Error::other)?, body)
                }
                FollowMessage::Skipped(count) => FollowEvent::Skipped(count),
                FollowMessage::UpToDate => FollowEvent::UpToDate,
                FollowMessage::Notification(bytes) => match codec::decode_large(&bytes) {
                    // The leader's transfers do not cross this machine's link.
                    Ok(Notification::Transfers { .. } | Notification::ExecutableUploads(_)) | Err(_) => continue,
                    Ok(notification) => FollowEvent::Notification(notification),
                },
                // Reconnect to the new leader: only the leader sends notifications and is guaranteed to have all
                // committed records.
                FollowMessage::Status(status)
                    if status.leader.is_some() && status.leader != initial_status.leader && !is_leader(&status) =>
                {
                    return Ok(());
                }
                // Nothing shows whether an old replica still gets the records of its group.
                FollowMessage::Status(status)
                    if status.old.is_some() && record_seen_at.elapsed() > LOG_STREAM_TIMEOUT =>
                {
                    return Ok(());
                }
                FollowMessage::Status(status) => {
                    match leader_progress(&status, if status.old.is_some() { &host_errors } else { &no_errors }) {
                        Some(progress) => {
                            leader_seen_at = Instant::now();
                            FollowEvent::Status(Box::new(progress))
                        }
                        None if leader_seen_at.elapsed() < ELECTION_GRACE_PERIOD / 2 => continue,
                        None => {
                            // This replica may be the only one that is partitioned, so return and poll all replicas again.
                            let group = group_progress(&status, &host_errors);
                            if initial_status.leader.is_none() && !group.has_quorum {
                                let reason = explain_stall(&group, status.replicas.len());
                                let _ = events.send(FollowEvent::NoQuorum { reason }).await;
                            }
                            return Ok(());
                        }
                    }
                }
            };
            if events.send(event).await.is_err() {
                return Ok(());
            }
        }
    }
}
