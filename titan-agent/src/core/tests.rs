//! Tests for the agent's state machine.

use titan_proto::command::{CommandJob, CommandTask, ProcessExit};
use titan_proto::files::FileSetId;
use titan_proto::id::Epoch;
use titan_proto::message::{HeldAttemptState, JobPayload, ResultSummary, RetainedFiles};

use super::dispatch::{MAX_BURST_PER_SLOT, MAX_WAITING_PER_SLOT};
use super::*;

const HEARTBEAT_MS: u64 = 10_000;
const LEASE_MS: u64 = 60_000;

fn session_config(slots: u32, heartbeat_ms: u64, lease_ms: u64) -> SessionConfig {
    SessionConfig {
        manager_dirs: None,
        batch: "b".to_owned(),
        host: "h".to_owned(),
        slots,
        heartbeat_ms,
        lease_ms,
        exits_on_disconnect: lease_ms == 0,
        max_cache_bytes: 0,
        reports_load: false,
        retention_key: 6,
        remaining_time_ms: None,
        declared_gpus: None,
        reports_gpus: false,
        compresses: false,
        resources: Default::default(),
    }
}

/// A configured agent with one kernel job and a manual clock.
struct AgentHarness {
    agent: Agent,
    now: Timestamp,
}

impl AgentHarness {
    fn new(slots: u32) -> Self {
        let mut harness = Self { agent: Agent::new(Timestamp::default()), now: Timestamp::default() };
        harness.receive(ToAgent::Configure(session_config(slots, HEARTBEAT_MS, LEASE_MS)));
        let payload = JobPayload::Kernel { name: "test".into(), params: vec![], timeout_ms: 0 };
        harness.receive(ToAgent::DefineJob { job: JobId(0), payload });
        harness
    }

    fn handle(&mut self, event: AgentEvent) -> Vec<AgentEffect> {
        let mut effects = Vec::new();
        self.agent.handle(self.now, event, &mut effects);
        effects
    }

    fn receive(&mut self, message: ToAgent) -> Vec<AgentEffect> {
        self.handle(AgentEvent::Message(message))
    }

    /// Sends the agent the first attempt of kernel task `number`. The attempt has the same number.
    fn enqueue(&mut self, number: u32) -> Vec<AgentEffect> {
        self.receive(ToAgent::Start {
            attempt: attempt(number),
            task: task(number),
            attempt_count: 1,
            payload: TaskPayload::Kernel,
        })
    }

    /// Completes an attempt as a slow kernel task whose result is `result_bytes` long.
    fn complete(&mut self, number: u32, result_bytes: usize) -> Vec<AgentEffect> {
        let completion = AttemptCompletion::KernelSucceeded {
            result: vec![0; result_bytes].into(),
            crc: 0,
            compute_time: Duration::from_secs(1),
        };
        self.handle(AgentEvent::AttemptFinished { attempt: attempt(number), completion })
    }

    fn tick_after_secs(&mut self, seconds: u64) -> Vec<AgentEffect> {
        self.now = self.now + Duration::from_secs(seconds);
        self.handle(AgentEvent::Tick)
    }
}

fn slot_limit(shared_slots: u32, dedicated_numbers: &[u32]) -> ToAgent {
    let dedicated_attempts = dedicated_numbers.iter().copied().map(attempt).collect();
    ToAgent::LimitSlots(Some(SlotLimit { shared_slots, dedicated_attempts }))
}

fn attempt(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

fn task(index: u32) -> TaskId {
    TaskId { job: JobId(0), index }
}

/// Returns the numbers of the attempts for which `effects` contains an [`AgentEffect::Start`].
fn started_attempts(effects: &[AgentEffect]) -> Vec<u32> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            AgentEffect::Start { attempt, .. } => Some(attempt.number),
            _ => None,
        })
        .collect()
}

#[test]
fn start_is_announced_before_attempt_runs() {
    let announcement = AgentEffect::Send(ToManager::Started { attempt: attempt(1) });
    let start = AgentEffect::Start {
        attempt: attempt(1),
        task: task(1),
        attempt_count: 1,
        payload: TaskPayload::Kernel,
        reports_start: false,
    };
    assert_eq!(AgentHarness::new(1).enqueue(1), [announcement, start]);
}

#[test]
fn concurrency_is_limited_by_slots() {
    let mut harness = AgentHarness::new(2);
    assert_eq!(started_attempts(&harness.enqueue(1)), [1]);
    assert_eq!(started_attempts(&harness.enqueue(2)), [2]);
    assert_eq!(started_attempts(&harness.enqueue(3)), []);
    assert_eq!(started_attempts(&harness.complete(1, 10)), [3]);
}

#[test]
fn queued_attempts_wait_while_slots_are_limited() {
    let mut harness = AgentHarness::new(2);
    harness.receive(slot_limit(1, &[]));
    assert_eq!([1, 2, 3].map(|number| started_attempts(&harness.enqueue(number)).len()), [1, 0, 0]);
    assert_eq!(started_attempts(&harness.complete(1, 10)), [2]);
    assert_eq!(started_attempts(&harness.receive(ToAgent::LimitSlots(None))), [3]);
}

#[test]
fn dedicated_attempt_overtakes_queue_and_leaves_its_slot_free() {
    let mut harness = AgentHarness::new(3);
    harness.receive(slot_limit(1, &[3]));
    assert_eq!([1, 2, 3, 4].map(|number| started_attempts(&harness.enqueue(number)).len()), [1, 0, 1, 0]);
    assert_eq!(started_attempts(&harness.complete(3, 10)), []);
    assert_eq!(started_attempts(&harness.receive(slot_limit(1, &[4]))), [4]);
    assert_eq!(started_attempts(&harness.complete(1, 10)), [2]);
}

#[test]
fn task_waiting_for_inputs_is_overtaken_only_with_multiple_slots() {
    for (slots, started_before_staging, started_after_staging) in [(1, vec![], vec![1]), (2, vec![2], vec![1])] {
        let mut harness = AgentHarness::new(slots);
        let command = CommandTask { inputs: vec![FileSetId::Attempt(attempt(1))], ..CommandTask::default() };
        let payload = TaskPayload::Command(Box::new(command));
        harness.receive(ToAgent::Start { attempt: attempt(1), task: task(1), attempt_count: 1, payload });
        assert_eq!(started_attempts(&harness.enqueue(2)), started_before_staging, "{slots} slots");
        assert_eq!(
            started_attempts(&harness.handle(AgentEvent::InputsStaged { attempt: attempt(1), failure: None })),
            started_after_staging,
            "{slots} slots"
        );
    }
}

#[test]
fn fast_kernel_tasks_start_in_bursts() {
    let complete_instantly = |harness: &mut AgentHarness, number| {
        let completion =
            AttemptCompletion::KernelSucceeded { result: Bytes::new(), crc: 0, compute_time: Duration::from_micros(1) };
        started_attempts(&harness.handle(AgentEvent::AttemptFinished { attempt: attempt(number), completion }))
    };
    let burst_size = MAX_BURST_PER_SLOT as u32;
    let mut harness = AgentHarness::new(1);
    harness.enqueue(1);
    // Attempt 2 is a retry. Its task may have crashed an agent before, so it must not join a burst.
    harness.receive(ToAgent::Start {
        attempt: attempt(2),
        task: task(2),
        attempt_count: 2,
        payload: TaskPayload::Kernel,
    });
    let attempt_total = 5 * burst_size;
    for number in 3..=attempt_total {
        assert_eq!(started_attempts(&harness.enqueue(number)), []);
    }
    assert_eq!(complete_instantly(&mut harness, 1), [2]);
    assert_eq!(complete_instantly(&mut harness, 2), (3..3 + burst_size).collect::<Vec<_>>());
    let mut started_count = 2 + burst_size;
    for number in 3..=attempt_total {
        let still_running_count = harness.agent.running_count() as u32 - 1;
        let queued_count = attempt_total - started_count;
        let newly_started_count = complete_instantly(&mut harness, number).len() as u32;
        // A new burst starts only after half of the previous one has finished, and takes at most half of the queue.
        assert!(
            newly_started_count == 0
                || still_running_count <= burst_size / 2
                    && still_running_count + newly_started_count <= 1.max(queued_count / 2),
            "started {newly_started_count} of {queued_count} queued with {still_running_count} still running"
        );
        started_count += newly_started_count;
        assert!(
            harness.agent.running_count() as u32 <= burst_size,
            "{} running after attempt {number} finished",
            harness.agent.running_count()
        );
    }
    assert_eq!((started_count, harness.agent.running_count()), (attempt_total, 0));
    // After a slow task has raised the average run time, the slot count limits the concurrency again.
    harness.enqueue(attempt_total + 1);
    harness.complete(attempt_total + 1, 0);
    for number in attempt_total + 2..=attempt_total + 200 {
        harness.enqueue(number);
    }
    assert_eq!(
        (harness.agent.running_count(), started_attempts(&harness.complete(attempt_total + 2, 0))),
        (1, vec![attempt_total + 3])
    );
}

#[test]
fn only_queued_attempts_can_be_recalled() {
    let mut harness = AgentHarness::new(1);
    harness.enqueue(1);
    harness.enqueue(2);
    let recall = |number| ToAgent::Recall { attempt: attempt(number) };
    assert_eq!(harness.receive(recall(2)), [AgentEffect::Send(ToManager::Recalled { attempt: attempt(2) })]);
    assert_eq!(harness.receive(recall(1)), [AgentEffect::Send(ToManager::AlreadyStarted { attempt: attempt(1) })]);
    assert_eq!(started_attempts(&harness.complete(1, 0)), [], "attempt 2 was recalled");
}

/// Creates a single-slot agent with many queued commands, and completes the first one quickly.
///
/// Also returns the effects of that completion.
fn harness_with_fast_commands() -> (AgentHarness, Vec<AgentEffect>) {
    let mut harness = AgentHarness::new(1);
    for number in 1..=3 * MAX_WAITING_PER_SLOT as u32 {
        let attempt = attempt(number);
        let task = task(number);
        let payload = TaskPayload::Command(Box::default());
        harness.receive(ToAgent::Start { attempt, task, attempt_count: 1, payload });
    }
    assert!(harness.agent.awaiting_slot.is_empty(), "no run time has been measured yet");
    let effects =
        harness.handle(AgentEvent::AttemptFinished { attempt: attempt(1), completion: fast_command_completion() });
    (harness, effects)
}

fn fast_command_completion() -> AttemptCompletion {
    let process = ProcessExit { exit_code: Some(0), signal: None, wall_us: 1_000, cpu_us: 0, max_rss_bytes: 0 };
    let outcome = AttemptOutcome::Completed(ResultSummary { size_bytes: 0, crc: 0, run_time_us: 1_000 });
    AttemptCompletion::CommandFinished { outcome, process: Some(process), streamed_bytes: 0 }
}

#[test]
fn fast_commands_are_dispatched_early_and_announced_on_start() {
    let (mut harness, effects) = harness_with_fast_commands();
    let waiting_attempt = |effect: &AgentEffect| match effect {
        AgentEffect::Start { attempt, reports_start: true, .. } => Some(attempt.number),
        _ => None,
    };
    let awaiting_slot: Vec<u32> = effects.iter().filter_map(waiting_attempt).collect();
    // Attempt 2 takes the free slot, so the attempts from 3 onward wait.
    let next_queued = 3 + MAX_WAITING_PER_SLOT as u32;
    assert_eq!(awaiting_slot, (3..next_queued).collect::<Vec<_>>());
    assert_eq!(harness.agent.running_count(), 1);
    let effects = harness.handle(AgentEvent::AttemptStarted { attempt: attempt(3) });
    assert_eq!(effects[0], AgentEffect::Send(ToManager::Started { attempt: attempt(3) }));
    assert_eq!(effects[1..].iter().filter_map(waiting_attempt).collect::<Vec<_>>(), [next_queued]);
}

#[test]
fn command_awaiting_slot_supports_recall_cancel_and_takeover() {
    let (mut harness, _) = harness_with_fast_commands();
    let recall = |number| ToAgent::Recall { attempt: attempt(number) };
    assert_eq!(harness.receive(recall(4)), [AgentEffect::Withdraw { attempt: attempt(4) }]);
    let effects = harness.handle(AgentEvent::WithdrawReply { attempt: attempt(4), was_withdrawn: true });
    assert_eq!(effects[0], AgentEffect::Send(ToManager::Recalled { attempt: attempt(4) }));
    assert_eq!(harness.receive(recall(5)), [AgentEffect::Withdraw { attempt: attempt(5) }]);
    let effects = harness.handle(AgentEvent::WithdrawReply { attempt: attempt(5), was_withdrawn: false });
    assert_eq!(effects[0], AgentEffect::Send(ToManager::AlreadyStarted { attempt: attempt(5) }));
    assert_eq!(harness.receive(ToAgent::Cancel { attempt: attempt(6) }), [AgentEffect::Stop { attempt: attempt(6) }]);
    let effects =
        harness.handle(AgentEvent::AttemptFinished { attempt: attempt(6), completion: AttemptCompletion::Cancelled });
    assert!(
        matches!(effects[0], AgentEffect::Send(ToManager::Finished { outcome: AttemptOutcome::Cancelled, .. })),
        "{effects:?}"
    );
    let effects = harness.handle(AgentEvent::TakenOver);
    assert!(effects.contains(&AgentEffect::Withdraw { attempt: attempt(7) }), "{effects:?}");
    assert_eq!(
        harness.handle(AgentEvent::WithdrawReply { attempt: attempt(7), was_withdrawn: true }),
        [],
        "the new manager reschedules attempt 7"
    );
    // The takeover also tried to withdraw attempt 5, which has started but has not reported that yet.
    assert_eq!(harness.handle(AgentEvent::WithdrawReply { attempt: attempt(5), was_withdrawn: false }), []);
    let held_attempts = harness.agent.held_attempts();
    assert!(held_attempts.contains(&(attempt(5), task(5), HeldAttemptState::Running)), "{held_attempts:?}");
    assert!(held_attempts.iter().all(|(held_attempt, ..)| *held_attempt != attempt(7)), "{held_attempts:?}");
    assert_eq!(
        harness.handle(AgentEvent::AttemptStarted { attempt: attempt(5) }),
        [],
        "attempt 5 already counts as running"
    );
}

#[test]
fn cancellation_is_reported_once_for_running_and_queued_attempts() {
    let mut harness = AgentHarness::new(1);
    harness.enqueue(1);
    harness.enqueue(2);
    let cancel = |number| ToAgent::Cancel { attempt: attempt(number) };
    let cancelled = |number| {
        AgentEffect::Send(ToManager::Finished {
            attempt: attempt(number),
            outcome: AttemptOutcome::Cancelled,
            process: None,
        })
    };
    assert_eq!(harness.receive(cancel(2)), [cancelled(2)]);
    assert_eq!(harness.receive(cancel(1)), [AgentEffect::Stop { attempt: attempt(1) }]);
    assert_eq!(
        harness.handle(AgentEvent::AttemptFinished { attempt: attempt(1), completion: AttemptCompletion::Cancelled }),
        [cancelled(1)]
    );
    assert_eq!(harness.receive(cancel(1)), []);
}

#[test]
fn unacknowledged_results_apply_backpressure() {
    let mut harness = AgentHarness::new(1);
    harness.enqueue(1);
    harness.enqueue(2);
    assert_eq!(started_attempts(&harness.complete(1, MAX_UNACKNOWLEDGED_BYTES as usize)), []);
    assert_eq!(harness.agent.unacknowledged_ids().count(), 1);
    assert_eq!(started_attempts(&harness.receive(ToAgent::Acknowledge { attempt: attempt(1) })), [2]);
    assert_eq!(harness.agent.unacknowledged_ids().count(), 0);
}

#[test]
fn agent_exits_when_lease_expires() {
    let mut harness = AgentHarness::new(1);
    // The lease lasts 60 seconds.
    for _ in 0..59 {
        assert_eq!(harness.tick_after_secs(1), []);
    }
    assert_eq!(harness.tick_after_secs(1), [AgentEffect::Exit(AgentExitReason::LeaseExpired)]);
}

#[test]
fn lease_check_is_deferred_one_tick_after_suspension() {
    let mut harness = AgentHarness::new(1);
    assert_eq!(harness.tick_after_secs(3_600), []);
    harness.handle(AgentEvent::LeaseRenewed { at: harness.now });
    assert_eq!(harness.tick_after_secs(1), []);
    assert_eq!(harness.tick_after_secs(3_600), []);
    assert_eq!(harness.tick_after_secs(1), [AgentEffect::Exit(AgentExitReason::LeaseExpired)]);
}

#[test]
fn zero_lease_lasts_until_connection_closes() {
    let mut harness = AgentHarness::new(1);
    let heartbeat_ms = 1;
    let lease_ms = 0;
    harness.receive(ToAgent::Configure(session_config(1, heartbeat_ms, lease_ms)));
    for _ in 0..1_000 {
        assert_eq!(harness.tick_after_secs(1), []);
    }
    assert_eq!(harness.handle(AgentEvent::ConnectionClosed), [AgentEffect::Exit(AgentExitReason::ConnectionClosed)]);
}

#[test]
fn goodbye_exits_without_waiting_for_attempts() {
    let mut harness = AgentHarness::new(1);
    harness.enqueue(1);
    assert_eq!(harness.handle(AgentEvent::Goodbye), [AgentEffect::Exit(AgentExitReason::Goodbye)]);
    assert_eq!(harness.complete(1, 1), []);
}

#[test]
fn task_of_unknown_job_is_protocol_error() {
    let unknown_task = TaskId { job: JobId(9), index: 0 };
    let effects = AgentHarness::new(1).receive(ToAgent::Start {
        attempt: attempt(1),
        task: unknown_task,
        attempt_count: 1,
        payload: TaskPayload::Kernel,
    });
    assert!(matches!(effects[..], [AgentEffect::Exit(AgentExitReason::Protocol { .. })]));
}

#[test]
fn notice_is_resent_after_takeover_until_attempt_is_acknowledged() {
    let mut harness = AgentHarness::new(1);
    let message = ToManager::Warning { text: "skipped output".to_owned() };
    let send_notice = AgentEffect::Send(message.clone());
    let is_resent_after_takeover = |harness: &mut AgentHarness| {
        harness.handle(AgentEvent::TakenOver);
        harness.receive(ToAgent::Configure(session_config(1, HEARTBEAT_MS, LEASE_MS))).contains(&send_notice)
    };
    harness.enqueue(1);
    assert!(harness.handle(AgentEvent::Notice { attempt: attempt(1), message }).contains(&send_notice));
    assert!(is_resent_after_takeover(&mut harness));
    harness.complete(1, 0);
    assert!(is_resent_after_takeover(&mut harness));
    harness.receive(ToAgent::Acknowledge { attempt: attempt(1) });
    assert!(!is_resent_after_takeover(&mut harness));
}

#[test]
fn retained_files_notice_is_resent_on_adoption() {
    let mut harness = AgentHarness::new(1);
    let attempt = attempt(1);
    let task = task(1);
    let message = ToManager::FilesRetained(RetainedFiles {
        attempt,
        task,
        file_count: 1,
        total_bytes: 1,
        largest_path: "log".to_owned(),
    });
    harness.enqueue(1);
    harness.handle(AgentEvent::Notice { attempt, message: message.clone() });
    harness.complete(1, 0);
    harness.handle(AgentEvent::TakenOver);
    assert_eq!(harness.receive(ToAgent::Adopt { attempt, task, received_bytes: 0 })[0], AgentEffect::Send(message));
}

/// Returns an agent with two slots, whose attempt 1 waits for a GPU.
fn harness_awaiting_gpu() -> AgentHarness {
    let mut harness = AgentHarness::new(2);
    let payload = JobPayload::Command(CommandJob { gpu_thousandths: 1_000, ..CommandJob::default() });
    harness.receive(ToAgent::DefineJob { job: JobId(1), payload });
    let task = TaskId { job: JobId(1), index: 0 };
    let payload = TaskPayload::Command(Box::default());
    let effects = harness.receive(ToAgent::Start { attempt: attempt(1), task, attempt_count: 1, payload });
    assert!(matches!(effects[..], [AgentEffect::Start { reports_start: true, .. }]), "{effects:?}");
    harness
}

#[test]
fn attempt_awaiting_gpu_leaves_other_slots_usable_and_is_announced_on_start() {
    let mut harness = harness_awaiting_gpu();
    assert_eq!(started_attempts(&harness.enqueue(2)), [2]);
    let effects = harness.handle(AgentEvent::AttemptStarted { attempt: attempt(1) });
    assert_eq!(effects, [AgentEffect::Send(ToManager::Started { attempt: attempt(1) })]);
}

#[test]
fn recall_and_takeover_withdraw_an_attempt_awaiting_gpu() {
    let attempt = attempt(1);
    for (event, replies) in [
        (AgentEvent::Message(ToAgent::Recall { attempt }), vec![AgentEffect::Send(ToManager::Recalled { attempt })]),
        (AgentEvent::TakenOver, vec![]),
    ] {
        let mut harness = harness_awaiting_gpu();
        assert_eq!(harness.handle(event), [AgentEffect::Withdraw { attempt }]);
        assert_eq!(harness.handle(AgentEvent::WithdrawReply { attempt, was_withdrawn: true }), replies);
        assert_eq!(harness.agent.running_count(), 0);
    }
}
