//! Generates workflow functions, as lists of operations.

use std::sync::Arc;
use std::time::Duration;

use super::super::network::Network;
use super::WORKFLOW;
use crate::model::ids::CoordinationId;
use crate::model::notes::{RUN_KEY, WORKFLOW_KEY};
use crate::model::request::RequestParts;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::{CallKind, Target};
use crate::protocol::workflow::{Delays, Policy};

/// What the attempts of a call do, apart from random failures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fate {
    #[default]
    Succeeds,
    /// Every attempt raises an error that may be retried.
    Fails,
    /// It raises a permanent error, and has no effect.
    IsRefused,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Declaration {
    pub(super) kind: CallKind,
    pub(super) is_compensable: bool,
    pub(super) is_pivot: bool,
    pub(super) max_retries: Option<u32>,
    pub(super) fate: Fate,
    pub(super) is_slow: bool,
    pub(super) child: Option<Arc<Program>>,
}

/// Concurrent calls. When the function stops waiting, it abandons those that are still open.
#[derive(Clone, Debug, Default)]
pub(super) struct Block {
    pub(super) calls: Vec<Declaration>,
    /// Whether the first result ends the wait.
    pub(super) is_race: bool,
    pub(super) timeout: Option<Duration>,
    /// Whether a failure compensates only this block, and the function continues.
    pub(super) is_caught: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Calls(Block),
    Sleep(Duration),
    /// Receives a message, with an optional timeout.
    Receive(Option<Duration>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Program {
    pub(super) operations: Vec<Operation>,
    /// The number of messages that clients send to it.
    pub(super) messages: usize,
    /// Whether its function is evicted while the run is idle.
    pub(super) is_costly: bool,
}

impl Declaration {
    pub(super) fn policy(&self, path: &str) -> Policy {
        let (name, kind) = (format!("call {path}").into(), self.kind);
        let (is_pivot, is_compensable) = (self.is_pivot, self.is_compensable);
        let target = Target { name, kind, is_pivot, is_compensable, ..Target::default() };
        let first = Duration::from_millis(if self.is_slow { 2_000 } else { 100 });
        let delays = Delays { first, factor: 2.0, max: Duration::from_secs(8) };
        Policy { max_retries: self.max_retries, delays, ..Policy::default_for(Arc::new(target)) }
    }
}

impl Operation {
    pub(super) fn call(declaration: Declaration) -> Self {
        Self::Calls(Block { calls: vec![declaration], ..Block::default() })
    }
}

impl Program {
    /// A slow step, and a wait for a message that is long enough for a suspension.
    pub(super) fn ordinary() -> Self {
        let step = Declaration { is_compensable: true, is_slow: true, ..Declaration::default() };
        let wait = Operation::Receive(Some(Duration::from_secs(5)));
        Self { operations: vec![Operation::call(step), wait], ..Self::default() }
    }

    pub(super) fn generate(network: &Network, depth: usize) -> Self {
        let (mut operations, mut has_pivot) = (Vec::new(), false);
        let mut messages = network.pick(&[0, 0, 1, 2]);
        let time = || Duration::from_millis(network.pick(&[30, 300, 1_000, 5_000]));
        for _ in 0..=network.below(if depth == 0 { 6 } else { 3 }) {
            operations.push(match network.below(100) {
                0..12 => Operation::Sleep(time()),
                12..30 => {
                    messages += 1;
                    Operation::Receive(network.chance(50).then(time))
                }
                30..38 if !has_pivot => {
                    has_pivot = true;
                    let call = declaration(network, false, usize::MAX);
                    Operation::call(Declaration { is_pivot: true, is_compensable: false, ..call })
                }
                _ => {
                    let calls = 0..network.pick(&[1, 1, 1, 2, 3]);
                    Operation::Calls(Block {
                        calls: calls.map(|_| declaration(network, has_pivot, depth)).collect(),
                        is_race: network.chance(30),
                        timeout: network.chance(20).then(time),
                        is_caught: has_pivot || network.chance(35),
                    })
                }
            });
        }
        Self { operations, messages, is_costly: network.chance(30) }
    }

    /// Whether the function continues if the call at this position fails.
    pub(super) fn catches(&self, path: &str) -> bool {
        let operation = path.split_once('.').unwrap().0.parse::<usize>().unwrap();
        matches!(&self.operations[operation], Operation::Calls(block) if block.is_caught)
    }

    /// The declaration of the call at a position, which is `<operation>.<call>`.
    pub(super) fn declaration(&self, path: &str) -> &Declaration {
        let (operation, call) = path.split_once('.').unwrap();
        match &self.operations[operation.parse::<usize>().unwrap()] {
            Operation::Calls(block) => &block.calls[call.parse::<usize>().unwrap()],
            other => panic!("{other:?} makes no calls"),
        }
    }
}

fn declaration(network: &Network, is_after_pivot: bool, depth: usize) -> Declaration {
    if depth < 2 && network.chance(if depth == 0 { 18 } else { 8 }) {
        let child = Some(Arc::new(Program::generate(network, depth + 1)));
        return Declaration { kind: CallKind::Child, child, ..Declaration::default() };
    }
    Declaration {
        kind: network.pick(&[CallKind::Step, CallKind::Step, CallKind::Transaction]),
        is_compensable: network.chance(70),
        max_retries: network.pick(&[None, None, Some(0), Some(1), Some(4)]),
        fate: match network.below(100) {
            0..7 if !is_after_pivot => Fate::Fails,
            7..13 => Fate::IsRefused,
            _ => Fate::Succeeds,
        },
        is_slow: network.chance(12),
        ..Declaration::default()
    }
}

/// The request that starts a run at this time.
pub(in super::super) fn request(
    id: &CoordinationId,
    (variant, at): (i64, Timestamp),
    parent: Option<&CoordinationId>,
) -> RequestParts {
    let mut metadata = vec![("variant".into(), variant.into()), (WORKFLOW_KEY.into(), at.0.into())];
    metadata.extend(parent.map(|parent| (RUN_KEY.into(), parent.as_str().into())));
    let operation = vec![("store".into(), WORKFLOW.into()), ("type".into(), "run".into())];
    RequestParts {
        id: id.as_str().into(),
        kind: "saga_orchestration".into(),
        stores: vec![WORKFLOW.into()],
        operations: vec![Value::Map(operation)],
        timeout_seconds: 1e6,
        consistency: "session".into(),
        metadata: Value::Map(metadata),
    }
}
