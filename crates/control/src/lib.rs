//! The control plane of a batch. This crate is internal and may change in any release.
//!
//! A running batch has exactly one manager, which runs either in a local process or on the leader of a Raft group of
//! [`daemon`]s. Commands reach the manager through a [`client`]. The client also performs the *handover*, which moves a
//! batch from the local process to the daemons.
//!
//! Daemons run only on hosts, and hosts run Linux, so the [`daemon`] module is built only for Linux. The client and the
//! daemon share these modules:
//! - [`protocol`], [`wire`]: the daemon's RPC messages and their framing.
//! - [`connection`]: locating a daemon and connecting to it.
//! - [`membership`], [`certificates`]: the daemons of a batch and their TLS certificates.
//! - [`daemon_hosts`]: the mapping from hosts to the machines that run their daemons.
//! - [`record`]: the record format of the replicated log.
//! - [`selection`], [`result_query`]: what a reader asks for, of the whole log and of single results.
//! - [`transfer`], [`upload`]: the format in which files are sent, and uploads through a host's blob cache.
//! - [`paced_stream`]: flow control and compression for a client's connection.
//! - [`diagnostics`]: `TITAN_LOG` and each daemon's log file.
//!
//! # Requests
//! A client sends each request to the current owner of the batch: a local process or the daemons, which forward the
//! request to their leader. The driver (the event loop that runs the manager) validates the request, appends it to the
//! log, and replies once the entry is committed.
//!
//! A client sends a request only to a manager that has just responded. To withdraw a request, the client unlocks the
//! request's file (for a local manager) or closes the connection (for a daemon). Downloading the results does not take
//! ownership of the batch: it only replays the replicated log, and delivers each result as a local run would.
//!
//! # Handover
//! `titan detach` holds the handover lock while it:
//!
//! 1. starts the daemons and uploads the inputs, while the batch keeps running;
//! 2. asks the manager to log all parameter values, wait for the tasks that the daemons cannot take over, and pause;
//! 3. uploads the journal and the partial results;
//! 4. commits the handover by renaming one local file, then notifies the daemons.
//!
//! A paused manager neither writes to agents nor connects to them. If the lock is released before the commit, the
//! manager resumes and the daemons exit. If the client dies after the commit, the next client starts the Raft group.
//!
//! # Daemons
//! - On each host, a `supervise` process restarts the `serve` process if it crashes. The `serve` process runs the Raft
//!   replica and, on the leader, the manager.
//! - A new leader first rebuilds a batch directory from the replicated log, which contains task results as well as
//!   journal entries.
//! - The set of replicas is fixed at the handover. A host that is added later only runs tasks.
//! - A leader whose disk is full resigns, so that the full disk does not fail any task.
//! - Checkpoints are files in the batch directory, not log entries, because the log would retain every version. The
//!   leader copies them to the other replicas in the background.
//! - An agent keeps running only while its *lease* lasts. Every message from a manager renews that lease, so a deposed
//!   leader must stop sending. A leader therefore writes to agents only while it holds a one-second *leader lease*. Its
//!   successor assumes that the agents' leases may have been renewed for that much longer.
//!
//! # Old batches
//! A client talks only to daemons of its own protocol, whose names end in its version. If a host has the directory of
//! an earlier daemon instead, the new daemon reads that directory, and answers a reader's calls from it. It joins no
//! Raft group, and leaves the old daemon running until the batch has finished or is cancelled.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate: self-explanatory items are not documented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]
#![cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, unreachable_pub, reason = "the shared modules contain code that only the daemon uses")
)]

mod certificates;
pub mod client;
mod connection;
#[cfg(target_os = "linux")]
pub mod daemon;
pub mod daemon_hosts;
pub mod diagnostics;
pub mod membership;
mod paced_stream;
mod protocol;
mod record;
mod result_query;
pub mod selection;
mod transfer;
mod upload;
mod wire;
