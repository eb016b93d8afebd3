//! Tests of cluster files, and of hosts that are broken, unresponsive, untrusted, shared or short of resources.

mod absences;
mod bad_hosts;
mod cluster;
mod full_host_disk;
mod resource_limits;
mod security;
mod sleep_inhibitor;
mod thread_failures;
mod unresponsive_hosts;
mod untrusted_hosts;
