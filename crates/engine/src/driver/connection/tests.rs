//! Tests for connection shutdown and write failures.

use std::path::Path;

use titan_proto::handshake::GOODBYE;
use titan_proto::id::Epoch;
use titan_proto::session::Session;
use titan_store::checkpoints::Checkpoints;
use titan_store::journal::BatchJournal;
use tokio::io::duplex;

use super::*;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const STARTED: ToManager = ToManager::Started { attempt: AttemptId { epoch: Epoch(1), number: 1 } };
const CLOSE_OUTPUT: bool = true;
const KEEP_OUTPUT_OPEN: bool = false;

fn new_connection(
    directory: &Path,
    events: mpsc::Sender<HostEvent>,
    commands: mpsc::UnboundedReceiver<Vec<WorkerCommand>>,
    stop: watch::Receiver<bool>,
) -> AgentConnection {
    let spool = Spool::new(directory.to_owned(), directory.join("packs"));
    let clock = DriverClock::start(0);
    AgentConnection {
        worker: WorkerId(0),
        worker_session: WorkerSession::new(Session::new(clock.now(), HEARTBEAT_INTERVAL)),
        decoder: FrameDecoder::default(),
        results: ResultWriter::new(spool.writer(1, 1), BatchJournal::disabled(), Checkpoints::new(directory)),
        host_setup: None,
        offered_files: OfferedFiles::default(),
        system: Arc::new(titan_store::system::RealSystem),
        clock,
        events,
        commands,
        stored_bytes: SortedMap::new(),
        pending_commands: VecDeque::from([WorkerCommand::Send(ToAgent::Cancel {
            attempt: AttemptId { epoch: Epoch(1), number: 2 },
        })]),
        traffic: HostTraffic::default(),
        idle_timeout: HEARTBEAT_INTERVAL,
        throttle: ReadThrottle::default(),
        gate: AckGate { commit_status: BatchJournal::disabled().committed(), is_paused: watch::channel(false).1 },
        stop,
    }
}

/// Runs a connection whose first write fails before the agent's last message is read. Returns the disconnect message
/// and the agent's messages that reached the driver.
async fn run_after_failed_write(agent_closes_output: bool) -> (String, Vec<ToManager>) {
    let directory = tempfile::tempdir().unwrap();
    let (events, mut event_rx) = mpsc::channel(8);
    let (_command_tx, commands) = mpsc::unbounded_channel();
    let (_stop_tx, stop) = watch::channel(false);
    let mut connection = new_connection(directory.path(), events, commands, stop);
    let clock = connection.clock;
    let (mut writer, _) = duplex(READ_BUFFER_BYTES);
    let (mut reader, mut agent_output) = duplex(READ_BUFFER_BYTES);
    let agent = async {
        let mut session = Session::new(clock.now(), HEARTBEAT_INTERVAL);
        session.send(codec::encode(&STARTED).unwrap());
        agent_output.write_all(&session.poll_transmit(clock.now()).unwrap()).await.unwrap();
        if agent_closes_output {
            agent_output.shutdown().await.unwrap();
        }
    };
    let (reason, ()) = tokio::join!(biased; connection.run(&mut reader, &mut writer), agent);
    let messages = std::iter::from_fn(|| event_rx.try_recv().ok()).flat_map(|event| match event {
        HostEvent::Messages { messages, .. } => messages,
        _ => Vec::new(),
    });
    (reason.message(), messages.collect())
}

#[tokio::test]
async fn delivers_last_messages_of_dead_agent_after_failed_write() {
    let (reason, messages) = run_after_failed_write(CLOSE_OUTPUT).await;
    assert_eq!((reason.as_str(), messages), ("connection lost: broken pipe", vec![STARTED]));
}

#[tokio::test]
async fn failed_write_ends_connection_even_without_eof() {
    let (reason, messages) = run_after_failed_write(KEEP_OUTPUT_OPEN).await;
    assert_eq!((reason.as_str(), messages), ("connection lost: broken pipe", vec![STARTED]));
}

#[tokio::test]
async fn agent_joining_after_batch_finishes_receives_goodbye() {
    let directory = tempfile::tempdir().unwrap();
    let (events, _) = mpsc::channel(8);
    let (_, commands) = mpsc::unbounded_channel();
    let (_stop_tx, stop) = watch::channel(true);
    let mut connection = new_connection(directory.path(), events, commands, stop);
    // Allow only one byte per write, so that the connection sees the closed command channel before the goodbye is fully
    // sent.
    let (mut writer, mut agent_input) = duplex(1);
    let (mut reader, _agent_output) = duplex(1);
    let manager = async move { connection.run(&mut reader, &mut writer).await };
    let mut received = Vec::new();
    let (reason, _) = tokio::join!(manager, agent_input.read_to_end(&mut received));
    assert!(matches!(reason, DisconnectReason::Shutdown), "{reason:?}");
    assert!(received.ends_with(GOODBYE));
}
