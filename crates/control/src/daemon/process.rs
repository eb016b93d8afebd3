//! The processes of a daemon, which are all started as `titan agent NAME [ROLE]`.
//!
//! Without a role, the process relays its stdin and stdout, which are usually connected to `ssh`, to the daemon's
//! socket. If the daemon is not running, the relay first starts a `supervise` process. The supervisor runs the `serve`
//! process, and restarts it whenever it crashes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::{FdFlags, fcntl_setfd};
use titan_agent::serve::logout_resistant_command;
use titan_agent::serve::socket::{AgentSocket, is_same_user};
use titan_config::Error;
use titan_launch::DirectTransport;
use titan_launch::local::AGENT_SUBCOMMAND;
use titan_platform::descriptors::close_others_on_exec;
use titan_platform::executable;
use titan_raft::BoxedStream;
use titan_system::{RealSystem, boxed};
use tokio::net::UnixListener;
use tokio::sync::mpsc;

use super::directory::{DaemonRootDir, current_name};
use super::network::TlsNetwork;
use super::roles::{self, SERVE_ROLE, SUPERVISE_ROLE, find_processes};
use super::{ABANDONMENT_TIMEOUT, Daemon};
use crate::connection::{BATCH_ALIAS_PREFIX, DAEMON_NAME_PREFIX};
use crate::diagnostics;

/// Maximum time to wait for a daemon to accept connections.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Minimum time between two starts of the `serve` process.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
const RELAY_BUFFER_BYTES: usize = 64 << 10;

/// Runs the daemon process that `args` selects, where `args` are the arguments after `titan agent`. Returns `None` if
/// they select a regular agent.
pub fn main(args: &[String]) -> Option<ExitCode> {
    let name = args.first()?;
    if !name.starts_with(DAEMON_NAME_PREFIX) {
        return None;
    }
    let result = run(name, args.get(1).map(String::as_str));
    Some(result.inspect_err(|error| eprintln!("titan: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

fn run(name: &str, role: Option<&str>) -> io::Result<()> {
    // Resolve an alias that identifies the daemon by its batch ID.
    let name = match name.strip_prefix(BATCH_ALIAS_PREFIX) {
        None => name.to_owned(),
        Some(id_prefix) => {
            let root = DaemonRootDir::find_or_create()?;
            root.find_daemon_by_batch_id(id_prefix, is_running)
                .inspect_err(|_| root.remove_if_empty())
                .map_err(io::Error::other)?
        }
    };
    let name = current_name(&name);
    let _ = rustix::process::setsid();
    let socket = locate_socket(&name)?;
    match role {
        Some(SUPERVISE_ROLE) => supervise(&name, &socket),
        Some(SERVE_ROLE) => serve(&name, &socket),
        _ => relay_stdio(connect_or_start(&name, &socket)?),
    }
}

fn locate_socket(name: &str) -> io::Result<AgentSocket> {
    roles::locate_socket(name)
        .ok_or_else(|| io::Error::other("cannot create a private directory in /tmp, /var/tmp or /dev/shm"))
}

fn is_running(name: &str) -> bool {
    !find_processes(name).is_empty()
}

fn connect_or_start(name: &str, socket: &AgentSocket) -> io::Result<UnixStream> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        if let Ok(stream) = socket.connect() {
            return Ok(stream);
        }
        if Instant::now() > deadline {
            return Err(io::Error::other("the host daemon did not start"));
        }
        if !start_supervisor(name, socket)? {
            thread::sleep(RETRY_DELAY);
        }
    }
}

/// Starts a supervisor, and waits until its daemon is listening. Returns `false` if the supervisor exits first, which
/// happens if another supervisor already holds the liveness lock for `name`.
fn start_supervisor(name: &str, socket: &AgentSocket) -> io::Result<bool> {
    let (mut command, _) = logout_resistant_command(&std::env::args_os().next().unwrap_or_else(|| "titan".into()))?;
    command.args([AGENT_SUBCOMMAND, name, SUPERVISE_ROLE]).current_dir("/");
    let mut supervisor =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(socket.open_log_for_append()?).spawn()?;
    let stdout = supervisor.stdout.take().expect("stdout is piped");
    Ok(BufReader::new(stdout).read_line(&mut String::new())? > 0)
}

fn relay_stdio(daemon_stream: UnixStream) -> io::Result<()> {
    let mut replies = daemon_stream.try_clone()?;
    thread::spawn(move || {
        let _ = copy_and_flush(&mut io::stdin().lock(), &mut &daemon_stream);
        let _ = daemon_stream.shutdown(Shutdown::Write);
    });
    copy_and_flush(&mut replies, &mut io::stdout().lock())
}

/// Copies with plain reads and writes. `io::copy` may use `splice`, which would block a process that polls the other
/// end of the pipe.
fn copy_and_flush(reader: &mut impl Read, writer: &mut impl Write) -> io::Result<()> {
    let mut buffer = vec![0; RELAY_BUFFER_BYTES];
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(()),
            length => writer.write_all(&buffer[..length])?,
        }
        writer.flush()?;
    }
}

/// Runs the `serve` process until it exits on its own, and restarts it whenever a signal kills it. Throughout, the
/// supervisor holds the *liveness lock*, a file lock that shows other processes that the daemon exists.
fn supervise(name: &str, socket: &AgentSocket) -> io::Result<()> {
    let Some(liveness_lock) = socket.try_lock_liveness()? else { return Ok(()) };
    close_others_on_exec();
    // Let the child inherit the lock, so that no second daemon can start while either process is alive.
    fcntl_setfd(&liveness_lock, FdFlags::empty())?;
    loop {
        let started_at = Instant::now();
        let child = executable::command(None)?.args([AGENT_SUBCOMMAND, name, SERVE_ROLE]).stdin(Stdio::null()).spawn();
        close_stdout()?;
        if child?.wait()?.code().is_some() {
            break;
        }
        thread::sleep(RESTART_INTERVAL.saturating_sub(started_at.elapsed()));
    }
    socket.remove();
    drop(liveness_lock);
    Ok(())
}

fn serve(name: &str, socket: &AgentSocket) -> io::Result<()> {
    // Agents outlive this process, so they must not inherit the descriptor of the liveness lock.
    close_others_on_exec();
    let root = DaemonRootDir::find_or_create()?;
    root.remove_stale(ABANDONMENT_TIMEOUT, is_running);
    let directory = root.daemon_dir(name);
    // The log in an old directory belongs to the old daemon.
    if !directory.is_old() {
        diagnostics::log_to_directory(directory.path());
    }
    // Abort on panic, because unwinding would drop the manager, which makes the agents stop their tasks. After an
    // abort, the tasks keep running, and the next leader takes them over.
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!("{panic}");
        std::process::abort();
    }));
    let listener = socket.listen()?;
    listener.set_nonblocking(true)?;
    println!("ready");
    close_stdout()?;
    // The replicated log and the results grow even while no task runs on this host.
    titan_agent::files::eviction::spawn_monitor();
    let result = titan_engine::runtime::block_on(async {
        let (sender, clients) = mpsc::channel(1);
        tokio::spawn(boxed(accept_clients(UnixListener::from_std(listener)?, sender)));
        let network = Arc::new(TlsNetwork::new());
        let cache_dir = titan_blobs::store::persistent_dir();
        Ok::<_, Error>(
            Daemon::run(directory.path(), cache_dir, Arc::new(RealSystem), network, Arc::new(DirectTransport), clients)
                .await?,
        )
    });
    root.remove_if_empty();
    result.inspect_err(|error| tracing::error!(%error, "the daemon cannot run")).map_err(io::Error::other)
}

async fn accept_clients(listener: UnixListener, clients: mpsc::Sender<BoxedStream>) {
    loop {
        let accepted = listener.accept().await.and_then(|(stream, _)| stream.into_std());
        match accepted.ok().filter(is_same_user).map(tokio::net::UnixStream::from_std) {
            Some(Ok(stream)) => {
                let _ = clients.send(Box::new(stream)).await;
            }
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// Replaces stdout with `/dev/null`. This closes the pipe on which the relay waits for the daemon to start listening.
fn close_stdout() -> io::Result<()> {
    io::stdout().flush()?;
    Ok(rustix::stdio::dup2_stdout(File::options().write(true).open("/dev/null")?)?)
}
