//! The control plane. This crate is internal and may change in any release.
//!
//! A running batch has one manager: in a local process, or on the leader of a Raft group of [`daemon`]s. Every command
//! reaches it through a [`client`], which also hands a batch over from the one to the other.
//!
//! Daemons run only on hosts, so they are built only for Linux. Both sides share:
//! - [`protocol`], [`wire`], [`connection`], [`legacy_names`]: the calls that a daemon answers, their framing, and how to reach a daemon.
//! - [`membership`], [`certificates`]: the daemons of a batch, and their certificates.
//! - [`daemon_hosts`]: which machine's daemon serves a host.
//! - [`record`]: the contents of the replicated log.
//! - [`transfer`]: file uploads.
//! - [`diagnostics`]: `TITAN_LOG`, and each daemon's log file.
//!
//! # Requests
//! Every command is a client that finds the batch's one owner. The driver validates a request, appends it to the log, and replies once it
//! is committed. Daemons forward requests to the leader. Clients reach the daemons through the `Replicas` trait, which has a second
//! implementation for batches that 0.2.0 detached. A client sends a request only to a manager that has just responded, and withdraws it
//! by unlocking its file or closing its connection. A download owns nothing: it replays the log into the usual sinks.
//!
//! # Handover
//! `titan detach` holds a handover lock while it:
//!
//! 1. starts the daemons and uploads the inputs, as the batch keeps running;
//! 2. asks the manager to log all values, drain the hosts that are left out, and pause;
//! 3. uploads the journal and the partial results;
//! 4. commits by renaming one local file, then tells the daemons.
//!
//! A paused manager neither writes to agents nor connects to them. If the lock is released before the commit, it continues and the
//! daemons exit. If the client dies after it, the next client starts the group.
//!
//! # Daemons
//! - On each host, a `supervise` process restarts the `serve` process, which holds the replica and, on the leader, the manager. A Mac is
//!   never a host, so the daemon is built only for Linux.
//! - A new leader first rebuilds a batch directory from the log. Results are replicated with the entries.
//! - The replicas are fixed at the handover; a host that is added later only runs tasks. A leader resigns before a full disk can fail a task.
//! - Checkpoints are files in the batch directory, not log entries, because the log would keep every version. The leader copies them to
//!   the other replicas in the background.
//! - Every message renews an agent's lease, so a deposed leader must fall silent. A leader writes to agents only while it holds a
//!   one-second *leader lease*, and its successor allows for that overlap.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]
#![cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, unreachable_pub, reason = "the shared modules also have the daemon's side")
)]

mod certificates;
pub mod client;
mod connection;
#[cfg(target_os = "linux")]
pub mod daemon;
pub mod daemon_hosts;
pub mod diagnostics;
mod legacy_names;
pub mod membership;
mod protocol;
mod record;
mod transfer;
mod wire;
