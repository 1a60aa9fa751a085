//! Runs the scenarios of the lock table.
//!
//! Commands: `acquire a X r [timeout 5s] [lease 5s] [since 5] [protected]` with the modes IS, IX,
//! S, X; `try a X r` acquires without waiting; `all a X r S q` acquires all of them at once or
//! none; `release a X r`, `release all a`, `cancel a r`, `downgrade a X r S`, `renew a X r 5s`
//! (each for the latest such lock or wait); `advance 5s`; `show` (owners and queues); `graph`;
//! `close`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use unanimity_core::model::lock::{Grant, LockId, LockMode, RequesterId, ResourceId, WaitId};
use unanimity_core::model::time::Timestamp;
use unanimity_core::protocol::lock_table::{AcquireRequest, Answer, Effect, LockTable};

use super::two_phase::{Runner, duration};

/// Small, so that a scenario can reach the limit.
const WAITS_MAX: usize = 4;

/// Requester, mode and resource, as a scenario writes them.
type LockWords = (String, String, String);

/// A running scenario of the lock table.
pub(super) struct LockTableRunner {
    now: Timestamp,
    table: LockTable,
    grants: BTreeMap<LockWords, Vec<LockId>>,
    waits: BTreeMap<WaitId, LockWords>,
    last_wait: u64,
    output: String,
}

impl LockTableRunner {
    pub(super) fn new() -> Self {
        Self {
            now: Timestamp(0),
            table: LockTable::new(WAITS_MAX, 1),
            grants: BTreeMap::new(),
            waits: BTreeMap::new(),
            last_wait: 0,
            output: String::new(),
        }
    }

    fn print(&mut self, line: impl AsRef<str>) {
        let _ = writeln!(self.output, "{}", line.as_ref());
    }

    fn execute(&mut self, words: &[&str]) {
        let mut effects = Vec::new();
        match words {
            ["acquire", who, mode, on, rest @ ..] => {
                self.acquire([who, mode, on], rest, &mut effects);
            }
            ["try", who, mode, on] => {
                let (resource, requester) = (resource(on), requester(who));
                let call = request_of(&resource, &requester, mode);
                match self.table.try_acquire(self.now, &call, &mut effects) {
                    Some(grant) => self.granted(who, &grant),
                    None => self.print("not available"),
                }
            }
            ["all", who, wanted @ ..] => self.try_acquire_all(who, wanted, &mut effects),
            ["release", "all", who] => {
                let count = self.table.release_all(self.now, &requester(who), &mut effects);
                self.print(format!("{count} released"));
            }
            ["release", who, mode, on] => {
                let id = self.grant(who, mode, on);
                let answer = self.table.release(self.now, &id, &requester(who), &mut effects);
                self.grants
                    .values_mut()
                    .for_each(|ids| ids.retain(|other| !answer || *other != id));
                self.print(if answer { "released" } else { "not held" });
            }
            ["cancel", who, on] => {
                let is_it = |words: &LockWords| words.0 == *who && words.2 == *on;
                let found = self.waits.iter().rev().find(|(_, words)| is_it(words));
                let wait = found.map_or(WaitId(0), |(wait, _)| *wait);
                if !self.table.cancel(self.now, wait, &mut effects) {
                    self.print("not waiting");
                }
            }
            ["downgrade", who, mode, on, to] => {
                let (id, name) = (self.grant(who, mode, on), requester(who));
                let lock = (&id, &name);
                match self.table.downgrade(self.now, lock, mode_of(to), &mut effects) {
                    Some(grant) => self.granted(who, &grant),
                    None => self.print("not held, or not weaker"),
                }
            }
            ["renew", who, mode, on, lease] => {
                let id = self.grant(who, mode, on);
                let answer = self.table.renew(self.now, &id, duration(lease), &mut effects);
                self.print(if answer { "renewed" } else { "not held" });
            }
            ["advance", time] => self.advance(duration(time)),
            ["show"] => self.show(),
            ["graph"] => {
                for (waiter, blockers) in self.table.wait_for_graph() {
                    let names: Vec<&str> = blockers.iter().map(RequesterId::as_str).collect();
                    self.print(format!("{waiter} waits for {}", names.join(", ")));
                }
            }
            ["close"] => self.table.close(&mut effects),
            _ => panic!("there is no command {words:?}"),
        }
        self.report(effects);
    }

    fn acquire(&mut self, [who, mode, on]: [&str; 3], rest: &[&str], effects: &mut Vec<Effect>) {
        let (resource, requester) = (resource(on), requester(who));
        let mut call = request_of(&resource, &requester, mode);
        let mut rest = rest.iter();
        while let Some(word) = rest.next() {
            let mut value = || *rest.next().expect("a value follows");
            match *word {
                "timeout" => call.timeout = Some(duration(value())),
                "lease" => call.lease = Some(duration(value())),
                "since" => call.working_since = Timestamp(value().parse().expect("a number")),
                "protected" => call.is_protected = true,
                other => panic!("there is no {other}"),
            }
        }
        self.last_wait += 1;
        let wait = WaitId(self.last_wait);
        let words = (who.to_owned(), mode.to_owned(), on.to_owned());
        match self.table.acquire(self.now, wait, &call, effects) {
            Answer::Granted(grant) => self.granted(who, &grant),
            Answer::Refused(error) => self.print(format!("{who} refused: {error}")),
            Answer::Waits => {
                self.waits.insert(wait, words);
                self.print(format!("{who} waits for {mode} on {on}"));
            }
        }
    }

    fn try_acquire_all(&mut self, who: &str, wanted: &[&str], effects: &mut Vec<Effect>) {
        let name = requester(who);
        let resources: Vec<ResourceId> = wanted.chunks(2).map(|one| resource(one[1])).collect();
        let wanted = wanted.chunks(2).zip(&resources);
        let requests: Vec<AcquireRequest<'_>> =
            wanted.map(|(one, on)| request_of(on, &name, one[0])).collect();
        match self.table.try_acquire_all(self.now, &requests, effects) {
            Ok(Some(grants)) => grants.iter().for_each(|grant| self.granted(who, grant)),
            Ok(None) => self.print("not all available"),
            Err(error) => self.print(format!("{who} refused: {error}")),
        }
    }

    fn granted(&mut self, who: &str, grant: &Grant) {
        let Grant { resource, mode, fencing_token, .. } = grant;
        let words = (who.to_owned(), short(*mode).to_owned(), resource.to_string());
        self.print(format!("{who} holds {} on {resource}, token {fencing_token}", words.1));
        self.grants.entry(words).or_default().push(grant.lock_id.clone());
    }

    /// The id of the latest such grant; if there is none, an id that was never granted.
    fn grant(&mut self, who: &str, mode: &str, on: &str) -> LockId {
        let words = (who.to_owned(), mode.to_owned(), on.to_owned());
        let found = self.grants.get_mut(&words).and_then(|ids| ids.last().cloned());
        found.unwrap_or_else(|| LockId::new(&resource(on), mode_of(mode), 999))
    }

    /// Advances the clock and calls the table at each deadline on the way.
    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(at) = self.table.deadline().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            self.print(format!("at {:?}", self.now.since(Timestamp(0))));
            let mut effects = Vec::new();
            self.table.time_reached(self.now, &mut effects);
            self.report(effects);
        }
        self.now = until;
    }

    fn report(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Granted { wait, grant } => {
                    let words = self.waits.remove(&wait).expect("the request is waiting");
                    self.granted(&words.0, &grant);
                }
                Effect::Refused { wait, error } => {
                    let words = self.waits.remove(&wait).expect("the request is waiting");
                    self.print(format!("{} refused: {error}", words.0));
                }
                Effect::Lost { lock_id, requester, reason } => {
                    self.print(format!("{requester} lost {lock_id}: {reason}"));
                }
                Effect::Deadlock(deadlock) => {
                    let names: Vec<&str> = deadlock.cycle.iter().map(RequesterId::as_str).collect();
                    self.print(format!("deadlock of {}", names.join(", ")));
                }
            }
        }
    }

    fn show(&mut self) {
        for info in self.table.status(None) {
            let mode = short(info.mode);
            let mut line = format!("{}: {} {} {mode}", info.resource, info.requester, info.state());
            if let Some(until) = info.expires_at {
                let _ = write!(line, " until {:?}", until.since(Timestamp(0)));
            }
            self.print(line);
        }
    }
}

impl Runner for LockTableRunner {
    fn run(&mut self, command: &str) -> String {
        let words: Vec<&str> = command.split_whitespace().collect();
        self.output.clear();
        self.execute(&words);
        if self.output.is_empty() { "nothing\n".to_owned() } else { self.output.clone() }
    }

    fn rules(&self) -> Vec<u8> {
        self.table.rules_applied().map(|rule| rule as u8).collect()
    }
}

fn request_of<'a>(
    resource: &'a ResourceId,
    requester: &'a RequesterId,
    mode: &str,
) -> AcquireRequest<'a> {
    AcquireRequest {
        resource,
        mode: mode_of(mode),
        requester,
        timeout: None,
        lease: None,
        working_since: Timestamp(0),
        is_protected: false,
        submission: None,
        owner: None,
    }
}

fn resource(name: &str) -> ResourceId {
    ResourceId::new(name).expect("a short name")
}

fn requester(name: &str) -> RequesterId {
    RequesterId::new(name).expect("a short name")
}

fn short(mode: LockMode) -> &'static str {
    match mode {
        LockMode::IntentShared => "IS",
        LockMode::IntentExclusive => "IX",
        LockMode::Shared => "S",
        LockMode::Exclusive => "X",
    }
}

fn mode_of(word: &str) -> LockMode {
    let found = LockMode::ALL.into_iter().find(|mode| short(*mode) == word);
    found.unwrap_or_else(|| panic!("there is no mode {word}"))
}
