//! The local store of batches. Each batch has a directory from which it can be resumed.
//!
//! # Layout
//! - this file: the directory of all batches, and the lookup of a batch.
//! - [`dir`]: one batch's directory; [`lock`]: its lock; `temporaries`: its temporary files elsewhere.
//! - [`specification`]: what was submitted; [`journal`]: what has happened since.
//! - [`spool`]: results that await their sink, and retained task output; [`steady`]: files with incremental writeback.
//! - [`cursors`]: how far output has been printed.
//! - [`logs`]: service logs.
//! - [`checkpoints`]: the latest checkpoint of each task; [`leftovers`]: files that hosts keep.
//! - [`owner`]: who runs a batch; [`mailbox`]: requests to a local owner; [`detached`]: the hosts that own a batch.
//! - [`live`]: progress of a running batch; [`ended`]: the marker of a finished one; [`view`]: the status of either.
//! - [`traffic`]: bytes exchanged with each host.
//! - [`disk`]: syncs files that must survive a power failure.
//! - [`intake`]: the saved input of a pipe; [`values`]: reads a job's values from it and from lists.
//! - [`versions`]: file versions that are no longer in the project; [`hash`]: content hashes.
//! - [`request`]: requests to the owner of a batch; [`ending`]: reasons to stop a batch early.
//! - [`system`]: threads, log files and clocks, which the simulation replaces.
//! - `prune`: removes old batches.
//!
//! # One owner
//! A running batch has one active manager: in the process that holds the lock of the batch directory, or on the Raft leader. A local
//! owner receives requests as files, because a socket would not work between login nodes that share the directory.
//!
//! # The log
//! `Log` has three implementations, chosen when the batch is opened: none (for `titan explore`, where a sync takes longer than a tile),
//! a local write-ahead log, and a replicated log. Appending never waits; it returns a position to wait for.
//!
//! - A busy log, local or replicated, delays each sync by 10 ms to cover more entries.
//! - Results are synced before their entries. `titan run` skips that sync for tasks under a second, which can be recomputed.
//! - Locally, a start needs no sync: the epoch is synced first, so the next manager recognizes unknown attempts as old. With Raft, an
//!   attempt starts only after its entry is committed.
//! - The spool keeps output files until their move is logged, so a crash cannot mix two attempts.
//! - A job is closed only when all its values are read, so a truncated list is never COMPLETED.
//!
//! # Formats
//! A batch is stored as JSON, not as arguments, so options can change; new fields have defaults. Tasks are regenerated from it and
//! checked against a hash in the log. [`specification`] migrates format 2, and the command line converts format 1. Format 4 only adds
//! kinds of entries. A leader leaves them out for a batch of format 3, whose other replicas may not know them.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

pub mod checkpoints;
pub mod cursors;
pub mod detached;
pub mod dir;
pub mod disk;
pub mod ended;
pub mod ending;
#[cfg(test)]
mod fuzz;
pub mod hash;
pub mod intake;
pub mod journal;
pub mod leftovers;
pub mod live;
pub mod lock;
pub mod logs;
pub mod mailbox;
pub mod owner;
pub(crate) mod prune;
pub mod request;
pub mod specification;
pub mod spool;
pub mod steady;
pub mod system;
pub mod temporaries;
pub mod traffic;
pub mod values;
pub mod versions;
pub mod view;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use titan_config::Error;
use titan_config::cluster::StateOptions;
use titan_config::paths::named;
use titan_config::pattern::shell;
use titan_config::suggest::nearest;
use titan_config::text::printable;
use titan_proto::id::BatchId;
use titan_spec::batch::FileMark;

use crate::system::{Os, System};
use detached::Detached;
use dir::{BatchDir, Opened, check_ours};
use lock::open_lock;
use owner::Owner;
use specification::{Convert, Heading, Specification};

/// Lock file held while batches are created or pruned, so that a new batch is not pruned before it is locked.
const STORE_LOCK: &str = ".lock";

/// The folder of all batches.
#[derive(Debug, Clone)]
pub struct Store {
    folder: PathBuf,
    system: Arc<dyn System>,
}

/// One batch of the folder.
#[derive(Debug, Clone)]
pub struct Stored {
    pub id: BatchId,
    pub path: PathBuf,
    /// Time at which the batch was begun. It sorts batches, and means nothing else.
    pub began: SystemTime,
    /// Short description of the batch, if it can be read.
    pub heading: Option<Heading>,
}

impl Store {
    /// Returns the folder that was chosen, or the user's own.
    pub fn find(chosen: Option<&Path>) -> Result<Self, Error> {
        if let Some(folder) = chosen {
            let absolute = std::path::absolute(folder);
            let problem = |error| Error::usage(format!("--batch-dir {}: {error}", folder.display()));
            return absolute.map(|folder| Self::at(&folder)).map_err(problem);
        }
        let state = titan_platform::directories::state().ok_or_else(|| {
            let hint = "set HOME or XDG_STATE_HOME to a directory that you own";
            Error::local("cannot determine the state directory").with_hint(hint)
        })?;
        Ok(Self::at(&state.join("titan").join("batches")))
    }

    /// Does what [`Store::find`] does, but a folder that was chosen has to be there.
    pub fn existing(chosen: Option<&Path>) -> Result<Self, Error> {
        if let Some(folder) = chosen.filter(|folder| !folder.is_dir()) {
            let problem = format!("--batch-dir {}: no such directory", folder.display());
            return Err(Error::usage(problem));
        }
        Self::find(chosen)
    }

    pub fn at(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), system: Arc::new(Os) }
    }

    /// Replaces the operating system for all batches that this store opens.
    #[must_use]
    pub fn with_system(self, system: Arc<dyn System>) -> Self {
        Self { system, ..self }
    }

    /// Makes a new batch. Removes batches that are too old, and what killed titans have left elsewhere.
    pub fn create(&self, specification: &Specification, options: StateOptions) -> Result<BatchDir, Error> {
        self.create_with(options, || BatchDir::create(&self.system, &self.folder, specification))
    }

    /// Creates the directory of a batch that ends with this process: it has no log, and nobody can find or resume it.
    pub fn create_ephemeral(&self, secret: u64, options: StateOptions) -> Result<BatchDir, Error> {
        self.create_with(options, || BatchDir::create_ephemeral(&self.system, &self.folder, secret))
    }

    fn create_with(
        &self,
        options: StateOptions,
        make: impl FnOnce() -> io::Result<BatchDir>,
    ) -> Result<BatchDir, Error> {
        let create = || {
            make_folders(&self.folder).map_err(|error| named(&self.folder, &error))?;
            let store_lock = open_lock(&self.folder.join(STORE_LOCK))?;
            store_lock.lock()?;
            prune::sweep(self, options);
            make()
        };
        create().map_err(|error| {
            let remedy = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free up disk space, set",
                _ => "set",
            };
            let hint = format!("{remedy} XDG_STATE_HOME to a directory that you own, or pass --batch-dir DIR");
            Error::local(format!("cannot create the batch directory: {error}")).with_hint(hint)
        })
    }

    /// Makes the directory of a batch that another machine has begun, with its id. `journal` is what that machine had of the journal.
    pub fn adopt(&self, id: &BatchId, specification: &Specification, journal: &[u8]) -> Result<Stored, Error> {
        let path = self.folder.join(id.as_str());
        let make = || {
            make_folders(&path.join(spool::SPOOL))?;
            specification.write(&path)?;
            write_file(&path.join(journal::FILE), journal)
        };
        make().map_err(|error| named(&path, &error))?;
        self.named(id.as_str())
    }

    /// Opens a batch to resume it. `convert` does that for what an earlier titan has written. Fails if somebody else
    /// works on the batch, or it can't be read.
    pub fn open(&self, batch: &Stored, convert: Convert<'_>) -> Result<Opened, Error> {
        let opened = self.open_shared(batch, convert)?;
        // Checked under the lock: a handover takes its own lock first and then looks at this one.
        match lock::handover(&batch.path) {
            Some(holder) => Err(Error::usage(format!("batch {} is being detached by {holder}", batch.id))),
            None if Detached::of(&batch.path).is_some() => {
                let problem = format!("cannot resume batch {}: it is detached and managed by its hosts", batch.id);
                Err(Error::usage(problem)
                    .with_hint(format!("attach to download its results: {}", batch.command("attach"))))
            }
            None => Ok(opened),
        }
    }

    /// Opens a batch without becoming its manager: to hand it over, or to download its results.
    pub fn open_shared(&self, batch: &Stored, convert: Convert<'_>) -> Result<Opened, Error> {
        BatchDir::open(&self.system, &batch.id, &batch.path, convert)
    }

    /// Returns all batches, the newest first.
    pub fn list(&self) -> Vec<Stored> {
        let mut batches: Vec<Stored> = self.entries().filter_map(|(id, path)| Stored::read(id, path)).collect();
        titan_collections::sort_by(&mut batches, |one, other| {
            other.began.cmp(&one.began).then_with(|| one.id.cmp(&other.id))
        });
        batches
    }

    /// Returns what looks like a batch's directory and belongs to this user. Others may write in the folder, and a
    /// directory of theirs could name any file of ours to be removed.
    fn entries(&self) -> impl Iterator<Item = (BatchId, PathBuf)> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let named = entries.filter_map(|entry| Some((BatchId::parse(entry.file_name().to_str()?)?, entry.path())));
        named.filter(|(_, path)| check_ours(path).is_ok())
    }

    /// Finds the batch that a person means: by its id, by the beginning of one, or by its name.
    pub fn named(&self, word: &str) -> Result<Stored, Error> {
        let all = self.list();
        if let Some(exact) = all.iter().find(|batch| batch.id.as_str() == word) {
            return Ok(exact.clone());
        }
        let alike: Vec<&Stored> = all.iter().filter(|batch| batch.id.as_str().starts_with(word)).collect();
        let has_name = |batch: &&Stored| batch.heading.as_ref().is_some_and(|heading| heading.name == word);
        let named = || all.iter().filter(has_name);
        // What runs is meant rather than what was begun later and has ended.
        let of_name = || named().find(|batch| batch.is_under_way()).or_else(|| named().next());
        match (&alike[..], of_name()) {
            (_, Some(newest)) => Ok(newest.clone()),
            ([only], None) if !word.is_empty() => Ok((*only).clone()),
            ([_, _, ..], None) if !word.is_empty() => {
                let ids: Vec<&str> = alike.iter().map(|batch| batch.id.as_str()).collect();
                let problem = format!("'{}' matches more than one batch: {}", printable(word), ids.join(", "));
                Err(Error::usage(problem).with_hint("specify the full batch ID"))
            }
            _ => {
                let names = all.iter().flat_map(|batch| {
                    let name = batch.heading.as_ref().map(|heading| heading.name.as_str());
                    [Some(batch.id.as_str()), name].into_iter().flatten()
                });
                let hint = match nearest(word, names) {
                    Some(near) => format!("did you mean '{near}'? to list all batches, run: titan batches"),
                    None => "to list all batches, run: titan batches".to_owned(),
                };
                Err(Error::usage(format!("batch '{}' not found", printable(word))).with_hint(hint))
            }
        }
    }
}

impl Stored {
    fn read(id: BatchId, path: PathBuf) -> Option<Self> {
        let (began, heading) = Heading::read(&path)?;
        Some(Self { id, path, began, heading })
    }

    /// Returns true if the batch is running, locally or on its hosts.
    pub fn is_under_way(&self) -> bool {
        match Owner::of(&self.path) {
            Owner::Process(_) | Owner::Handover(_) => true,
            Owner::Hosts(_) => Detached::cached_status(&self.path).is_none_or(|status| status.end.is_none()),
            Owner::Nobody => false,
        }
    }

    /// Reads what the batch is, whether or not a titan works on it.
    pub fn specification(&self, convert: Convert<'_>) -> Result<Specification, Error> {
        Specification::read(&self.path, convert)
    }

    /// Reads the specification, with the hosts that the local journal says were added since.
    pub fn current_specification(&self, convert: Convert<'_>) -> Result<Specification, Error> {
        let mut specification = self.specification(convert)?;
        let mut added = Vec::new();
        if let Ok(bytes) = fs::read(self.path.join(journal::FILE)) {
            // Whoever needs the rest of the journal reports any damage.
            let _ = titan_manager::journal::read(&bytes, |entry, _| {
                if let titan_manager::journal::Entry::HostAdded(host) = entry {
                    added.push(host);
                }
            });
        }
        specification.batch.add_hosts(&added);
        Ok(specification)
    }

    /// Returns true if the batch was cancelled before all of its results were printed. A resume prints them, and runs nothing.
    pub fn has_unprinted_results(&self) -> bool {
        self.path.join(dir::UNPRINTED).exists()
    }

    /// Returns the command that resumes the batch, with these options.
    pub fn way_on(&self, options: &str) -> String {
        self.command(&format!("resume{options}"))
    }

    /// Returns a titan command about the batch, from the command's first words.
    pub fn command(&self, words: &str) -> String {
        let folder = self.path.parent().unwrap_or(&self.path);
        let is_default = Store::find(None).is_ok_and(|store| store.folder == folder);
        let chosen = match is_default {
            true => String::new(),
            false => {
                let folder = shell::for_paste(&[folder.as_os_str().as_bytes().to_vec()]);
                format!(" --batch-dir {}", String::from_utf8_lossy(&folder))
            }
        };
        format!("titan {words}{chosen} {}", self.id)
    }

    /// Returns the file that the batch was made of, if it was made of one. `convert` does that for a batch of an earlier titan.
    pub fn file(&self, convert: impl Fn(&[u8]) -> Option<FileMark>) -> Option<FileMark> {
        specification::file_of(&self.path, convert)
    }
}

/// Makes folders that nobody else can enter.
pub fn make_folders(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Makes a file that nobody else can read, or empties it.
pub fn make_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Writes a file that nobody else can read.
pub fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    make_file(path)?.write_all(bytes)
}

/// Replaces a file atomically, even if several processes do so at once. It is not synced.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_added_extension(format!("{}.new", std::process::id()));
    let replaced = write_file(&temporary, bytes).and_then(|()| fs::rename(&temporary, path));
    replaced.inspect_err(|_| drop(fs::remove_file(&temporary)))
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Makes a batch in that folder of batches, for tests.
#[cfg(test)]
pub(crate) fn any_batch(batches: &Path) -> BatchDir {
    Store::at(batches).create(&Specification::default(), StateOptions::default()).unwrap()
}

/// Returns the wall-clock time in Unix milliseconds. It may jump, so no lease depends on it.
pub fn now_ms() -> u64 {
    #[expect(clippy::disallowed_methods, reason = "for display, and for the time between two managers")]
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
