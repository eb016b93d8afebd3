//! Runs the health checks of a service replica, on one thread per replica.
//!
//! Each check runs a *probe* repeatedly. The readiness check waits for its probe to pass for the first time. The
//! liveness check then detects a replica that stops working.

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
use titan_platform::spawn::{ProgramSpec, Redirect};
use titan_proto::id::TaskId;
use titan_proto::message::AttemptOutcome;
use titan_proto::service::{LivenessProbe, ServiceConfig, ServiceEndpoint, ServiceProbe};

use super::attempt::CommandAttempt;
use super::command;
use super::environment::TaskEnvironment;
use super::service::remember_ports;
use super::stop::{ReplicaStopReason, StopHandle};
use crate::attempt_events::{AttemptEvent, AttemptReporter};
use crate::poll::wait_readable;

/// Initial delay between readiness probes. The delay doubles after each failed probe.
const INITIAL_READINESS_INTERVAL: Duration = Duration::from_millis(20);
const MAX_READINESS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a single probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of the status line of an HTTP response.
const MAX_STATUS_LINE_BYTES: u64 = 1 << 10;

/// Handle to the thread that checks a replica's health. Dropping the handle, which happens after the replica has
/// exited, shuts down the thread.
pub(super) struct HealthCheckThread {
    _shutdown_tx: Sender<()>,
}

struct HealthChecker {
    task: TaskId,
    endpoint: ServiceEndpoint,
    reporter: AttemptReporter,
    stop_handle: Arc<StopHandle>,
    /// Never receives a message. Disconnects when the [`HealthCheckThread`] is dropped.
    shutdown_rx: Receiver<()>,
}

/// A probe whose address or command has been resolved for a specific replica.
enum HealthProbe {
    /// Checks nothing, so the replica is ready as soon as it has started.
    AlwaysPass,
    /// Passes if the address accepts TCP connections.
    Connect(SocketAddr),
    /// Passes if a GET request returns `expected_status`. If that is 0, any status from 200 to 399 passes.
    Http { address: SocketAddr, path: String, expected_status: u16 },
    /// Passes if the command succeeds.
    Command(ProgramSpec<'static>),
}

/// The reason that a probe failed.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("cannot connect to {address}: {source}")]
    Connect { address: SocketAddr, source: io::Error },
    #[error("no response from {address}{path}: {source}")]
    NoResponse { address: SocketAddr, path: String, source: io::Error },
    #[error("{address}{path} returned HTTP {actual_status}")]
    Status { address: SocketAddr, path: String, actual_status: u16 },
    #[error("cannot run the check command: {0}")]
    Spawn(#[source] io::Error),
    #[error("the check command timed out after {} s", PROBE_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Wait(io::Error),
    #[error("the check command failed ({0})")]
    Exit(ExitStatus),
}

impl HealthCheckThread {
    /// Starts checking the health of a newly spawned replica. Returns `None` if the attempt is not a replica.
    pub(super) fn start(
        attempt: &CommandAttempt,
        service: &ServiceConfig,
        environment: &TaskEnvironment,
        working_dir: Option<&Path>,
    ) -> Result<Option<Self>, AttemptOutcome> {
        let Some(replica) = &attempt.replica else { return Ok(None) };
        let build_probe =
            |config: &ServiceProbe| HealthProbe::new(config, attempt, &replica.endpoint, environment, working_dir);
        let readiness_probe = build_probe(&service.readiness_probe)?;
        let liveness_check = service
            .liveness_probe
            .as_ref()
            .map(|liveness_config| {
                Ok::<_, AttemptOutcome>((build_probe(&liveness_config.probe)?, liveness_config.clone()))
            })
            .transpose()?;
        let (shutdown_tx, shutdown_rx) = mpsc::channel();
        let checker = HealthChecker {
            task: attempt.task,
            endpoint: replica.endpoint.clone(),
            reporter: attempt.reporter.clone(),
            stop_handle: Arc::clone(&attempt.stop_handle),
            shutdown_rx,
        };
        let readiness_timeout = Duration::from_millis(service.ready_timeout_ms);
        let thread_main = move || checker.run(&readiness_probe, readiness_timeout, liveness_check);
        thread::Builder::new()
            .name("checks".to_owned())
            .spawn(thread_main)
            .map_err(|error| AttemptOutcome::host_degraded(format!("cannot run the health check: {error}")))?;
        Ok(Some(Self { _shutdown_tx: shutdown_tx }))
    }
}

impl HealthChecker {
    /// Waits for the replica to become ready, then monitors its liveness. Stops the replica if either check fails.
    ///
    /// `liveness_check` is the resolved probe, and the configuration that sets its interval and failure threshold.
    fn run(
        self,
        readiness_probe: &HealthProbe,
        readiness_timeout: Duration,
        liveness_check: Option<(HealthProbe, LivenessProbe)>,
    ) {
        let started = Instant::now();
        let mut interval = INITIAL_READINESS_INTERVAL;
        while let Err(error) = readiness_probe.run() {
            if started.elapsed() >= readiness_timeout {
                let reason =
                    format!("readiness check did not pass within {} s: {error}", readiness_timeout.as_secs_f32());
                return self.stop_handle.stop_replica(ReplicaStopReason::Unhealthy(reason));
            }
            if !self.sleep_unless_shut_down(interval) {
                return;
            }
            interval = (interval * 2).min(MAX_READINESS_INTERVAL);
        }
        // Do not report the replica as ready if it exited while the last probe was running.
        if !self.sleep_unless_shut_down(Duration::ZERO) {
            return;
        }
        remember_ports(self.task, &self.endpoint);
        self.reporter.report(AttemptEvent::ReplicaReady(self.endpoint.clone()), false);
        let Some((probe, LivenessProbe { interval, failure_threshold, .. })) = liveness_check else { return };
        let mut consecutive_failures = 0;
        while self.sleep_unless_shut_down(interval) {
            match probe.run() {
                Ok(()) => consecutive_failures = 0,
                Err(error) => {
                    consecutive_failures += 1;
                    if consecutive_failures >= failure_threshold {
                        return self
                            .stop_handle
                            .stop_replica(ReplicaStopReason::Unhealthy(format!("liveness check failed: {error}")));
                    }
                }
            }
        }
    }

    /// Sleeps for `duration` and returns true. Returns false early if the thread is shut down because its
    /// [`HealthCheckThread`] handle was dropped.
    fn sleep_unless_shut_down(&self, duration: Duration) -> bool {
        self.shutdown_rx.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }
}

impl HealthProbe {
    fn new(
        config: &ServiceProbe,
        attempt: &CommandAttempt,
        endpoint: &ServiceEndpoint,
        environment: &TaskEnvironment,
        working_dir: Option<&Path>,
    ) -> Result<Self, AttemptOutcome> {
        let port_address = |port_name: &str| {
            let named_port = endpoint.ports.iter().find(|(name, _)| name == port_name);
            let port_number = named_port
                .ok_or_else(|| AttemptOutcome::failed(format!("the service has no port named {port_name}")))?
                .1;
            Ok::<_, AttemptOutcome>(SocketAddr::new(endpoint.address, port_number))
        };
        Ok(match config {
            ServiceProbe::Started => Self::AlwaysPass,
            ServiceProbe::Connect(port) => Self::Connect(port_address(port)?),
            ServiceProbe::Http { port, path, expected_status } => {
                Self::Http { address: port_address(port)?, path: path.clone(), expected_status: *expected_status }
            }
            ServiceProbe::Command(args) => {
                let program = command::build_program(attempt, args, environment, working_dir, false)?;
                Self::Command(ProgramSpec { outputs: [Redirect::Null, Redirect::Null], ..program.into_owned() })
            }
        })
    }

    fn run(&self) -> Result<(), ProbeError> {
        match self {
            Self::AlwaysPass => Ok(()),
            Self::Connect(address) => TcpStream::connect_timeout(address, PROBE_TIMEOUT)
                .map(drop)
                .map_err(|source| ProbeError::Connect { address: *address, source }),
            Self::Http { address, path, expected_status } => {
                let actual_status = fetch_http_status(*address, path).map_err(|source| ProbeError::NoResponse {
                    address: *address,
                    path: path.clone(),
                    source,
                })?;
                let is_expected = if *expected_status == 0 {
                    (200..400).contains(&actual_status)
                } else {
                    actual_status == *expected_status
                };
                if is_expected {
                    Ok(())
                } else {
                    Err(ProbeError::Status { address: *address, path: path.clone(), actual_status })
                }
            }
            Self::Command(program) => run_probe_command(program),
        }
    }
}

/// Sends an HTTP GET request, and returns the status code of the response.
fn fetch_http_status(address: SocketAddr, path: &str) -> io::Result<u16> {
    let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.set_write_timeout(Some(PROBE_TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: titan\r\nConnection: close\r\n\r\n")?;
    let mut status_line = String::new();
    BufReader::new(stream.take(MAX_STATUS_LINE_BYTES)).read_line(&mut status_line)?;
    let status = status_line.strip_prefix("HTTP/").and_then(|rest| rest.split(' ').nth(1)?.trim().parse().ok());
    status.ok_or_else(|| io::Error::other("invalid HTTP response"))
}

fn run_probe_command(program: &ProgramSpec<'_>) -> Result<(), ProbeError> {
    let process = program.spawn().map_err(|error| ProbeError::Spawn(error.into()))?;
    if !wait_readable([Some(process.exit_fd.as_fd())], PROBE_TIMEOUT)[0] {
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

    /// Makes a probe accept any status from 200 to 399.
    const ANY_SUCCESS_STATUS: u16 = 0;

    /// Starts a server that sends `response` to a single request, and returns the server's address.
    fn serve_once(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            // Read the entire request, because closing a socket with unread data resets the connection.
            let mut request = BufReader::new(stream.try_clone().unwrap()).lines();
            while request.next().is_some_and(|line| line.is_ok_and(|line| !line.is_empty())) {}
            stream.write_all(response.as_bytes()).unwrap();
        });
        address
    }

    #[test]
    fn http_probe_passes_only_on_expected_status() {
        let probe_http = |response, expected_status| {
            HealthProbe::Http { address: serve_once(response), path: "/".to_owned(), expected_status }
                .run()
                .map_err(|error| error.to_string())
        };
        assert_eq!(probe_http("HTTP/1.1 204 No Content\r\n\r\n", ANY_SUCCESS_STATUS), Ok(()));
        assert_eq!(probe_http("HTTP/1.0 503\r\n\r\n", 503), Ok(()));
        assert!(
            probe_http("HTTP/1.1 503 Busy\r\n\r\n", ANY_SUCCESS_STATUS).unwrap_err().ends_with("/ returned HTTP 503")
        );
        assert!(probe_http("SSH-2.0-x\r\n", ANY_SUCCESS_STATUS).unwrap_err().ends_with("invalid HTTP response"));
        assert!(probe_http("", ANY_SUCCESS_STATUS).is_err());
    }
}
