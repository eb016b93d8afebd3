//! Moves a batch from the local machine to its hosts, atomically.
//!
//! 1. Start and configure the daemons, and upload the inputs. A running manager keeps running meanwhile.
//! 2. Pause the manager, once the tasks on hosts that are left out have finished.
//! 3. Upload the state, as the batch directory has it.
//! 4. Commit, by writing the [`Detached`] record, and tell the daemons.
//!
//! The handover lock is held throughout. If it is released before step 4, the paused manager continues by itself.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::cluster::Reach;
use titan_config::text::{counted, printable};
use titan_config::units::human_size;
use titan_engine::run::{Options, Ready};
use titan_engine::tasks::inputs;
use titan_manager::HostId;
use titan_manager::journal::{Aside, Entry, Journal, Past, Traffic};
use titan_project::snapshot::Snapshot;
use titan_spec::batch::Values;
use titan_store::detached::Detached;
use titan_store::dir::{BatchDir, Opened, SNAPSHOT};
use titan_store::ended::EndMark;
use titan_store::intake::STDIN;
use titan_store::live::Live;
use titan_store::request::Request;
use titan_store::specification::{Convert, Specification};
use titan_store::spool::spool_of;
use titan_store::{Store, checkpoints, journal, lock, mailbox, make_file, make_folders, now_ms, versions, view};
use tokio::time::{sleep, timeout};

use super::Client;
use super::daemons::{Daemons, Report};
use super::placement::Placement;
use crate::record::ended_attempt;
use crate::transfer::{PARTIAL_RESULTS, Source, link_tree};

/// Directory, in the batch directory, in which the state is assembled for the upload.
const OUTGOING: &str = "outgoing";
/// Size of an upload, and duration of a wait, from which on the user is told.
const REPORTED_BYTES: u64 = 1 << 20;
const REPORTED_WAIT: Duration = Duration::from_secs(1);
/// Time that the manager may stay paused, however short the lease.
const MIN_PAUSE_LIMIT: Duration = Duration::from_secs(15);

/// A handover that is ready to be committed. Dropping it leaves the batch as it was.
pub struct Handover {
    batch: PathBuf,
    specification: Specification,
    daemons: Daemons,
    uploaded: HashSet<Source>,
    has_reported_missing: bool,
    /// The directory of an interrupted batch, held so that nothing else changes it.
    _directory: Option<BatchDir>,
    _lock: lock::Handover,
}

impl Client {
    /// Prepares to detach a running or interrupted batch.
    pub async fn prepare_detach(
        &self,
        store: &Store,
        convert: Convert<'_>,
        placement: &Placement,
        report: Report<'_>,
    ) -> Result<Handover, Error> {
        let lock = self.lock_handover()?;
        if !self.is_directory_in_use() {
            let Opened { directory, specification, past } = store.open_shared(&self.batch, convert)?;
            self.check_unfinished()?;
            if past.boot == directory.boot() {
                self.check_no_local_tasks(&specification, &past)?;
            }
            for job in &specification.batch.jobs {
                if let Values::Lists(lists) = &job.values {
                    directory.reopen_pipe(lists, None)?;
                }
            }
            let ready = Ready::new(&specification.batch, &directory, past, Options::default())?;
            let handover = self.prepare_stopped(lock, specification.clone(), ready, placement, report).await?;
            return Ok(Handover { _directory: Some(directory), ..handover });
        }
        let mut handover =
            self.start_daemons(lock, self.batch.current_specification(convert)?, placement, report).await?;
        let prepared = async {
            self.ask_manager(&Request::ReadAllValues).await?;
            let past = view::past(&self.batch.path)?;
            handover.upload(Vec::new(), past, report).await?;
            self.pause_manager(&handover, report).await?;
            // Agents get no heartbeats during the pause.
            let limit = (lease_of(&handover.specification) / 2).max(MIN_PAUSE_LIMIT);
            timeout(limit, handover.upload_state(report)).await.map_err(|_| {
                let problem = format!(
                    "cannot detach batch {}: its state takes more than half the lease to upload",
                    self.batch.id
                );
                Error::local(problem).with_hint("try again when the running tasks have less output")
            })??;
            Ok(())
        };
        match prepared.await {
            Ok(()) => Ok(handover),
            Err(error) => Err(handover.abandon(error).await),
        }
    }

    /// Prepares to detach a batch that this process has opened, and has not started to run.
    pub async fn prepare_start(
        &self,
        convert: Convert<'_>,
        ready: Ready<'_>,
        placement: &Placement,
        report: Report<'_>,
    ) -> Result<Handover, Error> {
        self.prepare_stopped(self.lock_handover()?, self.batch.specification(convert)?, ready, placement, report).await
    }

    async fn prepare_stopped(
        &self,
        lock: lock::Handover,
        specification: Specification,
        ready: Ready<'_>,
        placement: &Placement,
        report: Report<'_>,
    ) -> Result<Handover, Error> {
        let hosts = ready.hosts().clone();
        let directory = ready.directory();
        ready.complete_log().await?;
        let mut handover = self.start_daemons(lock, specification, placement, report).await?;
        let uploaded = match handover.upload_state(report).await {
            Ok(bytes) => bytes,
            Err(error) => return Err(handover.abandon(error).await),
        };
        let traffic = |(name, sent_bytes): (&str, u64)| {
            let host = HostId(hosts.iter().position(|host| host == name)? as u32);
            let aside = Aside::Moved { host, traffic: Traffic { sent_bytes, received_bytes: 0 } };
            (sent_bytes > 0).then(|| Entry::Aside { aside, at_ms: now_ms() })
        };
        let daemons = &handover.daemons;
        directory
            .journal()
            .write(daemons.sent_bytes().chain([(daemons.first_replica(), uploaded)]).filter_map(traffic), None);
        Ok(handover)
    }

    fn lock_handover(&self) -> Result<lock::Handover, Error> {
        let id = &self.batch.id;
        let lock = lock::Handover::start(&self.batch.path)?;
        let lock = lock.map_err(|other| Error::usage(format!("batch {id} is already being detached by {other}")))?;
        match Detached::of(&self.batch.path) {
            Some(_) => Err(Error::usage(format!("batch {id} is already detached"))),
            None => Ok(lock),
        }
    }

    fn check_unfinished(&self) -> Result<(), Error> {
        match EndMark::read(&self.batch.path) {
            Some(_) => Err(Error::usage(format!("cannot detach batch {}: it has finished", self.batch.id))),
            None => Ok(()),
        }
    }

    /// Only a local manager can collect the tasks that a killed one has left on this machine. A leader would run them again.
    fn check_no_local_tasks(&self, specification: &Specification, past: &Past) -> Result<(), Error> {
        let mut local = specification.batch.cluster.hosts.iter().filter(|host| host.reach == Reach::Local);
        if lease_of(specification).is_zero() || !local.any(|host| past.has_orphans_on(&host.name)) {
            return Ok(());
        }
        let problem = format!("cannot detach batch {}: its tasks on this machine may still be running", self.batch.id);
        let hint = format!("run '{}' first, then detach the batch", self.batch.command("resume --detach"));
        Err(Error::usage(problem).with_hint(hint))
    }

    async fn start_daemons(
        &self,
        lock: lock::Handover,
        specification: Specification,
        placement: &Placement,
        report: Report<'_>,
    ) -> Result<Handover, Error> {
        let daemons = Daemons::start(&self.transport, &specification.batch.cluster, report).await?;
        // Neither a killed client nor a host that reboots removes what is uploaded from now on.
        daemons.record(&specification.batch.cluster).set_leftover(&self.batch.path, &daemons.hosts());
        let batch = self.batch.path.clone();
        let uploaded = HashSet::new();
        let mut handover = Handover {
            batch,
            specification,
            daemons,
            uploaded,
            has_reported_missing: false,
            _directory: None,
            _lock: lock,
        };
        match handover.daemons.configure(self.batch.id.as_str(), placement, report).await {
            Ok(()) => Ok(handover),
            Err(error) => Err(handover.abandon(error).await),
        }
    }

    async fn ask_manager(&self, request: &Request) -> Result<(), Error> {
        let cannot = |problem: &str| format!("cannot detach batch {}: {problem}", self.batch.id);
        if self.is_directory_in_use() && !mailbox::exists(&self.batch.path) {
            let error = Error::usage(cannot("it is run by an older version of Titan"));
            return Err(error.with_hint("interrupt that process, then detach the batch"));
        }
        let response = self.request_handover_step(request).await;
        match response.map_err(|error| Error { problem: cannot(&error.problem), ..error })? {
            Some(Ok(())) => Ok(()),
            Some(Err(refusal)) => Err(Error { problem: cannot(&refusal.problem), ..refusal.into() }),
            None => {
                self.check_unfinished()?;
                Err(Error::usage(cannot("the process that ran it has exited")).with_hint("run the command again"))
            }
        }
    }

    async fn pause_manager(&self, handover: &Handover, report: Report<'_>) -> Result<(), Error> {
        // Without a lease, an agent exits with its connection, so no task can be adopted.
        let has_lease = !lease_of(&handover.specification).is_zero();
        let adopted_hosts = if has_lease {
            handover.daemons.reachable_hosts(&handover.specification.batch.cluster)
        } else {
            Vec::new()
        };
        let report_wait = async {
            sleep(REPORTED_WAIT).await;
            let workers = Live::read(&self.batch.path).unwrap_or_default().workers;
            for worker in
                workers.iter().filter(|worker| !adopted_hosts.contains(&worker.host) && !worker.running.is_empty())
            {
                report(&format!(
                    "waiting for {} on {} to finish, because a detached batch cannot take over tasks on that host; Ctrl-C leaves \
                     the batch attached",
                    counted(worker.running.len() as u64, "task"),
                    printable(&worker.host)
                ));
            }
            std::future::pending().await
        };
        let pause = Request::Pause { adopted_hosts: adopted_hosts.clone() };
        tokio::select! {
            paused = self.ask_manager(&pause) => paused,
            never = report_wait => never,
        }
    }
}

impl Handover {
    /// Makes the hosts the owner of the batch. This future must not be cancelled, or the batch waits for the next client.
    pub async fn commit(mut self, report: Report<'_>) -> Result<Detached, Error> {
        let staged = self.daemons.stage(&self.specification.batch.cluster).await;
        let detached = match staged.and_then(|detached| Ok(detached.write(&self.batch).map(|()| detached)?)) {
            Ok(detached) => detached,
            Err(error) => return Err(self.abandon(error).await),
        };
        tracing::info!(replicas = ?detached.replica_names(), "the handover is committed");
        detached.set_leftover(&self.batch, &[]);
        // From here on, a failure is one that the group has to survive like any later one.
        if let Err(error) = self.daemons.activate().await {
            report(&format!("{}; check the batch with 'titan status'", error.problem));
        }
        Ok(detached)
    }

    async fn abandon(self, error: Error) -> Error {
        let Self { batch, specification, mut daemons, _lock: lock, .. } = self;
        // The manager continues first: a host that has failed may take long to time out.
        drop(lock);
        let unreachable = daemons.remove().await;
        daemons.record(&specification.batch.cluster).set_leftover(&batch, &unreachable);
        error
    }

    /// Uploads the log and the undelivered results, and the inputs that have changed. Returns the number of bytes.
    async fn upload_state(&mut self, report: Report<'_>) -> Result<u64, Error> {
        let outgoing = self.batch.join(OUTGOING);
        let uploaded = async {
            let past = assemble_state(&self.batch, &self.specification, &outgoing)?;
            self.upload(Source::below(&outgoing, Path::new(""))?, past, report).await
        };
        let uploaded = uploaded.await;
        let _ = fs::remove_dir_all(&outgoing);
        uploaded
    }

    /// Uploads `sources`, and those inputs of unfinished tasks that the replicas lack.
    async fn upload(&mut self, mut sources: Vec<Source>, mut past: Past, report: Report<'_>) -> Result<u64, Error> {
        let mut batch = self.specification.batch.clone();
        batch.apply_updates(&past);
        // The user may retry failed tasks on the hosts.
        past.reopen_stopped(true);
        let mut inputs = inputs::of_unfinished(&batch, &mut past);
        drop(past);
        // A file that has been deleted fails only the tasks whose host lacks it.
        let snapshot = Snapshot::read(&self.batch).unwrap_or_default();
        inputs.files.extend(
            snapshot.originals().map(|original| original.path).filter(|path| path.is_file()).map(Path::to_owned),
        );
        // With several jobs, one may create the inputs of another.
        if let (Some(first), 1) = (inputs.missing.first(), batch.jobs.len())
            && !std::mem::replace(&mut self.has_reported_missing, true)
        {
            let count = counted(inputs.missing.len() as u64, "missing input");
            let first = printable(&first.to_string_lossy());
            report(&format!("tasks will fail because of {count}, starting with '{first}'"));
        }
        sources.extend(Source::inputs(&inputs)?.into_iter().filter(|source| self.uploaded.insert(source.clone())));
        let bytes = sources.iter().map(Source::bytes).sum();
        if bytes > REPORTED_BYTES {
            report(&format!("uploading files ({}) to {}", human_size(bytes), printable(self.daemons.first_replica())));
        }
        if !sources.is_empty() {
            self.daemons.upload(&sources).await?;
        }
        Ok(bytes)
    }
}

fn lease_of(Specification { batch, .. }: &Specification) -> Duration {
    batch.rules.over(&batch.cluster.scheduler).lease
}

/// Copies into `outgoing` what the next manager needs of a batch directory, and returns the state in that copy.
fn assemble_state(batch: &Path, specification: &Specification, outgoing: &Path) -> io::Result<Past> {
    let _ = fs::remove_dir_all(outgoing);
    let results = outgoing.join(PARTIAL_RESULTS);
    make_folders(&results)?;
    specification.write(outgoing)?;
    if batch.join(STDIN).exists() {
        fs::copy(batch.join(STDIN), outgoing.join(STDIN))?;
    }
    for name in
        [SNAPSHOT, checkpoints::DIRECTORY, versions::DIRECTORY].into_iter().filter(|name| batch.join(name).exists())
    {
        link_tree(&batch.join(name), &outgoing.join(name))?;
    }
    fs::copy(batch.join(journal::FILE), outgoing.join(journal::FILE))?;
    let mut past = Past::default();
    let mut ended = HashSet::new();
    let copy = Journal::open(titan_wal::open_file(&outgoing.join(journal::FILE))?, |entry, _| {
        ended.extend(ended_attempt(&entry));
        past.add(entry, true);
    });
    // The results of finished tasks stay on this machine, which delivers them.
    let delivered: Vec<Entry> = past.untold().map(|task| Entry::Told { task }).collect();
    copy.and_then(|mut copy| copy.append(&delivered).and_then(|_| copy.flush())).map_err(io::Error::other)?;
    delivered.into_iter().for_each(|entry| past.add(entry, true));

    // These tasks have run, but their output files are not in place yet.
    let uncommitted: SortedMap<_, _> =
        past.holders().filter(|(task, _)| !past.has_ended(*task)).map(|(task, attempt)| (attempt, task)).collect();
    let copy =
        |attempt, mut result| io::copy(&mut result, &mut make_file(&results.join(format!("{attempt}")))?).map(drop);
    let spool = spool_of(batch);
    spool.each_unrecorded(|attempt| ended.contains(&attempt) && !uncommitted.contains_key(&attempt), copy)?;
    for (attempt, task) in uncommitted {
        spool.open(task)?.map_or(Ok(()), |result| copy(attempt, result))?;
    }
    Ok(past)
}
