//! Tests that connect two sessions over a simulated, unreliable link.

use proptest::prelude::*;

use super::*;
use crate::frame::{FrameDecoder, WireItem};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

struct TestPeer {
    session: Session,
    decoder: FrameDecoder,
    received_messages: Vec<Vec<u8>>,
    received_bulk: Vec<u8>,
}

impl TestPeer {
    fn new() -> Self {
        let session = Session::new(Timestamp::default(), HEARTBEAT_INTERVAL);
        Self { session, decoder: FrameDecoder::default(), received_messages: Vec::new(), received_bulk: Vec::new() }
    }

    fn receive(&mut self, now: Timestamp, bytes: &[u8]) {
        self.decoder.push(bytes);
        while let Some(WireItem::Frame(frame)) = self.decoder.next_item().unwrap() {
            match self.session.on_frame(now, frame).unwrap() {
                IncomingPayload::Control(message) => self.received_messages.push(message.to_vec()),
                IncomingPayload::Bulk { data, .. } => self.received_bulk.extend(data),
                IncomingPayload::Empty => {}
            }
        }
    }
}

struct SessionPair {
    now: Timestamp,
    manager: TestPeer,
    agent: TestPeer,
}

impl SessionPair {
    fn new() -> Self {
        Self { now: Timestamp::default(), manager: TestPeer::new(), agent: TestPeer::new() }
    }

    /// Exchanges frames until neither side has anything to send.
    fn run_until_idle(&mut self) {
        loop {
            self.now = self.now + Duration::from_millis(1);
            let to_agent = self.manager.session.poll_transmit(self.now);
            let to_manager = self.agent.session.poll_transmit(self.now);
            if to_agent.is_none() && to_manager.is_none() {
                return;
            }
            self.agent.receive(self.now, &to_agent.unwrap_or_default());
            self.manager.receive(self.now, &to_manager.unwrap_or_default());
        }
    }

    /// Drops all bytes in flight and resumes both sessions.
    fn reconnect(&mut self) {
        let manager_last_received = self.manager.session.last_received();
        let agent_last_received = self.agent.session.last_received();
        self.manager.decoder = FrameDecoder::default();
        self.agent.decoder = FrameDecoder::default();
        self.manager.session.resume(self.now, agent_last_received).unwrap();
        self.agent.session.resume(self.now, manager_last_received).unwrap();
    }
}

#[test]
fn trailing_message_arrives_after_last_byte_of_stream() {
    let mut pair = SessionPair::new();
    let data: Vec<u8> = (0..200_000u32).map(|i| i as u8).collect();
    pair.agent.session.send_final_chunk(7, data.clone().into(), b"done".to_vec());
    pair.agent.session.send_final_chunk(8, Bytes::new(), b"empty".to_vec());
    loop {
        pair.now = pair.now + Duration::from_millis(1);
        let Some(bytes) = pair.agent.session.poll_transmit(pair.now) else { break };
        pair.manager.receive(pair.now, &bytes);
        assert_eq!(pair.manager.received_messages.is_empty(), pair.manager.received_bulk.len() < data.len());
        let ack = pair.manager.session.poll_transmit(pair.now).unwrap_or_default();
        pair.agent.receive(pair.now, &ack);
    }
    assert_eq!(pair.manager.received_bulk, data);
    assert_eq!(pair.manager.received_messages, [b"done".to_vec(), b"empty".to_vec()]);
}

#[test]
fn control_message_overtakes_queued_bulk_data() {
    let mut pair = SessionPair::new();
    pair.agent.session.send_final_chunk(7, vec![0; 10 << 20].into(), b"done".to_vec());
    while pair.agent.session.poll_transmit(pair.now).is_some() {}
    pair.agent.session.send(b"urgent".to_vec());
    let bytes = pair.agent.session.poll_transmit(pair.now).expect("control messages bypass the pacer");
    assert!(bytes.windows(6).any(|window| window == b"urgent"));
}

#[test]
fn idle_session_sends_heartbeat_at_deadline() {
    let mut session = Session::new(Timestamp::default(), HEARTBEAT_INTERVAL);
    assert_eq!(session.poll_transmit(Timestamp::from_micros(9_999_999)), None);
    let deadline = session.next_deadline();
    assert_eq!(deadline, Timestamp::from_micros(10_000_000));
    assert!(session.poll_transmit(deadline).is_some());
    assert_eq!(session.poll_transmit(deadline), None);
}

#[test]
fn sending_acks_does_not_suppress_heartbeats() {
    let mut pair = SessionPair::new();
    for _ in 0..4 {
        pair.now = pair.now + HEARTBEAT_INTERVAL / 2;
        pair.manager.session.send(b"message".to_vec());
        pair.run_until_idle();
    }
    assert!(
        pair.agent.session.last_acked_send_time().is_some_and(|sent_at| pair.now.since(sent_at) <= HEARTBEAT_INTERVAL)
    );
}

#[test]
fn delayed_ack_reports_original_send_time() {
    let mut pair = SessionPair::new();
    let heartbeat_at = pair.agent.session.next_deadline();
    let heartbeat = pair.agent.session.poll_transmit(heartbeat_at).unwrap();
    pair.manager.receive(heartbeat_at, &heartbeat);
    assert!(pair.manager.received_messages.is_empty(), "a heartbeat is not delivered as a message");
    let ack = pair.manager.session.poll_transmit(heartbeat_at).unwrap();
    assert_eq!(pair.agent.session.last_acked_send_time(), None);
    pair.agent.receive(heartbeat_at + Duration::from_secs(3_600), &ack);
    assert_eq!(pair.agent.session.last_acked_send_time(), Some(heartbeat_at));
}

#[test]
fn protocol_violations_are_rejected() {
    let frame =
        |sequence, ack_sequence| Frame { kind: FrameKind::Control, sequence, ack_sequence, payload: Bytes::new() };
    let mut session = Session::new(Timestamp::default(), HEARTBEAT_INTERVAL);
    let now = Timestamp::default();
    // A gap in the sequence, a duplicate frame, an ack for an unsent frame and a bulk frame without a stream ID.
    assert_eq!(session.on_frame(now, frame(2, 0)), Err(SessionError::OutOfOrder { expected: 1, received: 2 }));
    assert!(session.on_frame(now, frame(1, 0)).is_ok());
    assert_eq!(session.on_frame(now, frame(1, 0)), Err(SessionError::OutOfOrder { expected: 2, received: 1 }));
    assert_eq!(session.on_frame(now, frame(2, 1)), Err(SessionError::AckTooHigh { acked: 1, last_sent: 0 }));
    let truncated_frame = Frame { kind: FrameKind::Bulk, sequence: 2, ack_sequence: 0, payload: vec![1, 2].into() };
    assert_eq!(session.on_frame(now, truncated_frame), Err(SessionError::MissingStreamId { payload_len: 2 }));
}

#[test]
fn resume_rejects_regressed_ack() {
    let mut pair = SessionPair::new();
    pair.manager.session.send(b"one".to_vec());
    pair.run_until_idle();
    assert_eq!(pair.manager.session.resume(pair.now, 0), Err(SessionError::AckRegressed { peer_last_received: 0 }));
}

#[test]
fn goodbye_is_sent_instead_of_queued_messages() {
    let mut session = Session::new(Timestamp::default(), HEARTBEAT_INTERVAL);
    session.send(b"late".to_vec());
    session.send_goodbye();
    assert_eq!(session.poll_transmit(Timestamp::default()), Some(GOODBYE.to_vec()));
    assert_eq!(session.poll_transmit(Timestamp::default()), None);
    assert!(session.has_sent_goodbye());
}

#[derive(Debug, Clone)]
enum SessionStep {
    ManagerSends,
    AgentSends,
    /// The agent queues a stream of this many bytes, followed by a message.
    AgentSendsBulk(u16),
    TransmitToAgent {
        is_lost: bool,
    },
    TransmitToManager {
        is_lost: bool,
    },
    Reconnect,
}

fn arbitrary_step() -> impl Strategy<Value = SessionStep> {
    prop_oneof![
        Just(SessionStep::ManagerSends),
        Just(SessionStep::AgentSends),
        any::<u16>().prop_map(SessionStep::AgentSendsBulk),
        any::<bool>().prop_map(|is_lost| SessionStep::TransmitToAgent { is_lost }),
        any::<bool>().prop_map(|is_lost| SessionStep::TransmitToManager { is_lost }),
        Just(SessionStep::Reconnect),
    ]
}

proptest! {
    /// A connection only loses data when it breaks, so every loss is followed by a reconnect.
    #[test]
    fn delivery_is_exactly_once_across_reconnects(
        steps in proptest::collection::vec(arbitrary_step(), 1..80)
    ) {
        let mut pair = SessionPair::new();
        let mut messages_from_manager = Vec::new();
        let mut messages_from_agent = Vec::new();
        let mut bulk_from_agent = Vec::new();
        for (index, step) in steps.into_iter().enumerate() {
            pair.now = pair.now + Duration::from_millis(3);
            let message = vec![index as u8];
            match step {
                SessionStep::ManagerSends => {
                    pair.manager.session.send(message.clone());
                    messages_from_manager.push(message);
                }
                SessionStep::AgentSends => {
                    pair.agent.session.send(message.clone());
                    messages_from_agent.push(message);
                }
                SessionStep::AgentSendsBulk(length) => {
                    let data = vec![index as u8; usize::from(length)];
                    bulk_from_agent.extend(&data);
                    pair.agent.session.send_final_chunk(index as u64, data.into(), message.clone());
                    messages_from_agent.push(message);
                }
                SessionStep::TransmitToAgent { is_lost } => {
                    let bytes = pair.manager.session.poll_transmit(pair.now).unwrap_or_default();
                    if is_lost { pair.reconnect() } else { pair.agent.receive(pair.now, &bytes) }
                }
                SessionStep::TransmitToManager { is_lost } => {
                    let bytes = pair.agent.session.poll_transmit(pair.now).unwrap_or_default();
                    if is_lost { pair.reconnect() } else { pair.manager.receive(pair.now, &bytes) }
                }
                SessionStep::Reconnect => pair.reconnect(),
            }
        }
        pair.run_until_idle();
        prop_assert_eq!(pair.agent.received_messages, messages_from_manager);
        pair.manager.received_messages.sort();
        messages_from_agent.sort();
        prop_assert_eq!(pair.manager.received_messages, messages_from_agent);
        prop_assert_eq!(pair.manager.received_bulk, bulk_from_agent);
        prop_assert!(pair.manager.session.is_idle() && pair.agent.session.is_idle());
    }
}
