//! A connection whose agent has stopped reading.

use titan_proto::id::Epoch;
use titan_proto::session::Session;
use tokio::io::duplex;

use super::*;
use crate::state::journal::Journal;

const HEARTBEAT: Duration = Duration::from_secs(60);
const STARTED: ToManager = ToManager::Started { attempt: AttemptId { epoch: Epoch(1), number: 1 } };

/// Runs a connection whose first write fails before the agent's last message is read. Returns the reason why it ended, and
/// the messages that reached the driver.
async fn run_after_failed_write(agent_closes_output: bool) -> (String, Vec<ToManager>) {
    let directory = tempfile::tempdir().unwrap();
    let spool = Spool::new(directory.path().to_owned(), directory.path().join("packs"));
    let clock = Clock::start();
    let (events, mut received) = mpsc::channel(8);
    let (_orders, commands) = mpsc::unbounded_channel();
    let (_stop, stop) = watch::channel(false);
    let mut connection = Connection {
        worker: WorkerId(0),
        state: SessionState::new(Session::new(clock.now(), HEARTBEAT)),
        decoder: Decoder::default(),
        results: ResultWriter::new(spool.writer(1, 1), Journal::none()),
        setup: None,
        offers: Offers::default(),
        clock,
        events,
        commands,
        have: BTreeMap::new(),
        waiting: VecDeque::from([WorkerCommand::Send(ToAgent::Cancel {
            attempt: AttemptId { epoch: Epoch(1), number: 2 },
        })]),
        traffic: Traffic::default(),
        idle_timeout: HEARTBEAT,
        gate: AckGate { committed: Journal::none().committed(), is_paused: watch::channel(false).1 },
        stop,
    };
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
