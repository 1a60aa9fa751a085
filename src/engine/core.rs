//! The engine's inbox and the loop that drains it.
//!
//! There is no task per coordination, and the engine has no dedicated thread. A thread that posts a
//! message pushes it to the inbox and tries to lock the state. If it gets the lock, it handles
//! messages until the inbox is empty. If another thread holds the lock, it returns immediately,
//! because the holder checks the inbox again after unlocking. A message is therefore handled on the
//! thread that produced it (the event loop, the journal writer or a store's thread), with no
//! context switch and no waiting for the lock.
//!
//! Invariants: state machines are stepped only under the state lock. Nothing called under that lock
//! blocks or calls user code. After a panic, the engine rejects all work.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, TryLockError, Weak};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Notify, Semaphore};

use crate::base::reply::{Lost, Reply};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::base::waits::Waits;
use crate::journal::{Answer, AnswerSink, Append, JournalError};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::lock::{Grant, LockError, RequesterId};
use crate::model::operation::Operation;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::workflow::run::Message as RunMessage;
use crate::participants::Attachment;
use crate::participants::last_resource::Enlisted;
use crate::protocol::Input;
use crate::protocol::lock_block::Origin;
use crate::protocol::lock_plan::PlannedLock;
use crate::protocol::store_identity::FirstUse;
use crate::protocol::workflow::RunInput;

use super::choreography::Subscriptions;
use super::clock::Clock;
use super::drive::EngineState;
use super::error::{EngineError, EngineReply};
use super::locks::pins::Pins;
use super::locks::services::Services;
use super::monitoring::dependencies::Dependencies;
use super::monitoring::journal_health::JournalHealth;
use super::operator::board::Board;
use super::operator::commands::Command;
use super::projections::Signals;
use super::recovery::adoption::LaterAdoptions;
use super::recovery::followers::Follower;
use super::rewind::Rewind;
use super::stepping_aside::Reachability;
use super::stores::decision_copies::RETRIES_MAX;
use super::stores::late_stores::LateStores;
use super::stores::pauses::Pauses;
use super::stores::whole_reads::ReadMarks;
use super::table::SlotKey;
use super::workflows::messages::SendReply;
use super::workflows::rosters::Rosters;
use super::workflows::runs::RunShared;
use super::workflows::unattended_runs::Attendance;
use super::{Ports, Waiter};

/// A request awaiting admission.
pub(crate) struct Submission {
    pub(crate) request: Arc<CoordinationRequest>,
    /// The operations for the begin record, if large values are omitted from it.
    pub(crate) recorded: Option<Vec<Operation>>,
    pub(crate) attachment: Option<Attachment>,
    /// The caller's open transaction, whose commit is the decision.
    pub(crate) enlisted: Option<Arc<dyn Enlisted>>,
    pub(crate) waiter: Waiter,
    /// Whether a step of another coordination, which already has a permit, is waiting for this one.
    pub(crate) is_nested: bool,
    /// Whether the candidate stores have already been asked again if they can act as a last
    /// resource.
    pub(crate) has_refreshed_usage: bool,
    /// Whether the records of the other services have been read again for it.
    pub(crate) has_compared_services: bool,
    pub(crate) origin: Origin,
}

/// A command for the engine, or an event that it must handle.
pub(crate) enum Message {
    /// An input for a run, if this process drives it.
    RunInput(CoordinationId, RunInput),
    Submit(Submission),
    JournalAnswered(Vec<(u64, Answer)>),
    LocksAnswered {
        key: SlotKey,
        requester: RequesterId,
        result: Result<Vec<Grant>, LockError>,
    },
    /// An input for the state machine in this slot.
    MachineInput {
        key: SlotKey,
        input: Input,
    },
    Command {
        id: CoordinationId,
        command: Command,
    },
    Wait {
        id: CoordinationId,
        waiter: Waiter,
    },
    /// A message for a workflow run.
    Send(Append, SendReply),
    Adopted {
        open: Vec<crate::journal::OpenCoordination>,
        report: super::recovery::reports::Collector,
    },
    Close(EngineReply<()>),
    /// Anything else, at the cost of an allocation.
    Work(Work),
}

/// Receives the engine's state or, after a panic, the error.
type Work = Box<dyn FnOnce(Result<&mut EngineState, &EngineError>, &Core) + Send>;

impl Message {
    /// Responds to a command's caller with the error from a panic. Events are dropped.
    fn refuse(self, core: &Core, error: &EngineError) {
        match self {
            Self::Submit(Submission { waiter, .. }) | Self::Wait { waiter, .. } => {
                waiter.send(Err(error.clone()));
            }
            Self::Command { command, .. } => command.fail(error.clone()),
            Self::Send(_, reply) => reply.send(Err(error.clone())),
            Self::Work(work) => work(Err(error), core),
            // The engine has already stopped.
            Self::Close(reply) => reply.send(Ok(())),
            _ => {}
        }
    }
}

/// The state shared by all parts of the engine.
pub(crate) struct Core {
    inbox: Mutex<Vec<Message>>,
    state: Mutex<EngineState>,
    /// The error from a panic. Once it is set, the engine handles no more messages.
    pub(crate) broken: OnceLock<EngineError>,
    /// When the timer task wakes next, or `i64::MAX` for never.
    pub(crate) timer_at: AtomicI64,
    pub(crate) timer: Notify,
    /// When this process resumes looking for ownerless coordinations.
    pub(crate) adopts_from: AtomicI64,
    pub(crate) later_adoptions: LaterAdoptions,
    pub(crate) is_closing: AtomicBool,
    /// Whether the drain is over, so that no more calls start.
    pub(crate) is_stopped: AtomicBool,
    pub(crate) closed: AtomicBool,
    /// Whether the journal saves memory by suspending workflow runs.
    pub(crate) keeps_sleepers: AtomicBool,
    pub(crate) runs: RunShared,
    pub(crate) rosters: Rosters,
    pub(crate) attendance: Attendance,
    pub(crate) clock: Clock,
    pub(crate) ports: Ports,
    /// Wakes projections, and callers that are waiting for events.
    pub(crate) signals: Arc<Signals>,
    pub(crate) waits: Arc<Waits>,
    /// Only logged and counted, because `stuck` lists the work of these stores from the journal.
    pub(crate) store_waits: Waits,
    /// An empty lock list, shared by all coordinations without locks.
    pub(crate) no_locks: Arc<[PlannedLock]>,
    /// The number of rejections that wait for the journal to say whether they concern a repeat.
    pub(crate) unsent_rejections: AtomicU64,
    /// The number of deadlocks that the lock manager has reported.
    pub(crate) deadlocks: AtomicU64,
    pub(crate) journal_health: Arc<JournalHealth>,
    pub(crate) dependencies: Dependencies,
    pub(crate) reachability: Reachability,
    /// Limits the decisions that are waiting to be copied to the consensus service.
    pub(crate) copy_retries: Arc<Semaphore>,
    pub(crate) read_marks: ReadMarks,
    /// The stores that an operator has paused.
    pub(crate) pauses: Pauses,
    pub(crate) late_stores: LateStores,
    /// When the journal first used each store that has an identity.
    pub(crate) first_uses: std::sync::OnceLock<std::collections::BTreeMap<StoreName, FirstUse>>,
    pub(crate) services: Services,
    pub(crate) pins: Pins,
    pub(crate) rewind: Rewind,
    pub(crate) board: Board,
    /// The subscriptions for choreographed sagas.
    pub(crate) subscriptions: Subscriptions,
    pub(crate) this: Weak<Core>,
}

impl Core {
    pub(crate) fn new(ports: Ports, late_stores: LateStores) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            inbox: Mutex::new(Vec::new()),
            state: Mutex::new(EngineState::default()),
            broken: OnceLock::new(),
            timer_at: AtomicI64::new(i64::MAX),
            timer: Notify::new(),
            adopts_from: AtomicI64::new(0),
            later_adoptions: LaterAdoptions::default(),
            is_closing: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            keeps_sleepers: AtomicBool::new(false),
            clock: Clock::start(),
            runs: RunShared::new(ports.options.runs),
            rosters: Rosters::default(),
            attendance: Attendance::default(),
            ports,
            signals: Arc::default(),
            waits: Arc::default(),
            store_waits: Waits::default(),
            no_locks: Arc::default(),
            unsent_rejections: AtomicU64::new(0),
            deadlocks: AtomicU64::new(0),
            journal_health: Arc::default(),
            dependencies: Dependencies::default(),
            reachability: Reachability::default(),
            copy_retries: Arc::new(Semaphore::new(RETRIES_MAX)),
            read_marks: ReadMarks::default(),
            pauses: Pauses::default(),
            late_stores,
            first_uses: std::sync::OnceLock::new(),
            services: Services::default(),
            pins: Pins::default(),
            rewind: Rewind::default(),
            board: Board::default(),
            subscriptions: Subscriptions::default(),
            this: this.clone(),
        })
    }

    /// Queues a message, and drains the queue unless another thread is already doing so.
    pub(crate) fn post(&self, message: Message) {
        lock(&self.inbox).push(message);
        self.run();
    }

    /// Queues work on the state. After a panic, it is dropped instead.
    pub(crate) fn post_work(&self, work: impl FnOnce(&mut EngineState, &Self) + Send + 'static) {
        self.post(Message::Work(Box::new(move |state, core| {
            if let Ok(state) = state {
                work(state, core);
            }
        })));
    }

    /// Queues a caller's request. After a panic, the caller receives the error instead.
    pub(crate) fn post_request<T: 'static>(
        &self,
        reply: EngineReply<T>,
        serve: impl FnOnce(&mut EngineState, &Self, EngineReply<T>) + Send + 'static,
    ) {
        self.post(Message::Work(Box::new(move |state, core| match state {
            Ok(state) => serve(state, core, reply),
            Err(error) => reply.send(Err(error.clone())),
        })));
    }

    /// Lets a caller wait for another process's coordination.
    pub(crate) fn post_follow(&self, id: CoordinationId, follower: Follower) {
        let Follower { waiter, until, submitted, has_begun, begun_at } = follower;
        self.post_request(waiter, move |state, _, waiter| {
            let follower = Follower { waiter, until, submitted, has_begun, begun_at };
            state.followers.add(&id, vec![follower]);
        });
    }

    /// Queues an input for a state machine, to be handled after the current step.
    pub(crate) fn post_input(&self, key: SlotKey, input: Input) {
        self.post(Message::MachineInput { key, input });
    }

    /// Creates a reply that calls `then` with the response, unless the engine has been dropped by
    /// then.
    pub(crate) fn reply<T: Lost>(
        &self,
        then: impl FnOnce(&Arc<Self>, T) + Send + 'static,
    ) -> Reply<T> {
        let this = self.this.clone();
        Reply::new(move |answer| {
            if let Some(core) = this.upgrade() {
                then(&core, answer);
            }
        })
    }

    /// Calls `then` after a delay, unless the engine has been closed or dropped by then.
    pub(crate) fn after(&self, delay: Duration, then: impl FnOnce(&Self) + Send + 'static) {
        let this = self.this.clone();
        self.ports.runtime.spawn_boxed(async move {
            tokio::time::sleep(delay).await;
            if let Some(core) = Self::running(&this) {
                then(&core);
            }
        });
    }

    /// The engine, unless it has been closed or dropped.
    pub(crate) fn running(this: &Weak<Self>) -> Option<Arc<Self>> {
        this.upgrade().filter(|core| !core.closed.load(Ordering::SeqCst))
    }

    fn run(&self) {
        loop {
            let mut state = match self.state.try_lock() {
                Ok(state) => state,
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => return,
            };
            self.drain(&mut state);
            let has_journal_work = std::mem::take(&mut state.has_journal_work);
            let has_next_key_batch = state.key_order.schedule_batch();
            drop(state);
            if has_next_key_batch {
                // Spawn a task, because this may be an event loop's thread, which has other work to
                // do.
                let this = self.this.clone();
                self.ports.runtime.spawn_boxed(async move {
                    if let Some(core) = this.upgrade() {
                        core.post_work(EngineState::start_next_key_batch);
                    }
                });
            }
            if has_journal_work {
                self.run_journal_work();
            }
            // Another thread may have posted a message and returned while the state was locked.
            if lock(&self.inbox).is_empty() {
                return;
            }
        }
    }

    /// Lets the journal write on this thread. See [`crate::journal::Journal::write_inline`].
    fn run_journal_work(&self) {
        if can_block() {
            // The runtime moves its other tasks to another thread while this one blocks.
            tokio::task::block_in_place(|| self.ports.journal.write_inline(true));
        } else {
            self.ports.journal.write_inline(false);
        }
    }

    fn drain(&self, state: &mut EngineState) {
        loop {
            // Swap the two buffers, so that neither is reallocated for every message.
            let mut batch = std::mem::take(&mut state.batch_buffer);
            std::mem::swap(&mut batch, &mut *lock(&self.inbox));
            if batch.is_empty() {
                state.batch_buffer = batch;
                break;
            }
            let mut messages = batch.drain(..);
            if self.broken.get().is_none() {
                let work = AssertUnwindSafe(|| {
                    for message in &mut messages {
                        state.handle(self, message);
                    }
                    state.flush(self);
                    state.respond_to_close(self);
                });
                if let Err(panic) = catch_unwind(work) {
                    self.stop_after_panic(state, panic.as_ref());
                }
            }
            if let Some(error) = self.broken.get() {
                messages.by_ref().for_each(|message| message.refuse(self, error));
            }
            drop(messages);
            state.batch_buffer = batch;
        }
        self.arm(state.table.next_timer());
    }

    /// Stops the engine after a panic and sends the error to every caller. Recovery finishes the
    /// recorded coordinations.
    fn stop_after_panic(&self, state: &mut EngineState, panic: &(dyn std::any::Any + Send)) {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let message =
            text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("unknown panic");
        tracing::error!(panic = message, "the engine panicked and has stopped making decisions");
        let error = EngineError::Internal { message: message.to_owned() };
        let error = self.broken.get_or_init(|| error);
        state.fail_callers(error);
        if let Some(closing) = state.closing.take() {
            closing.send(Ok(()));
        }
    }

    fn arm(&self, next: Option<Timestamp>) {
        let at = next.map_or(i64::MAX, |next| next.0);
        // Wake the timer task only if it would sleep too long. An occasional early wake-up is
        // cheaper than a notification for every coordination.
        if self.timer_at.load(Ordering::SeqCst) > at {
            self.timer_at.store(at, Ordering::SeqCst);
            self.timer.notify_one();
        }
    }
}

/// Whether this thread may block. On a multi-threaded runtime, other threads take over its tasks.
pub(crate) fn can_block() -> bool {
    let here = Handle::try_current();
    here.is_ok_and(|here| here.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Forwards the journal's responses to the engine. Holds a weak reference, because the engine owns
/// the journal.
pub(crate) struct JournalListener(pub(crate) Weak<Core>);

impl AnswerSink for JournalListener {
    fn answered(&self, answers: Vec<(u64, Answer)>) {
        if let Some(core) = self.0.upgrade() {
            core.post(Message::JournalAnswered(answers));
        }
    }

    fn events_appended(&self, through: u64) {
        if let Some(core) = self.0.upgrade() {
            core.signals.events_appended(through);
        }
    }

    fn projection_changed(&self, is_restarted: bool) {
        if let Some(core) = self.0.upgrade() {
            core.projection_changed(is_restarted);
        }
    }

    fn owner_died(&self) {
        if let Some(core) = self.0.upgrade() {
            // The process may have left kept locks, even if it had no open work.
            if let Some(locks) = &core.ports.locks {
                locks.find_orphaned();
            }
            core.recover(super::recovery::reports::Collector::new(None));
        }
    }

    fn message_arrived(&self, run: &CoordinationId, messages: u64, is_suspended: bool) {
        if let Some(core) = self.0.upgrade() {
            core.message_arrived(run, messages, is_suspended);
        }
    }

    fn messages_written(&self, run: &CoordinationId, first: u64, messages: Vec<Arc<RunMessage>>) {
        if let Some(core) = self.0.upgrade() {
            core.post_to_run(run.clone(), RunInput::Received(first, messages));
        }
    }

    fn notifications_lost(&self) {
        if let Some(core) = self.0.upgrade() {
            core.signals.wake_all();
            core.post_work(|state, core| state.step_all_runs(core, &RunInput::Notified(u64::MAX)));
        }
    }

    fn rewound(&self) {
        if let Some(core) = self.0.upgrade() {
            core.post_work(EngineState::journal_rewound);
        }
    }

    fn reconnected(&self) {
        if let Some(core) = self.0.upgrade() {
            core.post_work(|state, core| state.orphans.forget_all(core.clock.now()));
            core.survey(());
        }
    }

    fn published(&self, run: &CoordinationId) {
        if let Some(core) = self.0.upgrade() {
            core.runs.watchers.wake(run);
            let id = run.clone();
            core.post_work(move |state, core| state.followers.notify(core, id));
        }
    }

    fn health_changed(&self, error: Option<JournalError>) {
        if let Some(core) = self.0.upgrade() {
            core.journal_health.set_reported(error.as_ref());
        }
        match error {
            Some(error) => {
                let code = "journal.unavailable";
                tracing::error!(code, %error, "the journal cannot be written");
            }
            None => tracing::info!("the journal can be written again"),
        }
    }
}
