//! Name prefixes with which a client addresses the host daemons of Titan 0.2.0.

/// Prefix of a daemon's name.
pub(crate) const DAEMON_NAME_PREFIX: &str = "deputy";
/// Prefix of an alias that identifies a daemon by its batch. The batch ID follows the prefix.
pub(crate) const BATCH_ALIAS_PREFIX: &str = "deputyof";
/// Prepended to a name or alias when the client removes the batch, so that a stopped daemon is not restarted.
pub(crate) const REMOVAL_PREFIX: &str = "deputyremove";
