//! Compares the rules of a queue with a plain model, and tests fairness, limits and debounce.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::queue_id;
use crate::model::workflow::queue::{
    Change, Claim, Control, Declaration, Limits, Notice, Rate, Report, Stage, Succession,
};

fn running(most: usize) -> Limits {
    Limits { max_running: Some(most), ..Limits::default() }
}

fn claim(key: &str) -> Claim {
    Claim { key: key.into(), ..Claim::default() }
}

pub(super) fn run(number: u64) -> CoordinationId {
    CoordinationId::new(&format!("run {number}")).unwrap()
}

impl Driver {
    fn queue(limits: Limits) -> Self {
        let mut queue = Self::start(&queue_id("imports"), Timestamp(0));
        queue.send(MessageBody::Declare(instance("one"), limits.into()));
        queue
    }

    pub(super) fn report(&mut self, number: u64, stage: Stage, claim: Option<Claim>) {
        let (ticket, limits) = ((run(number), number), Limits::default());
        self.send(MessageBody::Report(Box::new(Report {
            ticket,
            stage,
            claim,
            limits,
            declared_by: None,
        })));
    }

    pub(super) fn request(&mut self, number: u64, claim: Claim) {
        self.report(number, Stage::Requested, Some(claim));
    }

    fn notices(&mut self) -> Vec<(u64, Notice)> {
        let notice = |sent| {
            let Outgoing::Message(_, message) = sent else { return None };
            let MessageBody::Notice { ticket, notice, .. } = &message.body else { return None };
            (*notice != Notice::Accepted).then(|| (*ticket, notice.clone()))
        };
        self.sent.drain(..).filter_map(notice).collect()
    }

    pub(super) fn grants(&mut self) -> Vec<u64> {
        let grants = self.notices().into_iter().filter(|it| matches!(it.1, Notice::Granted { .. }));
        grants.map(|(ticket, _)| ticket).collect()
    }
}

#[derive(Default)]
struct Model {
    limits: Limits,
    overridden: Limits,
    is_paused: bool,
    tickets: BTreeMap<u64, (Claim, Stage)>,
    starts: Vec<Timestamp>,
    /// Each key that has been ready without interruption, with a key that was served meanwhile.
    overtaken: BTreeSet<(Text, Text)>,
}

impl Model {
    fn count(&self, is_counted: impl Fn(&Claim, Stage) -> bool) -> usize {
        self.tickets.values().filter(|(claim, stage)| is_counted(claim, *stage)).count()
    }

    /// The tickets that could get a slot now.
    fn eligible(&self, now: Timestamp) -> Vec<(u64, Claim)> {
        let Limits { max_running, max_per_key, rate, .. } = self.overridden.or(self.limits);
        let working = self.count(|_, stage| matches!(stage, Stage::Granted | Stage::Started));
        let starting = self.count(|it, stage| stage == Stage::Granted && !it.is_resumption);
        let may_start = !self.is_paused
            && rate.is_none_or(|rate| {
                starting + self.starts.iter().filter(|at| at.0 + rate.micros > now.0).count()
                    < rate.starts
            });
        let held = |key: &Text| {
            self.count(|it, stage| it.key == *key && stage > Stage::Requested && !it.is_resumption)
        };
        let has_room =
            |key: &Text| key.is_empty() || max_per_key.is_none_or(|most| held(key) < most);
        let eligible = self.tickets.iter().filter(|(_, (claim, stage))| {
            *stage == Stage::Requested
                && max_running.is_none_or(|most| working < most)
                && (claim.is_resumption || (may_start && has_room(&claim.key)))
        });
        eligible.map(|(number, (claim, _))| (*number, claim.clone())).collect()
    }

    fn grant(&mut self, number: u64, now: Timestamp) {
        let ((claim, stage), eligible) = (self.tickets[&number].clone(), self.eligible(now));
        if stage != Stage::Requested {
            return;
        }
        let rivals = eligible.iter().filter(|(_, it)| it.key == claim.key);
        let first = rivals.min_by_key(|(_, it)| (!it.is_resumption, Reverse(it.priority)));
        assert_eq!(first.map(|it| it.0), Some(number));
        self.tickets.insert(number, (claim.clone(), Stage::Granted));
        let others: BTreeSet<_> =
            eligible.into_iter().map(|it| it.1.key).filter(|it| *it != claim.key).collect();
        self.overtaken.retain(|(key, _)| others.contains(key));
        for key in others {
            assert!(self.overtaken.insert((key, claim.key.clone())), "a key has two turns");
        }
    }

    fn change(&mut self, change: Change) {
        match change {
            Change::Pause | Change::Resume => self.is_paused = change == Change::Pause,
            Change::Override(limits) => self.overridden = limits.or(self.overridden),
            Change::ClearOverride => self.overridden = Limits::default(),
            Change::EraseReason => {}
        }
        self.overtaken.clear();
    }

    fn advance(&mut self, number: u64, stage: Stage, now: Timestamp) {
        let (claim, before) = self.tickets.remove(&number).unwrap();
        self.starts.extend((before == Stage::Granted && !claim.is_resumption).then_some(now));
        if stage != Stage::Released {
            self.tickets.insert(number, (claim, stage.max(before)));
        } else if before == Stage::Requested {
            self.overtaken.retain(|(key, _)| *key != claim.key);
        }
    }
}

#[test]
fn a_queue_grants_exactly_what_a_plain_model_allows_across_restarts_and_snapshots() {
    for seed in 0..40 {
        let mut random = Random(seed << 32);
        let mut limit = || random.pick(&[None, Some(1), Some(2), Some(4)]);
        let rate = limit().map(|starts| Rate { starts, micros: 20 });
        let limits =
            Limits { max_running: limit(), max_per_key: limit(), rate, max_per_process: None };
        let (mut queue, mut model) = (Driver::queue(limits), Model { limits, ..Model::default() });
        for number in 0..500 {
            let open: Vec<_> = model.tickets.keys().copied().collect();
            match random.below(20) {
                0 => queue.restart(),
                1 => queue.send(MessageBody::Compact),
                2 if seed % 2 == 1 => {
                    let max_running = random.pick(&[None, Some(1), Some(3), Some(9)]);
                    let max_per_key = random.pick(&[None, Some(1), Some(3)]);
                    let limits = Limits { max_running, max_per_key, ..Limits::default() };
                    let (pause, resume) = (Change::Pause, Change::Resume);
                    let (set, clear) = (Change::Override(limits), Change::ClearOverride);
                    // A pause or an override must outlast many changes of the other kind.
                    let change = match seed % 8 {
                        1 if number > 40 => random.pick(&[pause, resume, resume, resume]),
                        _ => random.pick(&[pause, resume, resume, set, set, clear]),
                    };
                    model.change(change);
                    let (by, reason) = ("ann".to_owned(), String::new());
                    let controls = vec![Control { change, by, reason, at: queue.now }];
                    let declaration = Declaration { controls, ..Declaration::default() };
                    queue.send(MessageBody::Declare(InstanceId::nobody(), declaration));
                }
                2..5 => queue.wait_until(queue.now + Duration::from_micros(10)),
                5..12 if open.len() < 12 => {
                    let claim = match random.pick(&["a", "a", "b", "c", "", "resumption"]) {
                        "resumption" => {
                            Claim { is_resumption: true, ..claim(random.pick(&["", "a"])) }
                        }
                        key => Claim { priority: random.pick(&[0, 0, 1]), ..claim(key) },
                    };
                    model.tickets.insert(number, (claim.clone(), Stage::Requested));
                    queue.request(number, claim);
                }
                _ if open.is_empty() => {}
                choice => {
                    let ticket = random.pick(&open);
                    let (claim, before) = model.tickets[&ticket].clone();
                    let stage = random.pick(&[Stage::Started, Stage::Paused, Stage::Released]);
                    if before > Stage::Requested || (stage == Stage::Released && choice > 16) {
                        model.advance(ticket, stage, queue.now);
                        queue.report(ticket, stage, None);
                    } else {
                        queue.request(ticket, claim);
                    }
                }
            }
            for ticket in queue.grants() {
                model.grant(ticket, queue.now);
            }
            assert_eq!(model.eligible(queue.now), [], "seed {seed}, input {number}");
        }
        assert!(model.starts.len() > 2 && queue.log.summary.status.kept.first_batch > 0);
    }
}

#[test]
fn a_backlog_delays_another_key_by_at_most_one_run() {
    const BACKLOG: u64 = 5_000;
    let mut queue = Driver::queue(running(1));
    for number in 0..BACKLOG {
        queue.request(number, Claim { priority: 9, ..claim("large") });
    }
    for number in 0..3 {
        assert_eq!(queue.grants(), [number]);
        queue.request(BACKLOG + number, claim("small"));
        queue.report(number, Stage::Released, None);
        assert_eq!(queue.grants(), [BACKLOG + number]);
        queue.report(BACKLOG + number, Stage::Released, None);
    }
}

#[test]
fn the_lowest_limit_applies_until_its_instance_has_exited() {
    let mut queue = Driver::queue(running(1));
    queue.send(MessageBody::Declare(instance("two"), running(3).into()));
    queue.restart();
    for number in 0..5 {
        queue.request(number, claim(""));
    }
    queue.wait_until(queue.now + MINUTE);
    assert_eq!(queue.grants(), [0]);
    queue.roster.alive.remove(&instance("one"));
    queue.wait_until(queue.now + MINUTE);
    assert_eq!(queue.grants(), [1, 2]);
}

#[test]
fn endless_debounced_starts_fire_at_the_maximum_and_a_later_one_waits_for_that_run() {
    let mut queue = Driver::queue(Limits { max_per_key: Some(1), ..Limits::default() });
    let succession =
        Some(Succession { debounce: Some(30), debounce_max: Some(100), ..Succession::default() });
    let start = |queue: &mut Driver, number| {
        queue.request(number, Claim { at: queue.now, succession, ..claim("ann") });
    };
    start(&mut queue, 0);
    for number in 1..5 {
        queue.wait_until(Timestamp(queue.now.0 + 20));
        start(&mut queue, number);
        assert_eq!(queue.notices(), [(number - 1, Notice::Joined(run(number)))]);
        queue.report(number - 1, Stage::Released, None);
        queue.restart();
    }
    queue.wait_until(Timestamp(100));
    assert_eq!(queue.grants(), [4]);
    start(&mut queue, 5);
    queue.wait_until(Timestamp(999));
    assert_eq!(queue.notices(), []);
    queue.report(4, Stage::Released, None);
    assert_eq!(queue.grants(), [5]);
}

#[test]
fn starts_that_arrive_after_their_delay_are_merged_in_any_order() {
    const SECOND: i64 = 1_000_000;
    for (delay, wait) in [(2, 2), (30, 10)] {
        for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
            let mut queue = Driver::queue(Limits { max_per_key: Some(1), ..Limits::default() });
            let debounce = Some(delay * SECOND);
            let succession =
                Some(Succession { debounce, debounce_max: debounce, ..Succession::default() });
            queue.wait_until(Timestamp(100 * SECOND));
            for number in order {
                let at = Timestamp(number);
                queue.request(number.unsigned_abs(), Claim { at, succession, ..claim("ann") });
                queue.restart();
            }
            queue.wait_until(Timestamp((100 + wait) * SECOND - 1));
            assert_eq!(queue.grants(), [0; 0]);
            queue.wait_until(Timestamp((100 + wait) * SECOND));
            assert_eq!(queue.grants(), [2]);
        }
    }
}

#[test]
fn a_late_start_joins_a_newer_run_that_has_already_finished() {
    let mut queue = Driver::queue(Limits { max_per_key: Some(1), ..Limits::default() });
    let succession = Some(Succession { debounce: Some(0), ..Succession::default() });
    let start = |queue: &mut Driver, number, at| {
        queue.request(number, Claim { at: Timestamp(at), succession, ..claim("ann") });
    };
    queue.wait_until(Timestamp(100));
    start(&mut queue, 0, 50);
    assert_eq!(queue.grants(), [0]);
    queue.report(0, Stage::Released, None);
    queue.restart();
    start(&mut queue, 1, 40);
    assert_eq!(queue.notices(), [(1, Notice::Joined(run(0)))]);
    queue.report(1, Stage::Released, None);
    start(&mut queue, 2, 60);
    assert_eq!(queue.grants(), [2]);
}

#[test]
fn a_notification_without_a_message_causes_only_one_read() {
    let mut queue = Driver::queue(running(1));
    queue.step(Input::Run(RunInput::Notified(99)));
    assert!(queue.machine.is_idle());
}
