//! How a connection ends.

use std::path::Path;

use titan_proto::handshake::GOODBYE;
use titan_proto::id::Epoch;
use titan_proto::session::Session;
use titan_store::checkpoints::Checkpoints;
use titan_store::journal::Journal;
use tokio::io::duplex;

use super::*;

const HEARTBEAT: Duration = Duration::from_secs(60);
const STARTED: ToManager = ToManager::Started { attempt: AttemptId { epoch: Epoch(1), number: 1 } };

fn connection(
    directory: &Path,
    events: mpsc::Sender<HostEvent>,
    commands: mpsc::UnboundedReceiver<Vec<WorkerCommand>>,
    stop: watch::Receiver<bool>,
) -> Connection {
    let spool = Spool::new(directory.to_owned(), directory.join("packs"));
    let clock = Clock::start(0);
    Connection {
        worker: WorkerId(0),
        state: SessionState::new(Session::new(clock.now(), HEARTBEAT)),
        decoder: Decoder::default(),
        results: ResultWriter::new(spool.writer(1, 1), Journal::none(), Checkpoints::new(directory)),
        setup: None,
        offers: Offers::default(),
        system: Arc::new(titan_store::system::Os),
        clock,
        events,
        commands,
        have: SortedMap::new(),
        waiting: VecDeque::from([WorkerCommand::Send(ToAgent::Cancel {
            attempt: AttemptId { epoch: Epoch(1), number: 2 },
        })]),
        traffic: Traffic::default(),
        idle_timeout: HEARTBEAT,
        throttle: Throttle::default(),
        gate: AckGate { committed: Journal::none().committed(), is_paused: watch::channel(false).1 },
        stop,
    }
}

/// Runs a connection whose first write fails before the agent's last message is read. Returns the reason why it ended, and
/// the messages that reached the driver.
async fn run_after_failed_write(agent_closes_output: bool) -> (String, Vec<ToManager>) {
    let directory = tempfile::tempdir().unwrap();
    let (events, mut received) = mpsc::channel(8);
    let (_orders, commands) = mpsc::unbounded_channel();
    let (_stop, stop) = watch::channel(false);
    let mut connection = connection(directory.path(), events, commands, stop);
    let clock = connection.clock;
    let (mut writer, _) = duplex(READ_BYTES);
    let (mut reader, mut agent_output) = duplex(READ_BYTES);
    let agent = async {
        let mut session = Session::new(clock.now(), HEARTBEAT);
        session.send(codec::encode(&STARTED).unwrap());
        agent_output.write_all(&session.poll_transmit(clock.now()).unwrap()).await.unwrap();
        if agent_closes_output {
            agent_output.shutdown().await.unwrap();
        }
    };
    let (end, ()) = tokio::join!(biased; connection.run(&mut reader, &mut writer), agent);
    let messages = std::iter::from_fn(|| received.try_recv().ok()).flat_map(|event| match event {
        HostEvent::Messages { messages, .. } => messages,
        _ => Vec::new(),
    });
    (end.reason(), messages.collect())
}

#[tokio::test]
async fn the_last_messages_of_a_dead_agent_are_delivered_after_a_write_has_failed() {
    let (reason, messages) = run_after_failed_write(true).await;
    assert_eq!((reason.as_str(), messages), ("connection lost: broken pipe", vec![STARTED]));
}

#[tokio::test]
async fn a_connection_that_cannot_be_written_ends_even_if_its_output_stays_open() {
    let (reason, messages) = run_after_failed_write(false).await;
    assert_eq!((reason.as_str(), messages), ("connection lost: broken pipe", vec![STARTED]));
}

#[tokio::test]
async fn an_agent_that_joins_after_the_batch_has_finished_gets_a_goodbye() {
    let directory = tempfile::tempdir().unwrap();
    let (events, _) = mpsc::channel(8);
    let (_, commands) = mpsc::unbounded_channel();
    let (_stop, stop) = watch::channel(true);
    let mut connection = connection(directory.path(), events, commands, stop);
    // One byte per write, so that the closed channel is seen before the goodbye has left.
    let (mut writer, mut agent_input) = duplex(1);
    let (mut reader, _agent_output) = duplex(1);
    let manager = async move { connection.run(&mut reader, &mut writer).await };
    let mut received = Vec::new();
    let (end, _) = tokio::join!(manager, agent_input.read_to_end(&mut received));
    assert!(matches!(end, End::Stopped), "{end:?}");
    assert!(received.ends_with(GOODBYE));
}
