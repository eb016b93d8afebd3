//! Reads single results from one replica.

use std::io;

use super::RaftGroup;
use crate::client::replicas::{QueryOutcome, ReplicaGroupError, ResultHandler};
use crate::connection::CallError;
use crate::protocol::{DaemonCall, DaemonReply};
use crate::result_query::{ResultMessage, ResultQuery};
use crate::wire::{self, REPLY_TIMEOUT};

impl RaftGroup {
    /// Passes the answer to `query`, which covers at least `record_count` records of the log, to `on_message`.
    pub(in crate::client) async fn read_results(
        &self,
        record_count: u64,
        query: ResultQuery,
        on_message: ResultHandler<'_>,
    ) -> Result<QueryOutcome, ReplicaGroupError> {
        let (mut connection, ..) = self.poll_replicas().await?;
        self.connector.pace(&mut connection).await?;
        let link = &mut connection.link;
        wire::send(&mut *link.writer, &DaemonCall::ReadResults { record_count, query }).await?;
        let mut reply = wire::receive::<DaemonReply<ResultMessage>>(&mut *link.reader, REPLY_TIMEOUT).await?;
        loop {
            match reply.map_err(CallError::decode)? {
                ResultMessage::Done => return Ok(QueryOutcome::Answered),
                message => on_message(message)?,
            }
            reply = match wire::receive(&mut *link.reader, REPLY_TIMEOUT).await {
                Ok(reply) => reply,
                // This replica has failed. The next poll determines whether the others are reachable.
                Err(error) if error.kind() != io::ErrorKind::InvalidData => return Ok(QueryOutcome::Interrupted),
                Err(error) => return Err(error.into()),
            };
        }
    }
}
