//! Cancels a batch permanently, whether it is running, detached or interrupted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_config::{Diagnostic, Error, ErrorKind};
use titan_control::client::{Client, Delivery};
use titan_engine::driver::handshake::{AcceptedBuilds, read_hello, rendezvous_name, shut_down_agent};
use titan_engine::outcome::BatchOutcome;
use titan_engine::runtime::block_on;
use titan_engine::tally::files::FileSummary;
use titan_engine::tasks::inputs::Inputs;
use titan_launch::each_host::on_each_host;
use titan_launch::{LaunchError, Launching, launcher_for};
use titan_manager::journal::{Aside, Entry};
use titan_manager::{End, Verdict};
use titan_proto::id::Epoch;
use titan_spec::batch::printing::{Order, Printing, Tag, TaskOutput, Verbosity};
use titan_store::detached::Detached;
use titan_store::dir::{BatchDir, Conclusion, Opened};
use titan_store::ended::{BatchState, EndMark};
use titan_store::leftovers::Leftovers;
use titan_store::request::Request;
use titan_store::spool::kept;
use titan_store::{now_ms, view};
use tokio::time::{sleep, timeout};

use crate::error::LifecycleError;
use crate::handle::BatchHandle;
use crate::output_files;
use crate::run::{OpenBatch, RunMode};

/// Time after which the user is told that the batch has not stopped yet.
const NOTICE_DELAY: Duration = Duration::from_secs(8);
/// Maximum wait for the batch to stop. Its manager gives tasks some seconds to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs an open batch to its end.
type Execute<'a> = &'a dyn Fn(OpenBatch) -> Result<(), LifecycleError>;

#[derive(Debug)]
pub struct Cancellation {
    /// The batch may have finished before the request arrived.
    pub end: EndMark,
    /// Whether results are left to download.
    pub has_remote_results: bool,
}

impl BatchHandle {
    /// Cancels the batch and waits until it has stopped. `execute` is called if a manager has to collect the outputs of services.
    pub fn cancel(&self, execute: Execute<'_>) -> Result<Cancellation, LifecycleError> {
        let path = &self.stored.path;
        if EndMark::read(path).is_some() && !self.is_on_hosts() {
            self.release_allocations();
        }
        let cancel = async |client: Client| client.request(&Request::Cancel, &Inputs::default()).await;
        let end = match self.request("cancel", cancel)? {
            Delivery::Committed => block_on(self.wait_until_stopped())?,
            Delivery::NoManager => None,
        };
        let end = match end.or_else(|| EndMark::read(path)) {
            Some(end) => end,
            None => self.cancel_interrupted(execute)?,
        };
        Ok(Cancellation { has_remote_results: self.release_if_empty(&end)?, end })
    }

    /// Describes what `titan fetch` would download.
    pub fn describe_kept_files(&self) -> Vec<String> {
        let specification = self.partial_specification().ok();
        let files = specification.and_then(|it| FileSummary::read(&self.stored.path, &it.batch, false).ok());
        files.map(|files| files.kept_messages(&self.stored.command("fetch"))).unwrap_or_default()
    }

    fn open_hosts(&self) -> Result<Opened, Error> {
        self.store().open(&self.stored, &|earlier| self.frontend.convert_hosts(earlier))
    }

    /// Returns `None` if the manager was interrupted before it had stopped the batch.
    async fn wait_until_stopped(&self) -> Result<Option<EndMark>, LifecycleError> {
        let client = Client::new(&self.stored);
        let stopped = async {
            timeout(STOP_TIMEOUT, client.wait_for_end()).await.unwrap_or_else(|_| {
                let problem = "the request is recorded, but the batch has not stopped yet";
                Err(Error::local(problem).with_hint(format!("check its state: {}", self.stored.command("status"))))
            })
        };
        let report_wait = async {
            sleep(NOTICE_DELAY).await;
            let manager = client.owner().process().map_or_else(|| "the hosts".to_owned(), ToString::to_string);
            self.frontend.progress(&format!("waiting for {manager} to cancel the batch"));
            std::future::pending().await
        };
        let end = tokio::select! {
            end = stopped => end,
            never = report_wait => never,
        };
        end.map_err(|source| LifecycleError::Request {
            attempt: "cancel",
            batch: self.stored.id.clone(),
            source,
            ending: None,
        })
    }

    /// Removes a cancelled batch from its hosts if there is nothing to download. Returns true if results remain there.
    fn release_if_empty(&self, end: &EndMark) -> Result<bool, Error> {
        let Some(detached) = Detached::of(&self.stored.path) else { return Ok(false) };
        // The logs of services count as results.
        let has_services = self.partial_specification()?.batch.jobs.iter().any(|job| job.service.is_some());
        if has_services || end.verdict.completed + end.verdict.failed > 0 {
            return Ok(true);
        }
        // If a download has the directory open, it does the same.
        let Ok(opened) = self.store().open_shared(&self.stored, &|earlier| self.frontend.convert_hosts(earlier)) else {
            return Ok(false);
        };
        if let Some(copy) = self.current_state()?.copy {
            keep_interrupted_output(&copy.path, &opened.directory)?;
        }
        let &EndMark { verdict, exit_code, state, at_ms } = end;
        opened.directory.conclude(Conclusion {
            verdict,
            exit_code,
            is_final: true,
            state,
            ended_at_ms: Some(at_ms),
        })?;
        let messages = [vec![self.describe_end(end)], self.describe_kept_files()].concat();
        output_files::write_messages(&self.stored.path, &messages)?;
        block_on(async {
            self.release(&detached).await;
            Ok(false)
        })
    }

    /// Cancels the unfinished tasks of a batch that has no manager, and stops what still runs on its hosts.
    fn cancel_interrupted(&self, execute: Execute<'_>) -> Result<EndMark, LifecycleError> {
        self.collect_service_outputs(execute)?;
        if let Some(end) = EndMark::read(&self.stored.path) {
            return Ok(end);
        }
        let opened = self.open_hosts()?;
        self.stop_agents(&opened);
        let Opened { directory, specification, past } = opened;
        let counts = past.counts();
        let verdict = Verdict {
            end: End::Cancelled,
            completed: counts.completed,
            failed: counts.failed,
            cancelled: counts.total.saturating_sub(counts.completed + counts.failed),
        };
        let end = EndMark {
            state: BatchState::Cancelled,
            verdict,
            exit_code: BatchOutcome::Cancelled.exit_code(),
            at_ms: now_ms(),
        };
        let failed = |source| LifecycleError::Cancel { batch: self.stored.id.clone(), source };
        if past.unreported().any(|end| specification.batch.jobs[end.task.job.0 as usize].is_command()) {
            directory.journal().append([Entry::CancelRequested], None);
            directory.keep_unprinted().map_err(failed)?;
        }
        let EndMark { state, exit_code, at_ms, .. } = end;
        directory
            .conclude(Conclusion { verdict, exit_code, is_final: true, state, ended_at_ms: Some(at_ms) })
            .map_err(failed)?;
        Ok(end)
    }

    /// Lets a manager cancel a killed batch whose services have outputs, because they deliver them only when they stop gracefully.
    fn collect_service_outputs(&self, execute: Execute<'_>) -> Result<(), LifecycleError> {
        let mut open = OpenBatch::continued(self, self.open_hosts()?, RunMode::Resumed);
        let OpenBatch { batch, directory, past, .. } = &mut open;
        let has_outputs = batch.jobs.iter().any(|job| job.service.is_some() && job.returns_files());
        if !has_outputs || past.ended.is_some() || past.is_cancel_requested || !batch.root.is_dir() {
            return Ok(());
        }
        batch.add_hosts(&past.added_hosts);
        // The manager also delivers the results that were not printed yet.
        let tag = if *batch.printing.tasks.tag() == Tag::None { Tag::None } else { Tag::Values };
        let mut tasks = TaskOutput::grouped(Order::Completion, tag);
        if batch.printing.tasks.is_mute() || batch.printing.json {
            tasks.mute();
        }
        batch.printing = Printing { tasks, verbosity: Verbosity::Quiet, ..Printing::default() };
        directory.journal().append([Entry::CancelRequested], None);
        past.add(Entry::CancelRequested, true);
        match execute(open) {
            // `titan resume` can still deliver the outputs.
            Err(error) if error.kind() == ErrorKind::Local => return Err(error),
            Err(error) => self.frontend.warn(&Error::from(error).to_string()),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Cancels the jobs and pods of a finished batch, whose scheduler may have been unreachable at its end.
    fn release_allocations(&self) {
        let is_requested = |host: &Host| host.pool().is_some_and(|pool| pool.idle.is_some());
        if self.partial_specification().is_ok_and(|it| it.batch.cluster.hosts.iter().any(is_requested))
            && let Ok(mut opened) = self.open_hosts()
        {
            opened.specification.batch.cluster.hosts.retain(is_requested);
            self.stop_agents(&opened);
        }
    }

    /// Stops the agents that are still running, and warns about those that will only exit when their lease expires.
    fn stop_agents(&self, opened: &Opened) {
        let unreachable = match block_on(shut_down_agents(opened)) {
            Ok(unreachable) if unreachable.is_empty() => return,
            Ok(unreachable) => unreachable,
            Err(error) => return self.frontend.warn(&error.to_string()),
        };
        let name = |host: &&Host| printable(&host.pool().map_or_else(|| host.name.clone(), |pool| pool.name));
        let mut names: Vec<String> = unreachable.iter().map(name).collect();
        names.dedup();
        let retry = match unreachable.iter().any(|host| host.pool().is_some()) {
            true => format!("\n  to cancel its jobs or pods sooner, run again: {}", self.stored.command("cancel")),
            false => String::new(),
        };
        self.frontend.warn(&format!(
            "cannot reach {}; any tasks still running there will stop when the lease expires{retry}",
            names.join(", ")
        ));
    }
}

/// Returns the hosts that could not be reached.
async fn shut_down_agents(Opened { directory, specification, past }: &Opened) -> Result<Vec<&Host>, Error> {
    let cluster = &specification.batch.cluster;
    let launching =
        Launching::new(cluster, directory.id().as_str(), Some(&directory.temporaries()))?.for_batch(directory);
    let secret = specification.secret;
    let epoch = Epoch(past.epoch.0 + 1);
    let shut_down = move |host: Host, launching: Arc<Launching>| async move {
        // The working directory may be gone, and is not needed to reach the agent.
        let launcher = launcher_for(&Host { workdir: None, ..host.clone() }, &launching.ssh);
        if let Some(allocator) = launcher.allocator() {
            let is_gone = allocator.kill(&launching).await;
            return if is_gone { Ok(()) } else { Err(LaunchError::lost("cannot cancel the allocation")) };
        }
        let mut link = launcher.launch(&launching, &rendezvous_name(secret, &host.name)).await?;
        let (agent, _) = read_hello(&mut link, AcceptedBuilds::OwnOrRunning).await?;
        shut_down_agent(link, agent, epoch).await;
        Ok(())
    };
    let results = on_each_host(cluster, &Arc::new(launching), shut_down).await;
    Ok(cluster.hosts.iter().zip(results).filter(|(_, (_, result))| result.is_err()).map(|(host, _)| host).collect())
}

/// Takes from the snapshot of a detached batch what `titan logs` and `titan fetch` need to know about interrupted tasks.
fn keep_interrupted_output(snapshot: &Path, directory: &BatchDir) -> Result<(), Error> {
    let known = Leftovers::read(directory.path())?.reports;
    view::read(snapshot, |entry| match &entry {
        Entry::Aside { aside: Aside::InVain { attempt, .. }, .. }
            if kept::move_discarded(snapshot, directory.path(), *attempt) =>
        {
            directory.journal().append([entry], None);
        }
        Entry::Aside { aside: Aside::KeptFiles { files, .. }, .. } if !known.iter().any(|(_, kept)| kept == files) => {
            directory.journal().append([entry], None);
        }
        _ => {}
    })
}
