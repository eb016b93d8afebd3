//! The titan that runs a batch for its deputies. It begins as `titan resume` does: with a directory, which it makes of the files that were
//! given and of the record. It delivers no results: they stay for whoever attaches.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use titan_manager::{End, Manager};
use titan_proto::codec;
use titan_proto::id::TaskId;

use super::change::renew;
use super::clerk::{Clerk, gone, say};
use super::door::Post;
use super::given::PARTS;
use super::mandate::Mandate;
use super::place::Place;
use super::record::{Record, result_of};
use super::words::{FromActing, ToActing, receive_blocking};
use crate::batch::{Batch, Printing, Values};
use crate::driver::Observer;
use crate::driver::notification::Notification;
use crate::ending::Endings;
use crate::launch::Locale;
use crate::run::{Options, Ready, Role};
use crate::sinks::Reporter;
use crate::sinks::record::TaskRecord;
use crate::state::arrivals::Writer;
use crate::state::dir::{self, BatchDir, Conclusion, Opened};
use crate::state::ended::BatchState;
use crate::state::journal::Journal;
use crate::state::logs;
use crate::state::specification::refuse;
use crate::state::spool::Spool;
use crate::state::view::at_end;
use crate::state::{Store, Stored, make_folders};
use crate::tally::Tally;
use crate::tally::live::live;
use crate::tally::names::Names;
use titan_config::cluster::{Cluster, Host, Reach, StateOptions};
use titan_config::paths::FILES_OF_OTHERS;

/// Time for which hosts are waited for when none is up: whoever closed the laptop can't help before the morning.
const PATIENCE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Time between two reports of the batch's state.
const LIVE_SPAN: Duration = Duration::from_secs(1);

/// Runs the batch. Fails if another titan is to try again.
pub(super) fn run(name: &str) -> io::Result<()> {
    let place = Place::named(name);
    let appointment =
        place.appointment()?.ok_or_else(|| io::Error::other("the host daemon has not been assigned a batch"))?;
    let post = Arc::new(Post::new(appointment)?);
    let folder = place.acting().join(&post.appointment.batch);
    let writer = rebuild(&place.given(), &folder)?;
    let store = Store::at(&place.acting());
    let stored = store.named(&post.appointment.batch).map_err(io::Error::other)?;
    let Opened { directory, specification, past } = store.open(&stored, &refuse).map_err(io::Error::other)?;
    if past.ended.is_some_and(|ended| ended.is_final) {
        return tell_end(&stored);
    }
    let settled_bytes = writer.leave()?;
    add_parts(&place.given().join(PARTS), &directory.spool())?;
    let batch = adapted(specification.batch, &post, &folder);
    let mandate = Mandate::new();
    let clerk = listen(&place.given(), &directory, settled_bytes, mandate.clone())?;
    directory.journal().copy_to(clerk.clone());
    directory.spool().copy_to(clerk);
    let role = Role::Deputy { post, mandate, locale: Locale::of_deputy() };
    let ended = crate::runtime::block_on(async {
        let (_sender, mut endings) = Endings::channel();
        let ready = Ready::new(&batch, &directory, past, Options { role, ..Options::default() })?;
        let (tally, names) = (Tally::new(ready.hosts().iter().cloned()), Names::of(&batch, ready.jobs()));
        let mut teller = Teller { directory: directory.path().to_owned(), tally, names, next_live: Instant::now() };
        ready.run(&mut teller, Box::new(Nobody), &mut endings).await
    });
    let ended = ended.map_err(io::Error::other)?;
    let verdict = match (ended.verdict, ended.write_error) {
        (Some(verdict), None) if verdict.end != End::NoWorkers => verdict,
        (_, Some(error)) => return Err(error),
        _ => return Err(io::Error::other("no host is up")),
    };
    let (state, exit_code) = match verdict.end {
        End::Cancelled => (BatchState::Cancelled, 1),
        _ if verdict.failed + verdict.cancelled > 0 => (BatchState::Failed, 1),
        _ => (BatchState::Completed, 0),
    };
    directory.conclude(Conclusion { verdict, exit_code, is_final: true, state })?;
    tell_end(&stored)
}

/// Tells the deputy how the batch has ended, for those who ask.
fn tell_end(batch: &Stored) -> io::Result<()> {
    at_end(batch).iter().try_for_each(|live| {
        say(&FromActing::Live(serde_json::to_vec(live)?));
        Ok(())
    })
}

/// Makes the directory of the batch, as the titan before would have left it. Returns the results that haven't come to their end.
fn rebuild(given: &Path, folder: &Path) -> io::Result<Writer> {
    if let Some(above) = folder.parent() {
        let _ = fs::remove_dir_all(above);
    }
    make_folders(folder)?;
    for entry in fs::read_dir(given)? {
        let (from, to) = (entry?.path(), |path: &Path| folder.join(path.file_name().unwrap_or_default()));
        if from.ends_with(PARTS) {
            continue;
        }
        if from.is_dir() {
            // Outputs that other tasks are given are added there.
            copy_folder(&from, &to(&from))?;
        } else {
            fs::copy(&from, to(&from))?;
        }
    }
    let journal = Journal::open(folder, |_, _| ()).map_err(io::Error::other)?;
    let spool = dir::spool_of(folder);
    spool.prepare()?;
    let mut writer = spool.writer(u64::MAX, usize::MAX);
    let mut stdin = io::stdin().lock();
    loop {
        match receive_blocking::<ToActing>(&mut stdin)? {
            ToActing::Record(record) => add(Record::decode(&record)?, &journal, &spool, &mut writer)?,
            ToActing::Begin => break,
            ToActing::Settled | ToActing::Cancel | ToActing::Change(_) | ToActing::Leads(_) => {}
        }
    }
    journal.sync()?;
    Ok(writer)
}

fn add(record: Record, journal: &Journal, spool: &Spool, writer: &mut Writer) -> io::Result<()> {
    match record {
        Record::Nothing | Record::Cancelled => Ok(()),
        Record::Part { attempt, at, bytes } => writer.add_part(attempt, at, &bytes),
        Record::Entries(entries) => {
            for (task, attempt) in entries.iter().filter_map(result_of) {
                if writer.end(attempt)? {
                    spool.keep(attempt, task)?;
                }
            }
            journal.note_soon(entries, None);
            Ok(())
        }
    }
}

/// Adds what another titan has received of attempts that still run, unless the record has it.
fn add_parts(parts: &Path, spool: &Spool) -> io::Result<()> {
    for entry in fs::read_dir(parts).into_iter().flatten() {
        let entry = entry?;
        let place = spool.folder.join(entry.file_name());
        if !place.exists() {
            fs::copy(entry.path(), place)?;
        }
    }
    Ok(())
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    make_folders(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy_folder(&from, &to)?;
        } else if fs::hard_link(&from, &to).is_err() {
            // Nobody writes into a file in its place: outputs replace it.
            fs::copy(&from, &to)?;
        }
    }
    Ok(())
}

/// Returns the batch as it is run here: over the doors of other deputies, and with the files that were given.
fn adapted(batch: Batch, post: &Post, directory: &Path) -> Batch {
    let others = directory.join(FILES_OF_OTHERS);
    let inside = |path: &Path| others.join(path.strip_prefix("/").unwrap_or(path));
    let seat = |host: &Host| post.appointment.seats.iter().position(|seat| seat.host == host.name);
    let reach = |host: Host| Some(Host { reach: Reach::Deputy(seat(&host)? as u16 + 1), agent: None, ..host });
    let hosts = batch.cluster.hosts.into_iter().filter_map(reach).collect();
    let cluster = Cluster { hosts, state: StateOptions::default(), ..batch.cluster };
    let mut jobs = batch.jobs;
    // All values were read before the batch was handed over.
    for job in jobs.iter_mut().filter(|job| matches!(job.values, Values::Lists(_))) {
        job.values = Values::Given;
    }
    let (folder, root) = (inside(&batch.folder), inside(&batch.root));
    let rules = crate::batch::Rules { wait_for_hosts: Some(PATIENCE), reuses: false, ..batch.rules };
    Batch { folder, root, cluster, jobs, rules, printing: Printing::default(), ..batch }
}

/// Starts to hear the deputy.
fn listen(
    given: &Path,
    directory: &BatchDir,
    settled_bytes: BTreeMap<titan_proto::id::AttemptId, u64>,
    mandate: Mandate,
) -> io::Result<Arc<Clerk>> {
    let (sender, settled) = mpsc::channel();
    let (path, given) = (directory.path().to_owned(), given.join(FILES_OF_OTHERS));
    thread::Builder::new().name("deputy".to_owned()).spawn(move || {
        let mut stdin = io::stdin().lock();
        loop {
            match receive_blocking(&mut stdin) {
                Ok(ToActing::Settled) => drop(sender.send(())),
                Ok(ToActing::Cancel) => drop(dir::ask_to_cancel(&path)),
                Ok(ToActing::Change(changes)) => {
                    let renewed = renew(&given, &path.join(FILES_OF_OTHERS));
                    drop(renewed.and_then(|()| dir::ask_to_change(&path, &changes)));
                }
                Ok(ToActing::Leads(at)) => mandate.prolong(at),
                Ok(ToActing::Record(_) | ToActing::Begin) => {}
                Err(_) => gone(),
            }
        }
    })?;
    Ok(Arc::new(Clerk::new(directory.spool(), settled_bytes, settled)))
}

/// Tells whoever follows the batch what happens.
struct Teller {
    /// The batch's directory.
    directory: PathBuf,
    tally: Tally,
    names: Names,
    next_live: Instant,
}

impl Observer for Teller {
    fn note(&mut self, note: &Notification) {
        self.tally.note(note);
        if let Ok(note) = codec::encode_long(note) {
            say(&FromActing::Note(note));
        }
    }

    fn wants_sessions(&self) -> bool {
        false
    }

    fn tick(&mut self, manager: &Manager) {
        if Instant::now() < self.next_live {
            return;
        }
        self.next_live = Instant::now() + LIVE_SPAN;
        let mut live = live(&self.tally, manager, |task| self.names.label(task));
        let replicas: Vec<TaskId> = manager.replicas().iter().map(|replica| replica.task).collect();
        live.logs = logs::ends(&self.directory, &replicas);
        if let Ok(live) = serde_json::to_vec(&live) {
            say(&FromActing::Live(live));
        }
    }
}

/// Nobody hears of results here.
struct Nobody;

impl Reporter for Nobody {
    fn ended(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }
}
