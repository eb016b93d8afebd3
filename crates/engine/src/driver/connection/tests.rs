//! Tests for connection shutdown and write failures.

use std::path::Path;

use titan_proto::handshake::GOODBYE;
use titan_proto::id::Epoch;
use titan_proto::session::Session;
use titan_store::checkpoints::Checkpoints;
use titan_store::journal::BatchJournal;
use titan_store::spool::Spool;
use tokio::io::duplex;

use super::*;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const MAX_RESULT_BYTES: u64 = 1;
const MAX_PARTIAL_RESULTS: usize = 1;
const STARTED_MESSAGE: ToManager = ToManager::Started { attempt: AttemptId { epoch: Epoch(1), number: 1 } };
const CLOSE_OUTPUT: bool = true;
const KEEP_OUTPUT_OPEN: bool = false;

/// Creates a connection with one pending command, so that it writes to the agent as soon as it runs.
fn new_connection(
    directory: &Path,
    event_tx: mpsc::Sender<HostEvent>,
    command_rx: mpsc::UnboundedReceiver<Vec<WorkerCommand>>,
    stop_rx: watch::Receiver<bool>,
) -> AgentConnection {
    let spool = Spool::new(directory.to_owned(), directory.join("packs"));
    let spool_writer = spool.writer(MAX_RESULT_BYTES, MAX_PARTIAL_RESULTS);
    let clock = DriverClock::start(0);
    AgentConnection {
        worker: WorkerId(0),
        worker_session: WorkerSession::new(Session::new(clock.now(), HEARTBEAT_INTERVAL)),
        decoder: FrameDecoder::default(),
        has_undecoded_frames: false,
        result_writer: ResultWriter::new(
            spool_writer,
            BatchJournal::disabled(),
            Checkpoints::new(directory),
            crate::driver::result_writer::ContentFileSource::Stream,
        ),
        host_setup: None,
        offered_files: OfferedFiles::default(),
        shared_uploads: SharedUploads::default(),
        upload_turn: UploadTurn::Unneeded,
        system: Arc::new(titan_system::RealSystem),
        clock,
        event_tx,
        command_rx,
        stored_result_bytes: BTreeMap::new(),
        pending_commands: VecDeque::from([WorkerCommand::Send(ToAgent::Cancel {
            attempt: AttemptId { epoch: Epoch(1), number: 2 },
        })]),
        unreported_traffic: HostTraffic::default(),
        reported_round_trip: Duration::ZERO,
        idle_timeout: HEARTBEAT_INTERVAL,
        throttle: ReadThrottle::default(),
        ack_gate: AckGate {
            commit_status: BatchJournal::disabled().commit_status(),
            is_paused: watch::channel(false).1,
        },
        stop_rx,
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
    // The other end is dropped immediately, so every write fails.
    let (mut writer, _) = duplex(READ_BUFFER_BYTES);
    let (mut reader, mut agent_output) = duplex(READ_BUFFER_BYTES);
    let agent = async {
        let mut session = Session::new(clock.now(), HEARTBEAT_INTERVAL);
        session.send(codec::encode(&STARTED_MESSAGE).unwrap());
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
    assert_eq!((reason.as_str(), messages), ("connection lost: broken pipe", vec![STARTED_MESSAGE]));
}

#[tokio::test]
async fn failed_write_ends_connection_even_without_eof() {
    let (reason, messages) = run_after_failed_write(KEEP_OUTPUT_OPEN).await;
    assert_eq!((reason.as_str(), messages), ("connection lost: broken pipe", vec![STARTED_MESSAGE]));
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
