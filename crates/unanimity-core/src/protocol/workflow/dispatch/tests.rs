//! Tests dispatchers with a journal that accepts every record immediately.

mod dropped;
mod queues;
mod schedules;
mod workers;

use std::collections::VecDeque;

use super::*;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::request::CoordinationRequest;
use crate::protocol::retry::jitter;

const MINUTE: Duration = Duration::from_secs(60);

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 += 1;
        jitter(MINUTE, self.0).subsec_micros() as usize % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

fn instance(name: &str) -> InstanceId {
    InstanceId::new(name).unwrap()
}

/// Executes the effects of a dispatcher.
struct Driver {
    machine: Dispatcher,
    now: Timestamp,
    log: RunLog,
    sent: Vec<Outgoing>,
    /// What the journal would report about the workers.
    roster: Roster,
}

impl Driver {
    fn start(id: &CoordinationId, now: Timestamp) -> Self {
        Self::start_in(Roster::unlisted(), id, now)
    }

    /// Starts a dispatcher in a process that has this roster for itself.
    fn start_in(own: Roster, id: &CoordinationId, now: Timestamp) -> Self {
        let request = Arc::new(CoordinationRequest::of_dispatcher(id, now).unwrap());
        let assignment =
            Assignment { request, owner: instance("owner"), epoch: 1, locks: Arc::new([]) };
        let machine = Dispatcher::new(assignment, Settings::default(), Arc::new(own), now);
        let roster = Roster { alive: ["one", "two"].map(instance).into(), ..Roster::unlisted() };
        let mut driver = Self { machine, now, log: RunLog::default(), sent: Vec::new(), roster };
        driver.step(Input::Started);
        driver
    }

    fn restart(&mut self) {
        let (assignment, own) = (self.machine.assignment.clone(), &self.machine.workers.own);
        self.machine = Dispatcher::new(assignment, Settings::default(), Arc::clone(own), self.now);
        self.step(Input::Resumed);
    }

    fn step(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in self.machine.step(self.now, input).unwrap() {
                inputs.extend(self.execute(effect).map(Input::Run));
            }
        }
        assert!(self.machine.deadline().is_none_or(|at| at > self.now), "its timer spins");
    }

    fn execute(&mut self, effect: Effect) -> Option<RunInput> {
        let (kept, log) = (self.log.summary.status.kept, &mut self.log);
        let index = |number: u64, first| usize::try_from(number.saturating_sub(first)).unwrap();
        match effect {
            Effect::Record { record: Record::History { number, entries, status }, .. } => {
                assert_eq!(number, log.summary.batches);
                log.batches.push(entries);
                log.batches.drain(..index(status.kept.first_batch, kept.first_batch));
                log.messages.drain(..index(status.kept.first_message, kept.first_message));
                (log.summary.batches, log.summary.status) = (number + 1, status);
                None
            }
            Effect::Run(RunEffect::Read { messages_from, with_history }) => {
                Some(RunInput::Read(Some(Box::new(RunLog {
                    batches: if with_history { log.batches.clone() } else { Vec::new() },
                    messages: log.messages[index(messages_from, kept.first_message)..].to_vec(),
                    summary: log.summary.clone(),
                    abort_reason: None,
                }))))
            }
            Effect::Run(RunEffect::Send(outgoing)) => {
                let results = vec![Sent::Recorded; outgoing.len()];
                self.sent.extend(outgoing);
                Some(RunInput::Sent(results))
            }
            Effect::Run(RunEffect::FindWorkers) => {
                Some(RunInput::FoundWorkers(Some(Arc::new(self.roster.clone()))))
            }
            _ => None,
        }
    }

    fn send(&mut self, body: MessageBody) {
        self.log.messages.push(Arc::new(Message {
            id: "".into(),
            sent_at: self.now,
            body,
            lender: None,
        }));
        self.log.summary.messages += 1;
        self.step(Input::Run(RunInput::Notified(self.log.summary.messages)));
    }

    fn wait_until(&mut self, until: Timestamp) {
        while let Some(at) = self.machine.deadline().filter(|at| *at <= until) {
            self.now = at;
            self.step(Input::TimeReached);
        }
        self.now = until;
    }
}
