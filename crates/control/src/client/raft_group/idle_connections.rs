//! Keeps the connections of one poll for the next, because a new connection costs two more round trips.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_platform::sync::lock;
use tokio::time::Instant;

use crate::connection::DaemonConnection;

/// An older connection may have broken without notice, as when this machine has changed its network.
const MAX_IDLE_TIME: Duration = Duration::from_secs(3);

/// At most one connection per host, each with no call in progress.
#[derive(Clone, Default)]
pub(super) struct IdleConnections(Arc<Mutex<BTreeMap<String, (DaemonConnection, Instant)>>>);

impl IdleConnections {
    pub(super) fn insert(&self, connection: DaemonConnection) {
        lock(&self.0).insert(connection.host_name().to_owned(), (connection, Instant::now()));
    }

    pub(super) fn take_any(&self) -> Option<DaemonConnection> {
        let host_names: Vec<String> = lock(&self.0).keys().cloned().collect();
        host_names.iter().find_map(|host_name| self.take(host_name))
    }

    pub(super) fn take(&self, host_name: &str) -> Option<DaemonConnection> {
        let (connection, idle_since) = lock(&self.0).remove(host_name)?;
        (idle_since.elapsed() < MAX_IDLE_TIME).then_some(connection)
    }
}
