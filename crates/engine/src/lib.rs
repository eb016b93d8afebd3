//! The engine that runs a batch. It has no user interface of its own. This crate is internal and may change in any
//! release.
//!
//! # Layout
//! - [`run`]: restores a batch from its journal, and sets up the driver and the sinks.
//! - [`driver`]: connects the manager to the hosts, the journal and the sinks.
//! - [`tasks`]: generates the tasks of each job.
//! - [`sinks`]: delivers the results of tasks to stdout and to files. Each destination is called a *sink*.
//! - [`image_format`]: converts a kernel's PNG output to other formats.
//! - [`video`]: encodes a kernel's videos with ffmpeg.
//! - [`outcome`], [`exit_code`], [`summary`]: describe how a run ended. [`on_finish`]: runs the `--on-finish` command.
//! - [`tally`]: statistics for progress displays. [`runtime`]: the Tokio runtime.
//!
//! # Recovery
//! Resume, detach and failover share one code path: restore the state from the journal, commit a higher *epoch* (the
//! generation number of the batch's manager), then connect to the agents. The order matters, because a manager stops
//! any attempt that it does not recognize.
//!
//! The new manager *adopts* the agents and attempts that are still running. Results wait for delivery in the *spool*, a
//! store in the batch directory, and an adopted attempt resumes sending its output from the end of the spooled data. An
//! agent from another build is adopted if it has this protocol version or the previous one, and the batch has no
//! kernels.
//!
//! | State | Recovered from |
//! |---|---|
//! | Tasks, values, outcomes, control commands, added hosts, service versions | Their journal entries |
//! | Retry counters, retry delays, start times of attempts, whether `--halt` has triggered | The manager's `SavedState` records |
//! | Whether a service is ready, is being updated to a new version, or is shutting down | `SavedState` records |
//! | Quarantines, hosts that are excluded for a task or job | `SavedState` records. `titan resume` discards these, because the user may have fixed the hosts |
//! | The `--delay` timer, task durations, queues, dependencies, drains, counts | Derived from the state above |
//! | Workers, running attempts, allocations, host liveness | Reports from agents, Slurm and Kubernetes. Host timeouts restart |
//! | Warnings, files retained on hosts, notes on output files | Journal entries. An agent also resends them until the attempt is acknowledged |
//! | Committed output files, delivered results | `FilesCommitted` and `TaskReported` entries |
//! | Partially printed results | The cursor file, which records how much has been printed |
//! | `--keep-order` position, backpressure, a kernel's output file | Derived from the undelivered results in the spool |
//! | Prepared input listings, unacknowledged client requests, an unfinished detach | Not recovered; the manager or the client retries them |
//!
//! # Output
//! - The printer never blocks while writing to a pipe, and records each write in the cursor file. The cursor file is
//!   preallocated and separate from the journal, so it can be updated on a full disk.
//! - Backpressure depends on the size of the unprinted results. With `--keep-order`, a task that the output is waiting
//!   for may always start.
//! - A cancelled batch retains its spool if it has unprinted results. Its journal contains the cancel request, so a
//!   resume delivers those results without running any tasks.
//! - With `--line-buffer`, a slow reader of stdout makes the driver throttle the connections to the agents. Pausing
//!   them instead would let leases expire.
//!
//! # Split inputs
//! - A chunk is a byte range of the input, and the journal stores only its offsets. Splitting seeks directly to each
//!   boundary, unless it must count records or parse CSV rows.
//! - `--pipe` saves its stream to one sparse file, which is then split as for `--pipepart`. The ranges of completed
//!   tasks are freed by punching holes. Limits on the chunks that wait for a worker or for being freed block the producer.
//! - A chunk is sent to a remote agent as an input file. A local agent reads the range directly.
//! - A job in a batch file has a fixed number of chunks, so it is an ordinary task array even if its input file does
//!   not exist yet.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "self-explanatory items of this internal crate need no doc comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod driver;
pub mod exit_code;
pub mod image_format;
pub mod on_finish;
pub mod outcome;
pub mod run;
pub mod runtime;
pub mod sinks;
pub mod summary;
pub mod tally;
pub mod tasks;
pub mod video;
