//! Tests the machine with a scripted worker, and a journal that accepts every record immediately.
//!
//! The engine's simulation covers races and faults. `format` has the samples of the stored format,
//! `storage` tests the sharing of values, and `guards` what parks a function.

mod deadlines;
mod format;
mod guards;
mod storage;

use std::collections::VecDeque;

use super::*;
use crate::model::ids::InstanceId;
use crate::model::request::{CoordinationRequest, RequestParts};
use crate::model::value::Value;
use crate::model::workflow::history::{Completion, FUNCTION, Target};
use crate::model::workflow::run::{CANCEL_ID, Message, MessageBody, RunLog, RunState};

const SECOND: Duration = Duration::from_secs(1);

/// A run whose function makes one call.
struct Run {
    machine: Workflow,
    now: Timestamp,
    log: RunLog,
    epoch: u32,
    policy: Arc<Policy>,
    activation: Option<(u64, Activation)>,
    task: Option<Task>,
    alerts: Vec<String>,
    /// The call as the journal had it when its isolation ended.
    after_isolation: Option<Call>,
}

fn assignment(epoch: u32) -> Assignment {
    let operation = vec![("store".into(), "workflow".into()), ("type".into(), "run".into())];
    let parts = RequestParts {
        id: "run".into(),
        kind: "saga_orchestration".into(),
        stores: vec!["workflow".into()],
        operations: vec![Value::Map(operation)],
        timeout_seconds: 1e6,
        consistency: "session".into(),
        metadata: Value::Map(Vec::new()),
    };
    let request = Arc::new(CoordinationRequest::check(parts).unwrap());
    let owner = InstanceId::new(&format!("owner {epoch}")).unwrap();
    Assignment { request, owner, epoch, locks: Arc::new([]) }
}

fn policy(max_retries: Option<u32>) -> Policy {
    let target = Target { name: "charge".into(), ..Target::default() };
    Policy { max_retries, code: "v1".into(), ..Policy::default_for(Arc::new(target)) }
}

fn error(is_outage: bool) -> TaskAnswer {
    let (message, summary) = ("it failed".to_owned(), "it failed".to_owned());
    TaskAnswer::Failed {
        error: Value::Null,
        message,
        summary,
        is_outage,
        is_in_doubt: false,
        policy: None,
    }
}

impl Run {
    fn new(policy: Policy) -> Self {
        let now = Timestamp(1_000_000);
        Self {
            machine: Workflow::new(assignment(1), Settings::default(), 7, now),
            now,
            log: RunLog::default(),
            epoch: 1,
            policy: Arc::new(policy),
            activation: None,
            task: None,
            alerts: Vec::new(),
            after_isolation: None,
        }
    }

    /// Starts the run, up to the first attempt of its call.
    fn start(policy: Policy) -> Self {
        let mut run = Self::new(policy);
        run.step(Input::Started);
        let (path, policy) = ("0".into(), Arc::clone(&run.policy));
        let call = NewCall::new(path, policy, Arc::default());
        run.reply(ActivationReply::Waiting(vec![Command::Schedule(call)], Wait::default()));
        run
    }

    fn step(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in self.machine.step(self.now, input).unwrap() {
                inputs.extend(self.execute(effect).map(Input::Run));
            }
        }
    }

    fn execute(&mut self, effect: Effect) -> Option<RunInput> {
        match effect {
            Effect::Record { record: Record::History { number, entries, status }, .. } => {
                assert_eq!(number, self.log.summary.batches);
                self.log.batches.push(entries);
                (self.log.summary.batches, self.log.summary.status) = (number + 1, status);
            }
            Effect::Run(RunEffect::Read { messages_from, .. }) => {
                let mut log = self.log.clone();
                log.messages.drain(..usize::try_from(messages_from).unwrap());
                return Some(RunInput::Read(Some(Box::new(log))));
            }
            Effect::Run(RunEffect::Activate(number, jobs)) => {
                self.activation = Some((number, jobs));
            }
            Effect::Run(RunEffect::Work(task)) if task.purpose == Purpose::Isolate => {
                return Some(RunInput::Answered(task.call, TaskAnswer::Pending));
            }
            Effect::Run(RunEffect::Work(task)) => assert!(self.task.replace(*task).is_none()),
            Effect::Run(RunEffect::EndIsolation(call)) if call != FUNCTION => {
                self.after_isolation = Some(self.call(call));
            }
            Effect::Alert { message } => self.alerts.push(message),
            _ => {}
        }
        None
    }

    fn reply(&mut self, reply: ActivationReply) {
        let (number, _) = self.activation.take().expect("the function is activated");
        self.step(Input::Run(RunInput::Replied(number, reply)));
    }

    fn answer(&mut self, answer: TaskAnswer) {
        let task = self.task.take().expect("an attempt is running");
        self.step(Input::Run(RunInput::Answered(task.call, answer)));
    }

    fn send(&mut self, body: MessageBody) {
        self.log.messages.push(Arc::new(Message {
            id: CANCEL_ID.into(),
            sent_at: self.now,
            body,
            lender: None,
        }));
        self.step(Input::Run(RunInput::Notified(self.log.messages.len() as u64)));
    }

    /// Responds to a replay, if there is one.
    fn replay(&mut self) {
        if self.activation.is_some() {
            let resume = Command::Resume("0".into(), Arc::clone(&self.policy));
            self.reply(ActivationReply::Waiting(vec![resume], Wait::default()));
        }
    }

    /// Replaces the owner without notice.
    fn take_over(&mut self) {
        self.epoch += 1;
        let assignment = assignment(self.epoch);
        let Assignment { request, owner, epoch, .. } = assignment.clone();
        let begin = Record::Begin { request, owner, epoch, locks: Vec::new(), stores: Vec::new() };
        self.machine =
            Workflow::from_records(assignment, Settings::default(), 7, &[(self.now, begin)]);
        (self.activation, self.task) = (None, None);
        self.step(Input::Resumed);
        self.replay();
    }

    /// Waits for the next attempt, and returns the delay.
    fn next_attempt(&mut self) -> Duration {
        let began = self.now;
        while self.task.is_none() {
            self.now = self.machine.deadline().expect("an attempt is due");
            assert!(self.now.since(began) < 3_600 * SECOND);
            self.step(Input::TimeReached);
        }
        self.now.since(began)
    }

    fn call(&self, number: CallNumber) -> Call {
        History::of(&self.log).calls[&number].clone()
    }

    /// Whether the first call has ended with an error.
    fn has_given_up(&self) -> bool {
        matches!(self.machine.history.calls[&0].completed, Some((_, Completion::Raised { .. })))
    }

    fn state(&self) -> RunState {
        self.log.summary.status.state
    }
}

#[test]
fn delays_grow_with_jitter_up_to_their_limit_whoever_owns_the_run() {
    let delays = Delays { first: SECOND, factor: 2.0, max: 10 * SECOND };
    let mut run = Run::start(Policy { delays, ..policy(Some(6)) });
    for (index, bound) in [1, 2, 4, 8, 10, 10].into_iter().enumerate() {
        run.answer(error(false));
        assert_eq!(run.state(), RunState::Retrying);
        if index % 2 == 1 {
            run.take_over();
        }
        let (delay, bound) = (run.next_attempt(), bound * SECOND);
        assert!(bound / 2 < delay && delay < bound, "{delay:?} for {bound:?}");
    }
    assert_eq!(run.task.as_ref().unwrap().attempt, 7);
    run.answer(error(false));
    assert!(run.has_given_up());
}

#[test]
fn outages_use_up_retries_only_if_the_call_has_a_limit_and_a_long_one_is_rarely_recorded() {
    let mut run = Run::start(policy(None));
    for _ in 0..300 {
        run.answer(error(true));
        run.next_attempt();
    }
    assert!(run.log.batches.len() < 20, "{}", run.log.batches.len());
    for _ in 0..3 {
        run.answer(error(false));
        run.next_attempt();
    }
    run.answer(error(false));
    assert!(run.has_given_up());

    let mut run = Run::start(policy(Some(0)));
    run.answer(error(true));
    assert!(run.has_given_up());
}

#[test]
fn a_replaced_owner_makes_no_further_attempt_during_an_outage() {
    for outages in [1, 20] {
        let mut run = Run::start(policy(None));
        for _ in 1..outages {
            run.answer(error(true));
            run.next_attempt();
        }
        run.answer(error(true));
        let replaced = run.machine.clone();
        run.take_over();
        run.next_attempt();
        (run.machine, run.task) = (replaced, None);
        run.step(Input::TimeReached);
        assert_eq!(run.task, None, "after {outages} outages");
    }
}

#[test]
fn a_requested_delay_survives_a_takeover_and_uses_up_no_retry() {
    let mut run = Run::start(policy(Some(0)));
    for _ in 0..8 {
        run.answer(TaskAnswer::RetryAfter(30 * SECOND));
        run.take_over();
        let delay = run.next_attempt();
        assert!((30 * SECOND..=33 * SECOND).contains(&delay), "{delay:?}");
    }
}

#[test]
fn a_call_is_parked_after_five_crashes_until_an_operator_or_new_code_retries_it() {
    for has_new_code in [false, true] {
        let mut run = Run::start(policy(Some(0)));
        for attempt in 1..=5 {
            assert_eq!(run.task.as_ref().map(|task| task.attempt), Some(attempt));
            run.take_over();
        }
        for _ in 0..2 {
            assert_eq!((&run.task, run.state()), (&None, RunState::Parked));
            assert!(run.alerts.pop().unwrap().contains("died 5 times in a row while charge()"));
            run.take_over();
        }
        if has_new_code {
            run.policy = Arc::new(Policy { code: "v2".into(), ..policy(Some(0)) });
            run.take_over();
        } else {
            run.send(MessageBody::Retry { call: None, reason: None });
        }
        assert_eq!((run.task.as_ref().unwrap().attempt, run.state()), (6, RunState::Running));
    }
}

#[test]
fn an_isolation_ends_when_the_outcome_is_recorded_even_if_the_function_is_busy() {
    for answer in [TaskAnswer::Completed(Completion::Returned(7.into()), None), error(false)] {
        let mut run = Run::start(policy(None));
        for _ in 0..steps::retries::ISOLATED_FROM {
            run.take_over();
        }
        run.step(Input::Run(RunInput::Woken));
        assert!(run.activation.is_some() && run.after_isolation.is_none());
        run.answer(answer);
        assert!(!run.after_isolation.expect("the isolation has ended").attempts.is_running());
    }
}

#[test]
fn a_crash_during_a_retry_counts() {
    let mut run = Run::start(policy(None));
    run.answer(error(false));
    run.next_attempt();
    for attempt in 2..=6 {
        assert_eq!(run.task.as_ref().map(|task| task.attempt), Some(attempt));
        run.take_over();
    }
    assert_eq!((&run.task, run.state()), (&None, RunState::Parked));
}

#[test]
fn a_service_that_closes_during_an_attempt_has_not_crashed() {
    let mut run = Run::start(policy(Some(0)));
    for _ in 0..10 {
        run.step(Input::Run(RunInput::Closing));
        run.take_over();
        assert!(run.task.is_some());
    }
}

#[test]
fn an_attempt_that_fails_during_a_replay_keeps_its_limit() {
    let mut run = Run::start(policy(Some(0)));
    run.step(Input::Run(RunInput::Woken));
    run.reply(ActivationReply::Interrupted);
    run.now = run.now + PAUSE;
    run.step(Input::TimeReached);
    assert!(matches!(run.activation.as_ref().unwrap().1.jobs[..], [Job::Replay(_)]));
    run.answer(error(false));
    assert!(run.has_given_up());
}

#[test]
fn the_pivot_of_an_aborted_run_is_not_retried_beyond_its_limit() {
    for is_compensable in [false, true] {
        let target =
            Target { name: "ship".into(), is_pivot: true, is_compensable, ..Target::default() };
        let mut run = Run::start(Policy { target: Arc::new(target), ..policy(Some(0)) });
        run.send(MessageBody::Abort { reason: "stop".to_owned() });
        run.take_over();
        run.answer(error(false));
        if is_compensable {
            assert!(run.has_given_up());
        } else {
            // The attempt that the crash interrupted may have succeeded.
            assert_eq!((&run.task, run.state()), (&None, RunState::Parked));
        }
    }
}

#[test]
fn a_pivot_that_crashes_during_an_outage_is_called_again_after_an_abort() {
    for outages in 1..8 {
        let target = Arc::new(Target { name: "ship".into(), is_pivot: true, ..Target::default() });
        let mut run = Run::start(Policy { target, ..policy(None) });
        for _ in 0..outages {
            run.answer(error(true));
            run.next_attempt();
        }
        run.send(MessageBody::Abort { reason: "stop".to_owned() });
        run.take_over();
        assert!(run.task.is_some(), "after {outages} outages");
    }
}

#[test]
fn a_failing_compensation_is_parked_and_a_redrive_renews_its_retries_once() {
    let target = Target { name: "charge".into(), is_compensable: true, ..Target::default() };
    let mut run = Run::start(Policy { target: Arc::new(target), ..policy(Some(0)) });
    run.answer(TaskAnswer::Completed(Completion::Returned(7.into()), None));
    run.send(MessageBody::Abort { reason: "stop".to_owned() });
    for round in 1..=2 {
        for _ in 0..=Settings::default().compensation_retries {
            run.next_attempt();
            let compensated = run.task.as_ref().unwrap().compensation.as_ref().unwrap();
            assert_eq!(compensated.result, Some(7.into()));
            run.answer(error(false));
        }
        // The next owner does not handle the earlier redrive again.
        run.take_over();
        assert_eq!((&run.task, run.state()), (&None, RunState::Parked));
        let parked = &run.log.summary.status.parked[0];
        assert_eq!((parked.call, parked.is_compensation, parked.attempts), (1, true, 13 * round));
        assert!(run.alerts.pop().unwrap().contains("redrive operation 'run//1:0'"));
        run.send(MessageBody::Retry { call: Some(1), reason: Some("fixed".to_owned()) });
    }
    run.answer(TaskAnswer::Completed(Completion::Returned(Value::Null), None));
    assert_eq!(run.call(1).attempts.redrives, ["fixed", "fixed"]);
    assert_eq!(run.machine.outcome().message.as_deref(), Some("stop"));
}

#[test]
fn a_cancellation_after_the_pivot_ends_the_run_when_it_would_continue_as_new() {
    let target = Arc::new(Target { is_pivot: true, is_compensable: true, ..Target::default() });
    let mut run = Run::start(Policy { target, ..policy(None) });
    run.answer(TaskAnswer::Completed(Completion::Returned(7.into()), None));
    run.send(MessageBody::cancel("stop".to_owned()));
    let (commands, unread) = (Vec::new(), vec![(CANCEL_ID.into(), 1)]);
    run.reply(ActivationReply::Continued { commands, arguments: Value::Null, unread });
    assert_eq!(run.machine.outcome().message.as_deref(), Some("cancelled: stop"));
    assert!(run.task.is_none() && run.log.summary.status.unread.is_empty());
}

#[test]
fn a_replay_appends_values_only_if_they_follow_the_recorded_ones() {
    let publish = |values: &[i64]| -> Vec<_> {
        values.iter().map(|it| Command::Publish("progress".into(), (*it).into())).collect()
    };
    let mut run = Run::start(policy(None));
    run.step(Input::Run(RunInput::Woken));
    run.reply(ActivationReply::Waiting(publish(&[1, 2]), Wait::default()));
    for (replayed, appended) in [([1, 2, 3], &[3][..]), ([0, 1, 2], &[])] {
        let mut commands = publish(&replayed);
        History::of(&run.log).streams.skip_recorded(&mut commands);
        assert_eq!(commands, publish(appended));
    }
}

#[test]
fn an_overdue_start_time_sets_no_timer_while_a_run_without_a_history_is_loading() {
    let options = RunOptions { start_at: Some(Timestamp(1)), ..RunOptions::default() };
    let mut run = Run::start(policy(None));
    let machine = Workflow::new(assignment(2), Settings::default(), 7, run.now);
    (run.machine, run.log) = (machine.with_options(options, None), RunLog::default());
    run.step(Input::Resumed);
    assert_eq!(run.machine.deadline(), None);
    run.reply(ActivationReply::Converted(Vec::new(), 0));
    assert_eq!(run.machine.history.began_at, Some(run.now));
}

#[test]
fn a_run_that_is_aborted_while_its_id_is_checked_never_calls_its_function() {
    for is_aborted in [false, true] {
        let mut run = Run::new(policy(None));
        run.machine.settings.has_chains = true;
        run.step(Input::Started);
        if is_aborted {
            let reason = "a mistake".to_owned();
            run.send(MessageBody::Cancel { reason, is_abort: true, is_timeout: false });
        }
        assert!(run.activation.is_none());
        run.step(Input::Run(RunInput::IdChecked(true)));
        assert_eq!(run.activation.is_none(), is_aborted);
    }
}

#[test]
fn each_call_delays_the_suspension_of_a_run() {
    let mut run = Run::start(policy(None));
    run.answer(TaskAnswer::RetryAfter(3_000 * SECOND));
    let idle_time = run.machine.deadline().unwrap().since(run.now);
    assert_eq!(idle_time, Settings::default().idle_before_suspension + SECOND / 100);
}
