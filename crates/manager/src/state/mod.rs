//! The components of the manager's state. Each encapsulates its data and documents its invariant.

pub(crate) mod admission;
pub(crate) mod fencing;
pub(crate) mod hosts;
pub(crate) mod jobs;
pub(crate) mod leases;
pub(crate) mod locality;
pub(crate) mod lost_attempts;
pub(crate) mod queue;
pub(crate) mod recovery;
pub(crate) mod retries;
pub(crate) mod services;
pub(crate) mod shutdown;
pub(crate) mod workers;
