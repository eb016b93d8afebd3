//! The processes of a daemon, all started as `titan agent NAME [ROLE]`.
//!
//! Without a role, the process relays its stdin and stdout, which usually come from `ssh`, to the daemon's socket. If there is
//! no daemon, it starts a `supervise` process, which restarts the `serve` process whenever that crashes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::{FdFlags, fcntl_setfd};
use titan_agent::serve::lasting;
use titan_agent::serve::meeting::{Meeting, is_own};
use titan_config::Error;
use titan_launch::Direct;
use titan_launch::local::AGENT_WORD;
use titan_platform::descriptors::close_others_on_exec;
use titan_platform::executable;
use titan_raft::Stream;
use titan_store::system::{Os, boxed};
use tokio::net::UnixListener;
use tokio::sync::mpsc;

use super::directory::Root;
use super::platform::HostPlatform;
use super::{Daemon, RETENTION, legacy};
use crate::connection::{BY_BATCH_PREFIX, DAEMON_PREFIX};
use crate::{diagnostics, legacy_names};

const SUPERVISE: &str = "supervise";
const SERVE: &str = "serve";
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Minimum time between two starts of the `serve` process.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
const RELAY_BUFFER_BYTES: usize = 64 << 10;

/// Runs the process that the arguments after `agent` ask for. Returns `None` if they ask for an agent.
pub fn main(arguments: &[String]) -> Option<ExitCode> {
    let result = match arguments.first()? {
        name if name.starts_with(DAEMON_PREFIX) => run(name, arguments.get(1).map(String::as_str)),
        name if name.starts_with(legacy_names::NAME_PREFIX) => legacy::run(name),
        _ => return None,
    };
    Some(result.inspect_err(|error| eprintln!("titan: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

fn run(name: &str, role: Option<&str>) -> io::Result<()> {
    let name = match name.strip_prefix(BY_BATCH_PREFIX) {
        None => name.to_owned(),
        Some(id) => {
            let root = Root::find()?;
            root.find_batch(id, is_running).inspect_err(|_| root.remove_if_empty()).map_err(io::Error::other)?
        }
    };
    let _ = rustix::process::setsid();
    let meeting = meeting(&name)?;
    match role {
        Some(SUPERVISE) => supervise(&name, &meeting),
        Some(SERVE) => serve(&name, &meeting),
        _ => relay(connect(&name, &meeting)?),
    }
}

pub(super) fn meeting(name: &str) -> io::Result<Meeting> {
    Meeting::named(name)
        .ok_or_else(|| io::Error::other("cannot create a private directory in /tmp, /var/tmp or /dev/shm"))
}

pub(super) fn is_running(name: &str) -> bool {
    Meeting::named(name).is_some_and(|meeting| meeting.connect().is_ok())
}

fn connect(name: &str, meeting: &Meeting) -> io::Result<UnixStream> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        if let Ok(stream) = meeting.connect() {
            return Ok(stream);
        }
        if Instant::now() > deadline {
            return Err(io::Error::other("the host daemon did not start"));
        }
        if !start_supervisor(name, meeting)? {
            thread::sleep(RETRY_DELAY);
        }
    }
}

/// Returns true once the new daemon listens, and false if another one holds its name.
fn start_supervisor(name: &str, meeting: &Meeting) -> io::Result<bool> {
    let (mut command, _) = lasting(&std::env::args_os().next().unwrap_or_else(|| "titan".into()))?;
    command.args([AGENT_WORD, name, SUPERVISE]).current_dir("/");
    let mut supervisor = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(meeting.make_log()?).spawn()?;
    let stdout = supervisor.stdout.take().expect("it is piped");
    Ok(BufReader::new(stdout).read_line(&mut String::new())? > 0)
}

pub(super) fn relay(daemon: UnixStream) -> io::Result<()> {
    let mut replies = daemon.try_clone()?;
    thread::spawn(move || {
        let _ = copy(&mut io::stdin().lock(), &mut &daemon);
        let _ = daemon.shutdown(Shutdown::Write);
    });
    copy(&mut replies, &mut io::stdout().lock())
}

/// Unlike `io::copy`, this does not splice, which would block whoever polls the other end of the pipe.
fn copy(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut buffer = vec![0; RELAY_BUFFER_BYTES];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            length => to.write_all(&buffer[..length])?,
        }
        to.flush()?;
    }
}

fn supervise(name: &str, meeting: &Meeting) -> io::Result<()> {
    let Some(alive) = meeting.take_alive()? else { return Ok(()) };
    close_others_on_exec();
    // The child inherits the lock, so no second daemon starts while either process lives.
    fcntl_setfd(&alive, FdFlags::empty())?;
    loop {
        let started = Instant::now();
        let child = executable::command(None)?.args([AGENT_WORD, name, SERVE]).stdin(Stdio::null()).spawn();
        close_stdout()?;
        if child?.wait()?.code().is_some() {
            break;
        }
        thread::sleep(RESTART_INTERVAL.saturating_sub(started.elapsed()));
    }
    meeting.remove();
    drop(alive);
    Ok(())
}

fn serve(name: &str, meeting: &Meeting) -> io::Result<()> {
    // Agents outlive this process, and must not inherit its lock.
    close_others_on_exec();
    let root = Root::find()?;
    root.sweep(RETENTION, |other| other == name || is_running(other));
    legacy::sweep(name);
    let directory = root.directory(name);
    diagnostics::log_to_directory(directory.path());
    // Unwinding would tell the agents to stop their tasks. After a crash, the next leader adopts them.
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!("{panic}");
        std::process::abort();
    }));
    let listener = meeting.listen()?;
    listener.set_nonblocking(true)?;
    println!("ready");
    close_stdout()?;
    let served = titan_engine::runtime::block_on(async {
        let (sender, clients) = mpsc::channel(1);
        tokio::spawn(boxed(accept_clients(UnixListener::from_std(listener)?, sender)));
        let platform = Arc::new(HostPlatform::new());
        Ok::<_, Error>(Daemon::run(directory.path(), Arc::new(Os), platform, Arc::new(Direct), clients).await?)
    });
    root.remove_if_empty();
    served.inspect_err(|error| tracing::error!(%error, "the daemon cannot run")).map_err(io::Error::other)
}

async fn accept_clients(listener: UnixListener, clients: mpsc::Sender<Stream>) {
    loop {
        let accepted = listener.accept().await.and_then(|(stream, _)| stream.into_std());
        match accepted.ok().filter(is_own).map(tokio::net::UnixStream::from_std) {
            Some(Ok(stream)) => drop(clients.send(Box::new(stream)).await),
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Ends the stream on which the relay waits for the daemon to listen.
fn close_stdout() -> io::Result<()> {
    io::stdout().flush()?;
    Ok(rustix::stdio::dup2_stdout(File::options().write(true).open("/dev/null")?)?)
}
