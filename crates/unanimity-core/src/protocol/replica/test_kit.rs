//! Commands and random histories for the tests of replicas and of their archives.

#![allow(clippy::wildcard_imports, reason = "test code")]

use super::*;
use crate::model::ids::{ClusterId, StoreName};
use crate::model::lock::{LockMode, RequesterId, ResourceId};
use crate::model::notes::{LABELS_KEY, WORKFLOW_KEY};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, RequestParts};
use crate::model::stream::Projection;
use crate::model::value::Value;
use crate::model::workflow::run::{Message, MessageBody};
use crate::model::workflow::sleep::wake_key;

pub(super) const LEASE: Duration = Duration::from_secs(5);

pub(super) fn name(text: &str) -> InstanceId {
    InstanceId::new(text).unwrap()
}

pub(super) fn id(text: &str) -> CoordinationId {
    CoordinationId::new(text).unwrap()
}

pub(super) fn stores() -> Vec<StoreName> {
    ["left", "right"].map(|store| StoreName::new(store).unwrap()).to_vec()
}

pub(super) fn begin(owner: &str, text: &str) -> Record {
    let operation = |store: &str| {
        Value::Map(vec![("store".into(), store.into()), ("type".into(), "put".into())])
    };
    let parts = RequestParts {
        id: text.into(),
        kind: "two_phase_commit".into(),
        stores: vec!["left".into(), "right".into()],
        operations: vec![operation("left"), operation("right")],
        timeout_seconds: 1.0,
        consistency: "strong".into(),
        metadata: Value::Map(Vec::new()),
    };
    let request = Arc::new(CoordinationRequest::check(parts).unwrap());
    Record::Begin { request, owner: name(owner), epoch: 1, locks: Vec::new(), stores: Vec::new() }
}

/// Appends an event to each of these streams, if the first one has the expected version.
pub(super) fn begin_events(
    owner: &str,
    text: &str,
    streams: &[String],
    expected: Option<i64>,
) -> Record {
    let operation = |(at, stream): (usize, &String)| {
        let mut body = vec![
            ("store".into(), "left".into()),
            ("type".into(), "noted".into()),
            ("stream".into(), stream.as_str().into()),
            ("data".into(), Value::Map(vec![("of".into(), text.into())])),
        ];
        let expected = expected.filter(|_| at == 0);
        body.extend(expected.map(|version| ("expected_version".into(), version.into())));
        Value::Map(body)
    };
    let parts = RequestParts {
        id: text.into(),
        kind: "event_sourcing".into(),
        stores: vec!["left".into()],
        operations: streams.iter().enumerate().map(operation).collect(),
        timeout_seconds: 1.0,
        consistency: "strong".into(),
        metadata: Value::Map(Vec::new()),
    };
    let request = Arc::new(CoordinationRequest::check(parts).unwrap());
    Record::Begin { request, owner: name(owner), epoch: 1, locks: Vec::new(), stores: Vec::new() }
}

pub(super) fn decision(decision: Decision) -> Record {
    Record::Decision { decision, reason: None, read_only: Vec::new(), receipts: Vec::new() }
}

pub(super) fn end() -> Record {
    let outcome = Outcome {
        failure: None,
        kind: OutcomeKind::Committed,
        state: TransactionState::Committed,
        code: None,
        message: None,
        operations_completed: 2,
        operations_failed: 0,
    };
    Record::End { outcome, stores: Vec::new(), steps: Vec::new() }
}

/// The record with which release 3d7cb57c suspended a run in the store `left`.
pub(super) fn asleep(until: Option<i64>, epoch: u32) -> Record {
    Record::Adopted { owner: name(&wake_key(&stores()[0], until.map(Timestamp))), epoch }
}

/// Begins a workflow run in the store `left`, with its id as the label `name`.
pub(super) fn begin_run(owner: &str, text: &str) -> Record {
    let operation = vec![("store".into(), "left".into()), ("type".into(), "run".into())];
    let labels = Value::Map(vec![("name".into(), text.into())]);
    let parts = RequestParts {
        id: text.into(),
        kind: "saga_orchestration".into(),
        stores: vec!["left".into()],
        operations: vec![Value::Map(operation)],
        timeout_seconds: 1.0,
        consistency: "session".into(),
        metadata: Value::Map(vec![(WORKFLOW_KEY.into(), 0.into()), (LABELS_KEY.into(), labels)]),
    };
    let request = Arc::new(CoordinationRequest::check(parts).unwrap());
    Record::Begin { request, owner: name(owner), epoch: 1, locks: Vec::new(), stores: Vec::new() }
}

pub(super) fn message(text: &str) -> Record {
    let body = MessageBody::Value { topic: "news".into(), value: text.into() };
    let message = Arc::new(Message { id: text.into(), sent_at: Timestamp(1), body, lender: None });
    Record::Message { number: 0, message }
}

pub(super) fn append(text: &str, epoch: u32, at: i64, record: Record) -> Command {
    Command::Append { id: id(text), epoch, at: Timestamp(at), record, begun_at: None }
}

pub(super) fn move_step(mover: u64, number: u64, changes: Vec<MoveChange>) -> Command {
    let journal = ClusterId::new("old").unwrap();
    Command::Move { step: MoveStep { journal, mover, number, changes } }
}

/// `SplitMix64`.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn pick(&mut self, bound: u64) -> usize {
        usize::try_from(self.below(bound)).unwrap()
    }

    fn stream(&mut self) -> String {
        format!("s{}", self.below(3))
    }

    fn events_change(&mut self, at: i64, replica: &Replica) -> EventsChange {
        let (store, at) = (StoreName::new("left").unwrap(), Timestamp(at));
        let stream = StreamId::new(&self.stream()).unwrap();
        match (self.below(5), replica.projections().next().cloned()) {
            (0, _) => EventsChange::Claim { store, at },
            (1, Some(projection)) => EventsChange::Advance {
                projection: Projection { position: self.below(9), ..projection },
            },
            (2, _) => EventsChange::Restart { store, position: Some(self.below(9)), at },
            (3, _) => EventsChange::RemoveData { positions: vec![self.below(30), self.below(5)] },
            _ => EventsChange::SaveSnapshot {
                snapshot: Snapshot {
                    stream,
                    version: self.below(9),
                    state: at.0.into(),
                    taken_at: at,
                },
            },
        }
    }

    /// Generates a change for a journal that is being moved into this cluster.
    fn move_change(&mut self, at: i64, replica: &Replica) -> MoveChange {
        let (text, stream) =
            (format!("c{}", self.below(6)), StreamId::new(&self.stream()).unwrap());
        let begun = begin("old", &text);
        let records = |later: Vec<Record>| {
            let records = [begun].into_iter().chain(later);
            MoveChange::Coordination(records.map(|record| (Timestamp(at), record)).collect())
        };
        let event = |position, data| StreamEvent {
            version: replica.stream_version(&stream) + 1,
            stream: stream.clone(),
            kind: "noted".to_owned(),
            data,
            metadata: Value::Map(Vec::new()),
            position,
            recorded_at: Timestamp(at),
            coordination: id(&text),
        };
        match self.below(14) {
            0 | 1 => records(vec![decision(Decision::Commit), end()]),
            2 => records(vec![decision(Decision::Abort)]),
            3 | 4 => records(vec![asleep(Some(at), 2)]),
            5 => MoveChange::Remove(id(&text)),
            6..=8 => {
                MoveChange::Event(event(replica.last_event() + 1 + self.below(3), at.into()).into())
            }
            9 => {
                let position = self.below(replica.last_event() + 1);
                MoveChange::Event(event(position, Value::Map(Vec::new())).into())
            }
            10..=12 => {
                let (state, taken_at) = (at.into(), Timestamp(at));
                let snapshot = Snapshot { stream: stream.clone(), version: 1, state, taken_at };
                MoveChange::Snapshot(stream, (self.below(3) > 0).then(|| snapshot.into()))
            }
            _ => MoveChange::Discard,
        }
    }

    fn command(&mut self, owner: &str, at: i64, replica: &Replica) -> Command {
        let text = format!("c{}", self.below(6));
        let current = replica.coordination(&id(&text)).map_or(1, |it| it.epoch);
        let epoch = current - 1 + u32::try_from(self.below(3)).unwrap();
        let whose = RequesterId::new(&format!("r{}", self.below(5))).unwrap();
        let mode = LockMode::ALL[usize::try_from(self.below(4)).unwrap()];
        let some = if self.below(2) == 0 { Decision::Commit } else { Decision::Abort };
        let held = replica.lock_table().status(None);
        let held = held.into_iter().filter(|it| it.lock_id.is_some()).nth(self.pick(3));
        let seen = replica.coordination(&id(&text)).map_or(0, |it| it.message_count());
        match (self.below(22), held) {
            (18, _) => append(&text, epoch, at, begin_run(owner, &text)),
            (19, _) => append(&text, 0, at, message(&format!("m{at}"))),
            (20, _) => {
                let wake_at = [None, Some(Timestamp(at + 300))][self.pick(2)];
                append(&text, current, at, Record::Suspended { seen, epoch: current + 1, wake_at })
            }
            (21, _) => append(&text, epoch, at, Record::Sealed { seen, outcome: some }),
            (13, _) => {
                let streams: Vec<String> = (0..=self.below(3)).map(|_| self.stream()).collect();
                let expected = [None, Some(i64::try_from(self.below(9)).unwrap())][self.pick(2)];
                append(&text, epoch, at, begin_events(owner, &text, &streams, expected))
            }
            (14, _) => Command::Events { change: self.events_change(at, replica) },
            (15, _) if self.below(4) == 0 => {
                Command::Forget { before: Timestamp(at), at_most: 1 + epoch }
            }
            (0, _) => append(&text, epoch, at, begin(owner, &text)),
            (1, _) => append(&text, epoch, at, decision(some)),
            (2, _) => append(&text, epoch, at, end()),
            (3, _) => Command::Decide { id: id(&text), decision: some, evidence: Value::Null },
            (4, _) => Command::Adopt { stores: stores(), at: Some(Timestamp(at)) },
            (16 | 17, _) => {
                let epoch = replica.coordination(&id(&text)).map_or(1, |it| it.epoch + 1);
                let until = [None, Some(at + 300), Some(at + 2_000)][self.pick(3)];
                append(&text, epoch, at, asleep(until, epoch))
            }
            (5, _) => Command::ReleaseAll { requester: whose },
            (6, Some(held)) => {
                Command::Release { lock_id: held.lock_id.unwrap(), requester: held.requester }
            }
            (7, Some(held)) => Command::Renew { lock_id: held.lock_id.unwrap(), lease: LEASE },
            (8, _) if self.below(4) == 0 => Command::Leave,
            (8, _) if self.below(4) == 0 => {
                Command::Retire { journal: ClusterId::new("journal").unwrap() }
            }
            (9, _) => Command::KeepAlive { lease: LEASE },
            (10, _) => Command::GiveUp { wait: WaitId(self.below(at.unsigned_abs() + 1)) },
            (11, _) if self.below(4) == 0 => {
                Command::ForgetThese { ids: vec![id(&text)], before: Timestamp(at) }
            }
            _ => {
                let count = 1 + self.below(3);
                let wanted = (0..count)
                    .map(|_| (ResourceId::new(&format!("k{}", self.below(4))).unwrap(), mode));
                Command::Acquire {
                    wait: WaitId(at.unsigned_abs()),
                    requester: whose,
                    wanted: wanted.collect(),
                    timeout: [None, Some(Duration::ZERO), Some(LEASE)][self.pick(3)],
                    lease: [None, Some(LEASE)][self.pick(2)],
                    working_since: None,
                    is_protected: self.below(4) == 0,
                    coordination: None,
                    journal: None,
                    owner: None,
                }
            }
        }
    }
}

/// Random entries for replicas that start empty.
pub struct RandomHistory {
    random: Random,
    /// The last proposal number of each process.
    numbers: [u64; 3],
    before: Option<Proposal>,
    /// Whether the history starts with a journal move.
    is_moving: bool,
}

impl RandomHistory {
    /// The same seed gives the same history.
    pub fn new(seed: u64) -> Self {
        Self { random: Random(seed), numbers: [0; 3], before: None, is_moving: seed % 2 == 1 }
    }

    /// A random number for the test.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    /// Generates the entry at `index`, for a replica that has applied all earlier ones.
    pub fn next(&mut self, index: u64, replica: &Replica) -> Entry {
        if self.is_moving {
            return self.next_of_move(index, replica);
        }
        let mut proposals: Vec<Proposal> = Vec::new();
        for _ in 0..self.random.below(4) {
            let who = self.random.pick(3);
            let owner = format!("p{who}");
            let count = 1 + self.random.below(3);
            let at = |of| i64::try_from(index * 100 + of + 10 * proposals.len() as u64).unwrap();
            let random = &mut self.random;
            let commands = (0..count).map(|of| random.command(&owner, at(of), replica)).collect();
            proposals.push(self.proposal(who, commands));
        }
        // Duplicate an earlier proposal, as a process does when it gets no response.
        proposals.extend(self.before.take());
        self.before = proposals.first().filter(|_| self.random.below(2) == 0).cloned();
        if index == 9 {
            proposals.push(self.proposal(0, vec![Command::Upgrade { rules: Rules::LATEST }]));
        }
        let elapsed = Duration::from_millis([0, 10, 700, 9_000_000][self.random.pick(4)]);
        Entry { elapsed, at: Timestamp(5), proposals }
    }

    /// Generates a step of a move, which is occasionally abandoned and restarted.
    fn next_of_move(&mut self, index: u64, replica: &Replica) -> Entry {
        let mut commands = vec![Command::Upgrade { rules: Rules::LATEST }];
        let change = if replica.arrival.as_ref().is_some_and(Arrival::is_discarding) {
            MoveChange::Discard
        } else if index < 100 {
            self.random.move_change(i64::try_from(index * 100).unwrap(), replica)
        } else {
            self.is_moving = false;
            MoveChange::Finish { projections: Vec::new(), last_event: replica.last_event() + 5 }
        };
        commands.extend([move_step(index, 0, Vec::new()), move_step(index, 1, vec![change])]);
        let proposals = vec![self.proposal(0, commands)];
        Entry { elapsed: Duration::ZERO, at: Timestamp(5), proposals }
    }

    fn proposal(&mut self, who: usize, commands: Vec<Command>) -> Proposal {
        self.numbers[who] += 1;
        Proposal { instance: name(&format!("p{who}")), number: self.numbers[who], commands }
    }
}
