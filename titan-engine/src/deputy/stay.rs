//! The deputy itself: a process that stays on its host until the batch's results are home. It is met at a private socket.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::{FdFlags, fcntl_setfd};
use titan_agent::serve::lasting;
use titan_agent::serve::meeting::{Meeting, is_own};
use tokio::net::UnixListener;
use tokio::sync::{Notify, broadcast, mpsc, watch};

use super::calls::{Caller, answer, member_of};
use super::door::{self, Post};
use super::given::take;
use super::minutes::Minutes;
use super::place::{Appointment, Place};
use super::words::{Call, Ports, Told, send};
use super::{SERVES, STAYS, oversee, peers, rouse};
use crate::faults::lock;
use crate::launch::local::AGENT_WORD;
use titan_config::Error;

/// Longest wait until a deputy is there.
const START_SPAN: Duration = Duration::from_secs(20);
const LOOK_SPAN: Duration = Duration::from_millis(20);
/// Time without a caller after which a deputy ends that nobody has given a batch.
const IDLE_SPAN: Duration = Duration::from_secs(3);
/// Time without a visit after which nobody will come for the batch.
const KEEP_SPAN: Duration = Duration::from_secs(90 * 24 * 3600);
/// Longest time for which others may still follow a batch that somebody has brought home.
const FOLLOWERS_SPAN: Duration = Duration::from_secs(600);
/// Most notes that wait for somebody who follows the batch.
const MAX_NOTES: usize = 4_096;
/// Bytes that are passed on at once.
const PASSED_BYTES: usize = 64 << 10;
/// Least time between the starts of two deputies.
const RESTART_SPAN: Duration = Duration::from_secs(1);
/// Line that a deputy prints when it can be met.
const READY: &str = "ready";

/// State of a deputy.
pub(crate) struct Deputy {
    pub(super) place: Place,
    post: Mutex<Option<Arc<Post>>>,
    pub(super) port: tokio::sync::Mutex<Option<u16>>,
    minutes: OnceLock<Minutes>,
    /// Notes of the titan that runs the batch, if it runs here. The last one about each host is kept.
    pub(super) notes: broadcast::Sender<Vec<u8>>,
    pub(super) of_hosts: Mutex<BTreeMap<u32, Vec<u8>>>,
    /// State of the batch, if it runs here.
    pub(super) told: Mutex<Told>,
    /// Asks for the batch's end for good.
    pub(super) cancel: watch::Sender<bool>,
    /// Services as they are to run, as JSON, and when somebody has asked for that.
    pub(super) changes: watch::Sender<Option<(Instant, Vec<u8>)>>,
    pub(super) leave: Notify,
    is_leaving: AtomicBool,
    /// Number of titans that follow the batch from here.
    followers: Arc<AtomicUsize>,
}

/// Counts a titan that follows the batch, until it is dropped.
pub(super) struct Follower(Arc<AtomicUsize>);

impl Drop for Follower {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Gives this process's streams to the deputy, which is started if it isn't there.
pub(super) fn lead_to(name: &str, meeting: &Meeting) -> io::Result<()> {
    let deputy = reach(name, meeting)?;
    let mut from = deputy.try_clone()?;
    thread::spawn(move || {
        let _ = pass(&mut io::stdin().lock(), &mut &deputy);
        let _ = deputy.shutdown(Shutdown::Write);
    });
    pass(&mut from, &mut io::stdout().lock())
}

/// Passes bytes on until there are no more. `io::copy` would splice them, and block whoever looks at the other end of the pipe.
fn pass(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut buffer = vec![0; PASSED_BYTES];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            length => to.write_all(&buffer[..length])?,
        }
        to.flush()?;
    }
}

fn reach(name: &str, meeting: &Meeting) -> io::Result<UnixStream> {
    let deadline = Instant::now() + START_SPAN;
    loop {
        if let Ok(stream) = meeting.connect() {
            return Ok(stream);
        }
        start(name, meeting)?;
        if Instant::now() > deadline {
            return Err(io::Error::other("the previous host daemon did not exit"));
        }
        thread::sleep(LOOK_SPAN);
    }
}

/// Starts a deputy apart from this process. Nothing happens if there is one.
fn start(name: &str, meeting: &Meeting) -> io::Result<()> {
    let (mut command, _) = lasting(&std::env::args_os().next().unwrap_or_else(|| "titan".into()))?;
    command.args([AGENT_WORD, name, STAYS]).current_dir("/");
    let mut deputy = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(meeting.make_log()?).spawn()?;
    if let Some(stdout) = deputy.stdout.take() {
        BufReader::new(stdout).read_line(&mut String::new())?;
    }
    Ok(())
}

/// Keeps a deputy running: if it is killed, another one goes on, and the host's agent is reached again.
pub(super) fn watch(name: &str, meeting: &Meeting) -> io::Result<()> {
    let Some(alive) = meeting.take_alive()? else { return Ok(()) };
    titan_agent::descriptors::close_others_on_exec();
    // The deputy inherits the lock: as long as either process lives, nobody else takes the place.
    fcntl_setfd(&alive, FdFlags::empty())?;
    loop {
        let mut deputy = Command::new("/proc/self/exe");
        let deputy = deputy.args([AGENT_WORD, name, SERVES]).stdin(Stdio::null()).spawn();
        // Only the first one says that it is there.
        rustix::stdio::dup2_stdout(std::fs::File::options().write(true).open("/dev/null")?)?;
        let begun = Instant::now();
        if deputy?.wait()?.code().is_some() {
            break;
        }
        thread::sleep(RESTART_SPAN.saturating_sub(begun.elapsed()));
    }
    Place::named(name).remove_unless_begun();
    meeting.remove();
    drop(alive);
    Ok(())
}

/// Runs the deputy until it isn't needed any more.
pub(super) fn run(name: &str, meeting: &Meeting) -> io::Result<()> {
    // Agents outlive this process, and mustn't hold its lock.
    titan_agent::descriptors::close_others_on_exec();
    let place = Place::named(name);
    Place::sweep(KEEP_SPAN);
    let listener = meeting.listen()?;
    listener.set_nonblocking(true)?;
    println!("{READY}");
    io::stdout().flush()?;
    rustix::stdio::dup2_stdout(std::fs::File::options().write(true).open("/dev/null")?)?;
    let stays = crate::runtime::block_on(async {
        let deputy = Deputy::new(place.clone());
        deputy.resume().await?;
        deputy.stay(UnixListener::from_std(listener)?).await;
        Ok::<_, Error>(())
    });
    if stays.is_ok() {
        place.remove();
    }
    stays.map_err(io::Error::other)
}

impl Deputy {
    pub(super) fn new(place: Place) -> Arc<Self> {
        Arc::new(Self {
            place,
            post: Mutex::default(),
            port: tokio::sync::Mutex::default(),
            minutes: OnceLock::new(),
            notes: broadcast::Sender::new(MAX_NOTES),
            of_hosts: Mutex::default(),
            told: Mutex::default(),
            cancel: watch::Sender::new(false),
            changes: watch::Sender::new(None),
            leave: Notify::new(),
            is_leaving: AtomicBool::default(),
            followers: Arc::default(),
        })
    }

    /// Goes on where this host has stopped.
    async fn resume(self: &Arc<Self>) -> io::Result<()> {
        let Some(appointment) = self.place.appointment()? else { return Ok(()) };
        let port = appointment.seat(appointment.seat).and_then(|seat| Some(seat.addresses.first()?.port()));
        let listener = door::listen(port.map(|port| Ports { first: port, last: port })).await?;
        *self.port.lock().await = port;
        *lock(&self.post) = Some(Arc::new(Post::new(appointment)?));
        tokio::spawn(door::keep(Arc::clone(self), listener));
        if self.place.has_begun() { self.keep_minutes() } else { Ok(()) }
    }

    async fn stay(self: &Arc<Self>, listener: UnixListener) {
        let (mut visited, caller) = (Instant::now(), Arc::new(()));
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let Ok(stream) = accepted.and_then(|(stream, _)| stream.into_std()) else { continue };
                    if is_own(&stream) && let Ok(stream) = tokio::net::UnixStream::from_std(stream) {
                        let (deputy, caller) = (Arc::clone(self), Arc::clone(&caller));
                        tokio::spawn(async move {
                            let _ = answer(&deputy, Caller::Owner, stream).await;
                            drop(caller);
                        });
                    }
                }
                () = self.leave.notified() => return,
                () = tokio::time::sleep(IDLE_SPAN) => {
                    if Arc::strong_count(&caller) > 1 {
                        visited = Instant::now();
                    }
                    let span = if self.post().is_none() { IDLE_SPAN } else { KEEP_SPAN };
                    if visited.elapsed() >= span {
                        return;
                    }
                }
            }
        }
    }

    pub(super) fn post(&self) -> Option<Arc<Post>> {
        lock(&self.post).clone()
    }

    pub(super) fn minutes(&self) -> Option<Minutes> {
        self.minutes.get().cloned()
    }

    /// Returns the last note about each host.
    pub(super) fn last_notes(&self) -> Vec<Vec<u8>> {
        lock(&self.of_hosts).values().cloned().collect()
    }

    pub(super) fn count_follower(&self) -> Follower {
        self.followers.fetch_add(1, Ordering::Relaxed);
        Follower(Arc::clone(&self.followers))
    }

    /// Ends this deputy as soon as nobody follows the batch from here, but soon in any case.
    pub(super) fn leave_soon(self: &Arc<Self>) {
        self.is_leaving.store(true, Ordering::Relaxed);
        let deputy = Arc::clone(self);
        tokio::spawn(async move {
            let deadline = Instant::now() + FOLLOWERS_SPAN;
            while deputy.followers.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
                tokio::time::sleep(LOOK_SPAN).await;
            }
            deputy.leave.notify_one();
        });
    }

    /// True if the batch is home.
    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    pub(super) fn told(&self) -> Told {
        let minutes = self.minutes();
        let is_led = minutes.as_ref().is_some_and(|minutes| minutes.standing.borrow().leader.is_some());
        Told { has_batch: minutes.is_some(), is_led, ..lock(&self.told).clone() }
    }

    pub(super) fn appoint(&self, appointment: Appointment) -> io::Result<()> {
        self.place.appoint(&appointment)?;
        *lock(&self.post) = Some(Arc::new(Post::new(appointment)?));
        Ok(())
    }

    /// Begins to keep the record. Files that the batch needs are fetched from the first member, if they aren't here.
    pub(super) async fn begin(self: &Arc<Self>) -> io::Result<()> {
        let post = self.post().ok_or_else(|| io::Error::other("the host daemon has not been assigned a batch"))?;
        let first = post.appointment.members.first().copied().unwrap_or_default();
        if !self.place.has_begun() {
            if first != post.appointment.seat {
                let mut stream = post.connect(first).await?;
                send(&mut stream, &Call::Files).await?;
                take(&mut stream, &self.place.given()).await?;
            }
            self.place.begin()?;
        }
        if self.minutes.get().is_none() { self.keep_minutes() } else { Ok(()) }
    }

    fn keep_minutes(self: &Arc<Self>) -> io::Result<()> {
        let post = self.post().ok_or_else(|| io::Error::other("the host daemon has not been assigned a batch"))?;
        let members = &post.appointment.members;
        let me = member_of(members, post.appointment.seat)
            .ok_or_else(|| io::Error::other("this host is not a manager replica"))?;
        let all: Vec<_> = members.iter().filter_map(|seat| member_of(members, *seat)).collect();
        let (sender, outgoing) = mpsc::unbounded_channel();
        let minutes = Minutes::open(me, &all, &self.place.record(), sender)?;
        tokio::spawn(peers::carry(Arc::clone(&post), minutes.clone(), outgoing));
        let _ = self.minutes.set(minutes.clone());
        tokio::spawn(rouse::rouse(Arc::clone(self), minutes.clone(), me));
        tokio::spawn(oversee::oversee(Arc::clone(self), minutes, me));
        Ok(())
    }
}
