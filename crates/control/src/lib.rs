//! The control plane. This crate is internal and may change in any release.
//!
//! A running batch has one manager: in a local process, or on the leader of a Raft group of [`daemon`]s. Every command
//! reaches it through a [`client`], which also hands a batch over from the one to the other.
//!
//! Daemons run only on hosts, so they are built only for Linux. Both sides share:
//! - [`protocol`], [`wire`], [`connection`], [`legacy_names`]: the calls that a daemon answers, their framing, and how to reach a daemon.
//! - [`membership`], [`certificates`]: the daemons of a batch, and their certificates.
//! - [`record`]: the contents of the replicated log.
//! - [`transfer`]: file uploads.
//! - [`diagnostics`]: `TITAN_LOG`, and each daemon's log file.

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
