//! The user's commands. Each is a process on the local machine that calls the engine and the client as the CLI does.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::Error;
use titan_control::client::{Client, Delivery, Placement};
use titan_engine::driver::{Disposition, Ended};
use titan_engine::outcome;
use titan_engine::run::{Options, Ready};
use titan_engine::tasks::inputs::Inputs;
use titan_manager::journal::Past;
use titan_platform::sync::lock;
use titan_project::snapshot;
use titan_project::snapshot::Snapshot;
use titan_spec::batch::change::changes;
use titan_spec::batch::{Batch, Values};
use titan_store::detached::Detached;
use titan_store::dir::{BatchDir, Opened};
use titan_store::ended::{BatchState, EndMark};
use titan_store::ending::{Ending, Endings};
use titan_store::intake::Intake;
use titan_store::request::Request;
use titan_store::specification::{Heading, Specification, refuse};
use titan_store::{Store, Stored, now_ms, values};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::info;

use crate::oracle::Oracle;
use crate::outcome::Rule;
use crate::platform::transport;
use crate::process::Process;
use crate::project::SOURCE_FILE;
use crate::scenario::{Command, MachineId};
use crate::terminal::Terminal;
use crate::world::{Role, World};
use crate::{controls, workload};

pub(crate) struct User {
    world: Arc<World>,
    /// Cached, because it is polled.
    batch: Mutex<Option<Stored>>,
    foreground: Mutex<Option<Foreground>>,
    /// True if the user was told that some hosts still have the batch.
    is_clean_advised: AtomicBool,
}

/// The process that delivers results.
struct Foreground {
    signals: mpsc::UnboundedSender<Ending>,
    interrupted: Option<Instant>,
}

impl User {
    pub(crate) fn new(world: Arc<World>) -> Arc<Self> {
        Arc::new(Self {
            world,
            batch: Mutex::default(),
            foreground: Mutex::default(),
            is_clean_advised: AtomicBool::new(false),
        })
    }

    /// Starts a command, unless the local machine is off or the same request is still in progress.
    pub(crate) fn start(self: &Arc<Self>, command: Command) -> Option<Arc<Process>> {
        let is_request = matches!(command, Command::Cancel | Command::Update | Command::Control(_));
        if !self.world.is_up(MachineId::LOCAL) || (is_request && self.is_running(|other| other == command)) {
            return None;
        }
        let name =
            format!("{command:?}").replace("Control(", "").replace("Hold(Cancel", "CancelTask").replace("Hold(", "");
        let name = name.split([' ', '(', ')']).next().unwrap_or_default().to_owned();
        let process = self.world.new_process(MachineId::LOCAL, &name, Role::User(command));
        let user = Arc::clone(self);
        let store = self.store().with_system(Arc::clone(&process) as _);
        process.start(async move {
            info!("started");
            let result = user.execute(command, &store).await;
            info!(?result, "exited");
            user.world.oracle.count(format!("{name}: {}", result.unwrap_or("failed")));
        });
        Some(process)
    }

    /// Presses Ctrl-C.
    pub(crate) fn interrupt(&self) {
        if let Some(foreground) = lock(&self.foreground).as_mut().filter(|it| it.interrupted.is_none()) {
            info!("Ctrl-C");
            foreground.interrupted = Some(Instant::now());
            let _ = foreground.signals.send(Ending::Interrupt);
        }
    }

    /// Submits, resumes or attaches to the batch if no process is working on it.
    pub(crate) fn keep_going(self: &Arc<Self>) {
        if !self.is_running(|command| {
            !matches!(command, Command::Status | Command::Cancel | Command::Update | Command::Control(_))
        }) {
            self.start(match self.batch() {
                None => Command::Run,
                Some(batch) if Detached::of(&batch.path).is_some() => Command::Attach,
                Some(_) => Command::Resume,
            });
        }
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.batch().is_some_and(|batch| Detached::of(&batch.path).is_some())
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.batch().is_some_and(|batch| is_concluded(&batch) && Detached::of(&batch.path).is_none())
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.batch().and_then(|batch| EndMark::read(&batch.path)).is_some_and(|end| end.state == BatchState::Cancelled)
    }

    pub(crate) fn is_clean_advised(&self) -> bool {
        self.is_clean_advised.load(Ordering::Relaxed)
    }

    /// Runs `titan clean`, which removes the batch from hosts that were unreachable earlier.
    pub(crate) async fn clean(&self) {
        if let Some(batch) = self.batch() {
            self.client(&batch).remove_leftovers().await;
        }
    }

    fn is_running(&self, is_wanted: impl Fn(Command) -> bool) -> bool {
        !self.world.processes(MachineId::LOCAL, |role| matches!(role, Role::User(it) if is_wanted(*it))).is_empty()
    }

    fn store(&self) -> Store {
        Store::at(&self.world.disk(MachineId::LOCAL).root().join("batches"))
    }

    fn batch(&self) -> Option<Stored> {
        let mut batch = lock(&self.batch);
        if !batch.as_ref().is_some_and(|batch| batch.path.exists()) {
            *batch = self.store().list().pop();
        }
        batch.clone()
    }

    fn client(&self, batch: &Stored) -> Client {
        Client::new(batch).with_transport(transport(&self.world, MachineId::LOCAL))
    }

    fn options(&self) -> Options {
        Options { transport: transport(&self.world, MachineId::LOCAL), ..Options::default() }
    }

    /// Returns a word for the result.
    async fn execute(&self, command: Command, store: &Store) -> Result<&'static str, Error> {
        let started = Instant::now();
        let result = match (command, self.batch()) {
            (Command::Run, _) => self.submit(store, None).await,
            (Command::RunDetached { managers }, _) => self.submit(store, Some(Placement::Count(managers))).await,
            (_, None) => Ok("no batch"),
            (Command::Detach { managers }, Some(batch)) => self.detach(store, &batch, managers).await,
            (Command::Attach, Some(batch)) => self.attach(store, &batch).await,
            (Command::Resume, Some(batch)) => self.resume(store, &batch).await,
            (Command::Status, Some(batch)) => self.status(&batch).await,
            (Command::Cancel, Some(batch)) => self.cancel(&batch).await,
            (Command::Update, Some(batch)) => self.update(&batch).await,
            (Command::Control(control), Some(batch)) => {
                controls::send(&self.world, &self.client(&batch), control).await
            }
        };
        // The other commands are refused when they race with another process, or with the end of the batch.
        let must_succeed = matches!(command, Command::Run | Command::Status | Command::Cancel);
        if let Some(error) = result.as_ref().err().filter(|_| must_succeed && self.world.oracle.is_calm_since(started))
        {
            self.world.oracle.fail(Rule::Command, format!("{command:?} failed although nothing else did: {error}"));
        }
        result
    }

    async fn submit(&self, store: &Store, placement: Option<Placement>) -> Result<&'static str, Error> {
        let batch = workload::batch(&self.world.scenario, self.world.project.path())?;
        let heading = Heading { name: batch.name.clone(), began_ms: now_ms(), ..Heading::default() };
        let specification = Specification { heading, secret: self.world.random().draw(), batch };
        let directory = store.create(&specification, specification.batch.cluster.state)?;
        open_pipe(&specification.batch, &directory)?;
        if Snapshot::is_needed(&specification.batch) {
            snapshot::take(&specification.batch, directory.path(), &mut |_, _| ())?;
        }
        let ready = Ready::new(&specification.batch, &directory, Past::default(), self.options())?;
        let Some(placement) = placement else { return self.run(ready, &directory).await };
        let client = self.client(&store.named(directory.id().as_str())?);
        let mut guard = self.guard(Stake::Handover);
        let handover = client.prepare_start(&refuse, ready, &placement, &mut report).await?;
        handover.commit(&mut report).await?;
        guard.has_exited = true;
        Ok("ok")
    }

    async fn resume(&self, store: &Store, batch: &Stored) -> Result<&'static str, Error> {
        if is_concluded(batch) {
            return Ok("already finished");
        }
        let Opened { directory, specification, past } = store.open(batch, &refuse)?;
        open_pipe(&specification.batch, &directory)?;
        // The agents have been without a manager.
        self.world.oracle.disturbed(Duration::ZERO);
        self.run(Ready::new(&specification.batch, &directory, past, self.options())?, &directory).await
    }

    async fn run(&self, ready: Ready<'_>, directory: &BatchDir) -> Result<&'static str, Error> {
        let mut endings = self.take_foreground();
        let mut guard = self.guard(Stake::Tasks);
        let ended = ready.run(&mut self.terminal(), Box::new(self.terminal()), &mut endings).await?;
        let result = conclude(&self.world.oracle, directory, &ended)?;
        guard.has_exited = ended.write_error.is_none();
        if result == "stopped" && ended.ending.is_none() && !guard.has_disk_failed() {
            self.world.oracle.fail(Rule::Command, format!("the batch stopped without a reason: {ended:?}"));
        }
        Ok(result)
    }

    async fn detach(&self, store: &Store, batch: &Stored, managers: usize) -> Result<&'static str, Error> {
        self.world.oracle.detach_requested();
        let client = self.client(batch);
        let mut guard = self.guard(Stake::Handover);
        let result = match client.prepare_detach(store, &refuse, &Placement::Count(managers), &mut report).await {
            Ok(handover) => handover.commit(&mut report).await,
            Err(error) => Err(error),
        };
        guard.has_exited = true;
        // A race with another command or with the end of the batch is the only excuse, short of a fault.
        let is_race =
            |error: &Error| ["already", "finished", "stopping", "exited"].iter().any(|it| error.problem.contains(it));
        if let Some(error) = result.as_ref().err().filter(|error| !is_race(error) && self.world.oracle.is_undisturbed())
        {
            self.world.oracle.fail(Rule::Detach, format!("detach failed although nothing else did: {error}"));
        }
        result.map(|_| "ok")
    }

    async fn attach(&self, store: &Store, batch: &Stored) -> Result<&'static str, Error> {
        let (client, Some(detached)) = (self.client(batch), Detached::of(&batch.path)) else {
            return Ok("not detached");
        };
        let Opened { directory, specification, past } = store.open_shared(batch, &refuse)?;
        if EndMark::read(&batch.path).is_none() {
            let mut endings = self.take_foreground();
            let mut guard = self.guard(Stake::Results);
            let ready = Ready::for_download(&specification.batch, &directory, past)?;
            let mut ended = client
                .download(&detached, ready, &mut self.terminal(), Box::new(self.terminal()), &mut endings)
                .await?;
            if ended.disposition == Disposition::Lost {
                self.world.oracle.fail(Rule::LostTask, "the hosts have lost the batch");
            }
            if ended.ending.is_some() {
                ended.disposition = Disposition::Detached;
            }
            let result = conclude(&self.world.oracle, &directory, &ended)?;
            guard.has_exited = ended.write_error.is_none();
            if result != "ok" {
                return Ok(result);
            }
        }
        if !client.release(&detached).await.is_empty() {
            self.is_clean_advised.store(true, Ordering::Relaxed);
        }
        Ok("ok")
    }

    async fn status(&self, batch: &Stored) -> Result<&'static str, Error> {
        self.world.oracle.status_reported(self.client(batch).status().await?.live.completed);
        Ok("ok")
    }

    async fn cancel(&self, batch: &Stored) -> Result<&'static str, Error> {
        self.world.oracle.cancel_requested();
        self.request(batch, &Request::Cancel, Oracle::cancel_acknowledged).await
    }

    async fn update(&self, batch: &Stored) -> Result<&'static str, Error> {
        let scenario = &self.world.scenario;
        let version = self.world.oracle.update_requested();
        let changes =
            changes(&workload::jobs(scenario, 0), &workload::jobs(scenario, version)).map_err(Error::usage)?;
        self.request(batch, &Request::UpdateServices(changes), |oracle| oracle.update_acknowledged(version)).await
    }

    async fn request(
        &self,
        batch: &Stored,
        request: &Request,
        on_commit: impl FnOnce(&Oracle),
    ) -> Result<&'static str, Error> {
        if self.client(batch).request(request, &Inputs::default()).await? == Delivery::NoManager {
            return Ok("no manager");
        }
        on_commit(&self.world.oracle);
        Ok("ok")
    }

    fn take_foreground(&self) -> Endings {
        let (signals, endings) = Endings::channel();
        *lock(&self.foreground) = Some(Foreground { signals, interrupted: None });
        endings
    }

    fn terminal(&self) -> Terminal {
        Terminal::new(&self.world)
    }

    fn guard(&self, stake: Stake) -> ExitGuard<'_> {
        let failed_writes = self.world.disk(MachineId::LOCAL).failed_writes();
        let batch = self.batch().map(|batch| batch.path).unwrap_or_default();
        ExitGuard { user: self, stake, started: Instant::now(), failed_writes, batch, has_exited: false }
    }
}

fn is_concluded(batch: &Stored) -> bool {
    EndMark::read(&batch.path).is_some() && !batch.has_unprinted_results()
}

fn report(message: &str) {
    info!("{message}");
}

/// Gives a `--pipe` batch its input. The pipe is read to its end first, because only a real thread can wait for one.
fn open_pipe(batch: &Batch, directory: &BatchDir) -> io::Result<()> {
    let Values::Lists(lists) = &batch.jobs[0].values else { return Ok(()) };
    let Some(name) = lists.pipe() else { return Ok(()) };
    if Intake::is_kept(directory.path()) {
        return directory.reopen_pipe(lists, None);
    }
    let intake = Intake::begin(name, values::framing(lists), File::open(batch.root.join(SOURCE_FILE))?);
    io::copy(&mut intake.reader(), &mut io::sink())?;
    directory.take_in(intake)
}

/// Records the end of a run or a download.
fn conclude(oracle: &Oracle, directory: &BatchDir, ended: &Ended) -> io::Result<&'static str> {
    let Some(conclusion) = outcome::conclusion(ended, false) else {
        return Ok(if ended.disposition == Disposition::Detached { "left running" } else { "stopped" });
    };
    directory.conclude(conclusion)?;
    oracle.concluded(conclusion.verdict, conclusion.exit_code);
    Ok(if conclusion.is_final { "ok" } else { "stopped" })
}

/// What a process is responsible for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stake {
    /// It runs the manager and delivers results.
    Tasks,
    /// It only delivers results.
    Results,
    Handover,
}

/// Tells the oracle what the end of a process excuses, also if it is killed.
struct ExitGuard<'a> {
    user: &'a User,
    stake: Stake,
    started: Instant,
    failed_writes: u32,
    batch: std::path::PathBuf,
    has_exited: bool,
}

impl ExitGuard<'_> {
    fn has_disk_failed(&self) -> bool {
        self.user.world.disk(MachineId::LOCAL).failed_writes() > self.failed_writes
    }
}

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        let World { oracle, .. } = &*self.user.world;
        if self.stake == Stake::Handover {
            // After its commit, a killed client may leave daemons that wait to be started.
            let batch = self.user.world.disk(MachineId::LOCAL).current_path(&self.batch);
            if !self.has_exited && Detached::of(&batch).is_some() {
                oracle.disturbed(Duration::ZERO);
            }
            return;
        }
        let interrupted = lock(&self.user.foreground).take().and_then(|foreground| foreground.interrupted);
        if !self.has_exited {
            oracle.allow_redelivery();
        }
        if self.stake == Stake::Tasks {
            // A result that cannot be stored stops the batch, but the process exits only after its other tasks.
            let refused = self.user.world.disk(MachineId::LOCAL).first_refusal_since(self.started);
            let interrupted = interrupted.into_iter().chain(refused).min();
            interrupted.or(self.has_disk_failed().then(Instant::now)).inspect(|since| oracle.interrupted(*since));
            if !self.has_exited {
                oracle.disturbed(Duration::ZERO);
            }
        }
    }
}
