//! The names under which a client reaches the host daemons of Titan 0.2.0.

/// The prefix of a daemon's name.
pub(crate) const NAME_PREFIX: &str = "deputy";
/// The prefix of a name that stands for the daemon of a batch, whose ID follows.
pub(crate) const BY_BATCH_PREFIX: &str = "deputyof";
/// Precedes either name if the client wants to remove the batch. A daemon that is down is then not restarted.
pub(crate) const REMOVAL_PREFIX: &str = "deputyremove";
