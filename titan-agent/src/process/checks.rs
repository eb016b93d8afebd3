//! Checks whether a replica is ready, and from then on whether it is alive. Each replica has a thread for that.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process_group};
use titan_platform::spawn::{Goes, Program};
use titan_proto::id::TaskId;
use titan_proto::message::Outcome;
use titan_proto::service::{Alive, Check, Endpoint, Service};

use super::attempt::Attempt;
use super::command;
use super::environment::Environment;
use super::service::remember;
use super::stop::{Order, Stop};
use crate::executor::{AttemptEvent, AttemptReporter};
use crate::poll::wait;

/// First and longest wait between two checks whether a replica is ready.
const FIRST_SPAN: Duration = Duration::from_millis(20);
const LONGEST_SPAN: Duration = Duration::from_secs(1);
/// Longest time of a single check.
const CHECK_SPAN: Duration = Duration::from_secs(5);
/// Longest first line of an HTTP answer, in bytes.
const MAX_STATUS_BYTES: u64 = 1 << 10;

/// The thread that checks a replica. It ends when this is dropped.
pub(super) struct Checks {
    _ends: Sender<()>,
}

struct Checker {
    task: TaskId,
    endpoint: Endpoint,
    reporter: AttemptReporter,
    stop: Arc<Stop>,
    ended: Receiver<()>,
}

/// A check that is ready to be made.
enum Probe {
    Started,
    Connect(SocketAddr),
    Http { at: SocketAddr, path: String, status: u16 },
    Command(Program<'static>),
}

/// Reason why a check has not passed.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("cannot connect to {at}: {source}")]
    Connect { at: SocketAddr, source: io::Error },
    #[error("no response from {at}{path}: {source}")]
    NoResponse { at: SocketAddr, path: String, source: io::Error },
    #[error("{at}{path} returned HTTP {status}")]
    Status { at: SocketAddr, path: String, status: u16 },
    #[error("cannot run the check command: {0}")]
    Spawn(#[source] io::Error),
    #[error("the check command timed out after {} s", CHECK_SPAN.as_secs())]
    Timeout,
    #[error(transparent)]
    Wait(io::Error),
    #[error("the check command failed ({0})")]
    Exit(ExitStatus),
}

impl Checks {
    /// Begins to check the replica that an attempt has just started.
    pub(super) fn begin(
        attempt: &Attempt,
        service: &Service,
        environment: &Environment,
        folder: Option<&Path>,
    ) -> Result<Option<Self>, Outcome> {
        let Some(replica) = &attempt.replica else { return Ok(None) };
        let probe = |check: &Check| Probe::new(check, attempt, &replica.endpoint, environment, folder);
        let ready = probe(&service.ready)?;
        let alive =
            service.alive.as_ref().map(|alive| Ok::<_, Outcome>((probe(&alive.check)?, alive.clone()))).transpose()?;
        let (ends, ended) = mpsc::channel();
        let reporter = attempt.reporter.clone();
        let stop = Arc::clone(&attempt.stop);
        let checker = Checker { task: attempt.task, endpoint: replica.endpoint.clone(), reporter, stop, ended };
        let within = Duration::from_millis(service.ready_within_ms);
        let body = move || checker.check(&ready, within, alive);
        thread::Builder::new()
            .name("checks".to_owned())
            .spawn(body)
            .map_err(|error| Outcome::failed_by_machine(format!("cannot run the health check: {error}")))?;
        Ok(Some(Self { _ends: ends }))
    }
}

impl Checker {
    fn check(self, ready: &Probe, within: Duration, alive: Option<(Probe, Alive)>) {
        let begun = Instant::now();
        let mut span = FIRST_SPAN;
        while let Err(problem) = ready.pass() {
            if begun.elapsed() >= within {
                let why = format!("readiness check did not pass within {} s: {problem}", within.as_secs_f32());
                return self.stop.order(Order::End(why));
            }
            if !self.waits(span) {
                return;
            }
            span = (span * 2).min(LONGEST_SPAN);
        }
        if !self.waits(Duration::ZERO) {
            return;
        }
        remember(self.task, &self.endpoint);
        self.reporter.report(AttemptEvent::Ready(self.endpoint.clone()), false);
        let Some((probe, Alive { every_ms, tries, .. })) = alive else { return };
        let mut failures = 0;
        while self.waits(Duration::from_millis(every_ms)) {
            match probe.pass() {
                Ok(()) => failures = 0,
                Err(problem) => {
                    failures += 1;
                    if failures >= tries {
                        return self.stop.order(Order::End(format!("liveness check failed: {problem}")));
                    }
                }
            }
        }
    }

    /// Waits for that time. False: the replica has ended.
    fn waits(&self, span: Duration) -> bool {
        self.ended.recv_timeout(span) == Err(RecvTimeoutError::Timeout)
    }
}

impl Probe {
    fn new(
        check: &Check,
        attempt: &Attempt,
        endpoint: &Endpoint,
        environment: &Environment,
        folder: Option<&Path>,
    ) -> Result<Self, Outcome> {
        let at = |port: &str| {
            let found = endpoint.ports.iter().find(|(name, _)| name == port);
            let number = found.ok_or_else(|| Outcome::failed(format!("the service has no port named {port}")))?.1;
            Ok::<_, Outcome>(SocketAddr::new(endpoint.address, number))
        };
        Ok(match check {
            Check::Started => Self::Started,
            Check::Connect(port) => Self::Connect(at(port)?),
            Check::Http { port, path, status } => Self::Http { at: at(port)?, path: path.clone(), status: *status },
            Check::Command(words) => {
                let program = command::build(attempt, words, environment, folder, false)?;
                Self::Command(Program { writes: [Goes::Nowhere, Goes::Nowhere], ..program.into_owned() })
            }
        })
    }

    /// Makes the check.
    fn pass(&self) -> Result<(), ProbeError> {
        match self {
            Self::Started => Ok(()),
            Self::Connect(at) => TcpStream::connect_timeout(at, CHECK_SPAN)
                .map(drop)
                .map_err(|source| ProbeError::Connect { at: *at, source }),
            Self::Http { at, path, status } => {
                let answer =
                    ask(*at, path).map_err(|source| ProbeError::NoResponse { at: *at, path: path.clone(), source })?;
                let is_right = if *status == 0 { (200..400).contains(&answer) } else { answer == *status };
                if is_right { Ok(()) } else { Err(ProbeError::Status { at: *at, path: path.clone(), status: answer }) }
            }
            Self::Command(program) => run(program),
        }
    }
}

/// Asks an HTTP server for a page, and returns the status that it answers.
fn ask(at: SocketAddr, path: &str) -> io::Result<u16> {
    let mut stream = TcpStream::connect_timeout(&at, CHECK_SPAN)?;
    stream.set_read_timeout(Some(CHECK_SPAN))?;
    stream.set_write_timeout(Some(CHECK_SPAN))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {at}\r\nUser-Agent: titan\r\nConnection: close\r\n\r\n")?;
    let mut first = String::new();
    BufReader::new(stream.take(MAX_STATUS_BYTES)).read_line(&mut first)?;
    let status = first.strip_prefix("HTTP/").and_then(|rest| rest.split(' ').nth(1)?.trim().parse().ok());
    status.ok_or_else(|| io::Error::other("invalid HTTP response"))
}

fn run(program: &Program<'_>) -> Result<(), ProbeError> {
    let process = program.spawn().map_err(|error| ProbeError::Spawn(error.into()))?;
    if !wait([Some(process.exited.as_fd())], CHECK_SPAN)[0] {
        let _ = kill_process_group(process.pid, Signal::KILL);
        let _ = process.wait();
        return Err(ProbeError::Timeout);
    }
    let status = process.wait().map_err(ProbeError::Wait)?.status;
    if status.success() { Ok(()) } else { Err(ProbeError::Exit(status)) }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Serves one request with this answer, and returns its address.
    fn serve(answer: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            // What isn't read would reset the connection.
            let mut request = BufReader::new(stream.try_clone().unwrap()).lines();
            while request.next().is_some_and(|line| line.is_ok_and(|line| !line.is_empty())) {}
            stream.write_all(answer.as_bytes()).unwrap();
        });
        at
    }

    #[test]
    fn a_server_is_ready_when_it_answers_what_is_right() {
        let http = |answer, status| {
            Probe::Http { at: serve(answer), path: "/".to_owned(), status }.pass().map_err(|error| error.to_string())
        };
        assert_eq!(http("HTTP/1.1 204 No Content\r\n\r\n", 0), Ok(()));
        assert_eq!(http("HTTP/1.0 503\r\n\r\n", 503), Ok(()));
        assert!(http("HTTP/1.1 503 Busy\r\n\r\n", 0).unwrap_err().ends_with("/ returned HTTP 503"));
        assert!(http("SSH-2.0-x\r\n", 0).unwrap_err().ends_with("invalid HTTP response"));
        assert!(http("", 0).is_err());
    }
}
