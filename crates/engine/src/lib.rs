//! Runs a batch and prints nothing. This crate is internal and may change in any release.
//!
//! # Layout
//! - [`run`]: restores a batch from its log, and assembles what runs it. [`driver`]: connects the manager to hosts, the log and the sinks.
//! - [`tasks`]: generates the tasks of each job. [`sinks`]: deliver their results. [`image_format`]: converts a kernel's PNG.
//! - [`outcome`], [`exit_code`], [`summary`]: how a run ended. [`on_finish`]: the command that receives the summary.
//! - [`tally`]: counts for progress displays. [`json`]: the envelope of JSON output. [`runtime`]: the async runtime.
//!
//! # Recovery
//! Resume, detach and failover share one path: restore the state from the log, commit a higher *epoch*, then connect to the agents. The
//! order matters, because a manager stops attempts that it does not know. An adopted attempt continues its output where the spool ends.
//! A running agent of another build is adopted if its protocol is the same and the batch has no kernels.
//!
//! | State | Source |
//! |---|---|
//! | Tasks, values, outcomes, user's changes, added hosts, service versions | Their log entries |
//! | Retry counters and waits, start times, a triggered halt; readiness, updates and shutdown of services | The manager's `Saved` records |
//! | Quarantines, hosts that cannot run a task or job | `Saved` records. `titan resume` drops them, since the user may have fixed the hosts |
//! | `--delay` gap, task durations, queues, dependencies, drains, counts | Derived from the above |
//! | Workers, running attempts, allocations, host liveness | Reported by agents, Slurm and Kubernetes. Timeouts for hosts start again |
//! | Warnings, kept files, notes on outputs | Log entries. Agents repeat theirs until the attempt is acknowledged |
//! | Output files in place, delivered results | `Placed` and `Told` entries |
//! | Partly printed results | The cursor file |
//! | `-k` order, backpressure, a kernel's output file | Derived from the undelivered results in the spool |
//! | Staged inputs, unacknowledged requests, an uncommitted handover | Dropped; the manager or the client repeats them |
//!
//! # Output
//! - The printer never blocks in a write to a pipe, and records each write in the cursor file. That file is preallocated and not part of
//!   the log, so it works on a full disk.
//! - Backpressure derives from the unprinted results. With `-k`, the tasks that the output waits for may always start.
//! - A cancelled batch with unprinted results keeps its spool. Its log has the request to cancel, so a resume only delivers them.
//! - For `--line-buffer`, the driver slows the connections down. Stopping them would let the leases expire.
//!
//! # Split inputs
//! - A chunk is a byte range, and the log has only its offsets. Splitting skips to each boundary, unless records are counted or are CSV rows.
//! - `--pipe` saves its stream in one sparse file, and punches holes where tasks have completed. From there on it works like
//!   `--pipepart`. The number of chunks that wait for a worker is limited, which blocks the producer.
//! - A chunk travels as an input file, except that a local agent reads the range itself.
//! - A job of a batch file has a fixed number of chunks, so it is an ordinary array, although its file may not exist yet.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod driver;
pub mod exit_code;
pub mod image_format;
pub mod json;
pub mod on_finish;
pub mod outcome;
pub mod run;
pub mod runtime;
pub mod sinks;
pub mod summary;
pub mod tally;
pub mod tasks;
