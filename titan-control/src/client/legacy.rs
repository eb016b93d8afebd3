//! Placeholder.
use super::raft_group::RaftGroup;
pub(super) type LegacyGroup = RaftGroup;
/// Sends a request to a local process of Titan 0.2.0, which has no mailbox. Returns false, without sending, for any other process.
pub(super) async fn request_locally(
    _batch: &std::path::Path,
    _request: &titan_engine::request::Request,
) -> std::io::Result<bool> {
    Ok(false)
}
