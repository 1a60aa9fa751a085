//! Single rules, and random histories against a plain model of a server and of the callers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::*;
use crate::model::lock::{Grant, LockMode, LockRequest};
use crate::protocol::retry::jitter;

/// The reply is the number of the caller.
type Client = LockClient<u64, Grant, ()>;

const SECOND: Duration = Duration::from_secs(1);
const BY_CLIENT: Timeouts = Timeouts::Client { queue_within: Duration::from_secs(10) };

fn at(seconds: i64) -> Timestamp {
    Timestamp(seconds * 1_000_000)
}

fn client(timeouts: Timeouts) -> Client {
    let mut client = Client::new("server".to_owned(), timeouts, WaitId(1));
    client.renew_session(Validity { suspend_at: at(50), until: at(100) });
    client
}

fn ann() -> RequesterId {
    RequesterId::new("ann").unwrap()
}

fn request(timeout: Option<Duration>, lease: Option<Duration>) -> LockRequest {
    LockRequest {
        resource: ResourceId::new("r").unwrap(),
        mode: LockMode::Exclusive,
        requester: ann(),
        timeout,
        lease,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

fn grant(token: u64) -> Grant {
    let LockRequest { resource, mode, .. } = request(None, None);
    let lock_id = LockId::new(&resource, mode, token);
    Grant { lock_id, resource, mode, acquired_at: at(0), fencing_token: token, zk_path: None }
}

fn effects(client: &mut Client) -> Vec<Effect<u64, Grant>> {
    client.take_effects().into_iter().filter(|it| *it != Effect::Reschedule).collect()
}

fn hold(client: &mut Client, lease: Option<Duration>) -> LockId {
    let wait = client.begin(at(0), request(None, lease), 0).unwrap();
    assert_eq!(client.granted(at(0), wait, (grant(1), ()), at(0)), Verdict::Accepted);
    assert_eq!(effects(client), [Effect::Reply(0, Ok(grant(1)))]);
    grant(1).lock_id
}

#[test]
fn an_expired_lease_is_reported_before_its_release_and_cannot_be_revived() {
    let mut client = client(BY_CLIENT);
    let lock = hold(&mut client, Some(SECOND));
    client.tick(at(1));
    let found = effects(&mut client);
    let [Effect::Notify(Event::Lost(..)), Effect::SendAfterEvents(_, Command::Release(..))] =
        found[..]
    else {
        panic!("{found:?}")
    };
    assert_eq!(client.renewed(&lock, at(0), SECOND * 9), None);
    assert!(client.in_mode(at(1), (&lock, &ann()), LockMode::Shared).is_none());
    assert!(!client.begin_release(at(1), &lock, &ann()));
}

#[test]
fn a_shortened_lease_wakes_the_timer() {
    let mut client = client(BY_CLIENT);
    let lock = hold(&mut client, Some(SECOND * 9));
    assert_eq!(client.tick(at(0)), Some(at(9)));
    client.renewed(&lock, at(0), SECOND);
    assert_eq!(client.take_effects(), [Effect::Reschedule]);
    assert_eq!(client.tick(at(0)), Some(at(1)));
}

#[test]
fn a_suspended_lock_is_promised_only_until_its_lease_expires() {
    let mut client = client(BY_CLIENT);
    let lock = hold(&mut client, Some(SECOND * 60));
    client.tick(at(50));
    let suspended = Event::Suspended(lock.clone(), ann(), at(60));
    assert_eq!(effects(&mut client), [Effect::Notify(suspended)]);
    client.renew_session(Validity::FOREVER);
    client.tick(at(51));
    assert_eq!(effects(&mut client), [Effect::Notify(Event::Resumed(lock, ann()))]);
}

#[test]
fn a_cancelled_request_gets_a_grant_that_was_in_flight() {
    let mut client = client(BY_CLIENT);
    let wait = client.begin(at(0), request(None, None), 0).unwrap();
    client.sent(wait);
    client.end(at(0), wait, EndReason::Cancelled);
    client.granted(at(0), wait, (grant(1), ()), at(0));
    assert_eq!(effects(&mut client), [Effect::Reply(0, Ok(grant(1)))]);
}

#[test]
fn a_server_that_ends_waits_itself_gets_a_grace_period() {
    let mut client = client(Timeouts::Server { grace: SECOND * 2 });
    let wait = client.begin(at(0), request(Some(SECOND), None), 0).unwrap();
    client.sent(wait);
    assert_eq!(client.tick(at(1)), Some(at(3)));
    client.timeouts = Timeouts::Server { grace: SECOND };
    client.tick(at(2));
    let found = effects(&mut client);
    let [Effect::Send(_, Command::Cancel(_)), Effect::Reply(0, Err(LockError::Timeout { .. }))] =
        found[..]
    else {
        panic!("{found:?}")
    };
    assert_eq!(client.granted(at(2), wait, (grant(1), ()), at(2)), Verdict::Unknown(grant(1)));
}

#[test]
fn a_resent_release_succeeds_only_for_the_holder() {
    let mut client = client(BY_CLIENT);
    let lock = hold(&mut client, None);
    client.begin_release(at(0), &lock, &ann());
    assert!(!client.released((&lock, &RequesterId::new("bob").unwrap()), false, true));
    assert!(client.released((&lock, &ann()), false, true));
    assert!(!client.released((&lock, &ann()), false, true));
}

#[test]
fn a_resent_release_does_not_hide_an_expired_lease() {
    let mut client = client(BY_CLIENT);
    let lock = hold(&mut client, Some(SECOND));
    client.begin_release(at(2), &lock, &ann());
    assert!(!client.released((&lock, &ann()), false, true));
}

#[test]
fn a_release_that_overtakes_the_tick_reports_the_loss() {
    for (lease, session_until, now, losses) in [(1, 9, 2, 1), (9, 1, 2, 1), (9, 9, 2, 0)] {
        let mut client = client(BY_CLIENT);
        let lock = hold(&mut client, Some(SECOND * lease));
        client.renew_session(Validity { suspend_at: Timestamp::NEVER, until: at(session_until) });
        client.take_effects();
        assert!(client.begin_release(at(now), &lock, &ann()));
        client.tick(at(now));
        let is_loss = |it: &_| matches!(it, Effect::Notify(Event::Lost(..)));
        assert_eq!(client.take_effects().into_iter().filter(is_loss).count(), losses);
    }
}

/// A client, a server that responds late and at random, and what the callers have been told. The
/// token of a grant is the id of its wait, and so is the number of its caller.
struct World {
    seed: u64,
    draws: u64,
    now: Timestamp,
    client: Client,
    /// When the timer runs next.
    timer: Option<Timestamp>,
    session_until: Timestamp,
    commands: VecDeque<Command>,
    server_waits: BTreeSet<WaitId>,
    server_locks: BTreeSet<LockId>,
    /// Grants that the server has sent.
    in_flight: VecDeque<WaitId>,
    /// The callers without a reply, and the time by which each must have one.
    callers: BTreeMap<u64, (Timestamp, Option<Duration>)>,
    /// The locks that callers use, and when their leases expire.
    used: BTreeMap<LockId, Timestamp>,
    /// The locks that their callers are releasing.
    releasing: BTreeSet<LockId>,
    /// For each request, the waits and locks that callers considered gone when it was made.
    gone_before: BTreeMap<WaitId, Vec<WaitId>>,
}

impl World {
    fn below(&mut self, count: u64) -> u64 {
        self.draws += 1;
        let drawn = jitter(Duration::from_micros(count - 1), (self.seed << 32) + self.draws);
        u64::try_from(drawn.as_micros()).unwrap()
    }

    fn limit(&mut self) -> Option<Duration> {
        Some(Duration::from_secs(self.below(4))).filter(|it| !it.is_zero())
    }

    fn act(&mut self) {
        let (now, next) = (self.now, self.client.next_wait());
        let recent = WaitId(next.0.saturating_sub(self.below(4) + 1));
        let lock = grant(recent.0).lock_id;
        match self.below(12) {
            0 | 1 => {
                let (timeout, lease) = (self.limit(), self.limit());
                let due = timeout.map_or(Timestamp::NEVER, |timeout| now + timeout + SECOND);
                let is_known =
                    |lock| self.used.contains_key(&lock) || self.releasing.contains(&lock);
                let gone = (1..next.0).filter(|id| !self.callers.contains_key(id));
                let gone = gone.filter(|id| !is_known(grant(*id).lock_id)).map(WaitId).collect();
                self.gone_before.insert(next, gone);
                self.callers.insert(next.0, (due, lease));
                assert_eq!(self.client.begin(now, request(timeout, lease), next.0), Some(next));
                self.client.submit(next);
            }
            2 => {
                self.client.end(now, recent, EndReason::Cancelled);
                if let Some((due, _)) = self.callers.get_mut(&recent.0) {
                    *due = (*due).min(now + SECOND);
                }
            }
            3 if self.used.remove(&lock).is_some() => {
                assert!(self.client.begin_release(now, &lock, &ann()));
                self.releasing.insert(lock.clone());
                self.commands.push_back(Command::Release(lock, ann()));
            }
            4 if self.server_waits.remove(&recent) => {
                self.server_locks.insert(lock);
                self.in_flight.push_back(recent);
            }
            5 => self.now = now + SECOND,
            6 if self.below(3) == 0 => self.heartbeat(),
            _ => self.serve(),
        }
    }

    fn heartbeat(&mut self) {
        self.session_until = self.now + SECOND * 4;
        let suspend_at = self.now + SECOND * 2;
        self.client.renew_session(Validity { suspend_at, until: self.session_until });
    }

    /// Delivers one grant, or else executes one command.
    fn serve(&mut self) {
        let now = self.now;
        if let Some(id) = self.in_flight.pop_front() {
            let verdict = self.client.granted(now, id, (grant(id.0), ()), now);
            return assert_eq!(verdict, Verdict::Accepted);
        }
        if now >= self.session_until {
            return;
        }
        match self.commands.pop_front() {
            Some(Command::Acquire(id)) if self.client.wait(id).is_some() => {
                for gone in &self.gone_before[&id] {
                    let is_held = self.server_locks.contains(&grant(gone.0).lock_id);
                    let is_left = is_held || self.server_waits.contains(gone);
                    assert!(!is_left, "seed {}: {id:?} overtook {gone:?}", self.seed);
                }
                self.client.sent(id);
                self.server_waits.insert(id);
                self.client.waiting(id);
            }
            Some(Command::Cancel(id)) => {
                self.server_waits.remove(&id);
                self.client.withdrawn(now, id, None);
            }
            Some(Command::Release(lock, requester)) => {
                let is_released = self.server_locks.remove(&lock);
                self.client.released((&lock, &requester), is_released, false);
            }
            _ => {}
        }
    }

    /// Runs the timer if it is due, executes the effects, and checks the deadlines.
    fn settle(&mut self) {
        self.execute();
        while self.timer.is_some_and(|at| at <= self.now) {
            if !self.client.is_session_valid(self.now) {
                self.client.lose_session("it expired");
                self.server_waits.clear();
                self.server_locks.clear();
                self.in_flight.clear();
            }
            self.timer = self.client.tick(self.now);
            self.execute();
        }
        assert!(self.callers.values().all(|(due, _)| self.now < *due), "a reply is overdue");
        for (lock, until) in &self.used {
            let is_valid = self.now < self.session_until.min(*until);
            assert!(is_valid && self.server_locks.contains(lock), "{lock} is used without a right");
        }
    }

    fn execute(&mut self) {
        for effect in self.client.take_effects() {
            match effect {
                Effect::Reply(caller, result) => {
                    let (_, lease) = self.callers.remove(&caller).expect("one reply");
                    let until = lease.map_or(Timestamp::NEVER, |lease| self.now + lease);
                    self.used.extend(result.ok().map(|grant| (grant.lock_id, until)));
                }
                Effect::Notify(Event::Lost(lock, ..)) => assert!(self.used.remove(&lock).is_some()),
                Effect::Notify(Event::Suspended(lock, ..) | Event::Resumed(lock, _)) => {
                    assert!(self.used.contains_key(&lock));
                }
                Effect::Notify(Event::Deadlock(_)) => unreachable!(),
                Effect::Send(_, command) | Effect::SendAfterEvents(_, command) => {
                    self.commands.push_back(command);
                }
                Effect::Reschedule => self.timer = Some(self.now),
            }
        }
    }
}

#[test]
fn in_random_histories_callers_are_told_in_time_and_nothing_is_left_on_the_server() {
    for seed in 0..200 {
        let mut world = World {
            seed,
            draws: 0,
            now: at(0),
            client: client(BY_CLIENT),
            timer: None,
            session_until: at(0),
            commands: VecDeque::new(),
            server_waits: BTreeSet::new(),
            server_locks: BTreeSet::new(),
            in_flight: VecDeque::new(),
            callers: BTreeMap::new(),
            used: BTreeMap::new(),
            releasing: BTreeSet::new(),
            gone_before: BTreeMap::new(),
        };
        world.heartbeat();
        for _ in 0..200 {
            world.act();
            world.settle();
        }
        world.heartbeat();
        for caller in world.callers.keys() {
            world.client.end(world.now, WaitId(*caller), EndReason::Cancelled);
        }
        world.settle();
        while !world.commands.is_empty() || !world.in_flight.is_empty() {
            world.serve();
            world.settle();
        }
        assert!(world.callers.is_empty() && world.server_waits.is_empty(), "seed {seed}");
        assert!(world.used.keys().eq(&world.server_locks), "seed {seed}");
        for lock in world.used.keys() {
            assert!(world.client.forget(lock, &ann()).is_some());
        }
        assert!(!world.client.has_stale(&ann()), "seed {seed}");
        let Client { wait_timers, leases, .. } = &world.client;
        assert!(world.client.is_idle() && wait_timers.is_empty() && leases.is_empty());
    }
}
