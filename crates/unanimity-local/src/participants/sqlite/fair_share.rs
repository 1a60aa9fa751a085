//! Decides when the store yields the file's write lock to other programs.
//!
//! SQLite has no queue for this lock. A waiting program retries at intervals of up to
//! [`TRY_INTERVAL_MAX`], and fails after its own timeout, typically 5 seconds. A store that retakes
//! the lock as soon as it has released it would starve all other programs. After using the lock for
//! a while, the store therefore pauses for one such interval. Pauses are frequent while other
//! programs write, and rare while they only read. There are no pauses if there is no other
//! connection. Invariant: nothing is held or staged during a pause.

use std::time::{Duration, Instant};

/// The longest interval between retries in SQLite's built-in busy handler.
const TRY_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// One retry interval, plus some time for the retry itself.
const PAUSE: Duration = TRY_INTERVAL_MAX.saturating_add(Duration::from_millis(5));
/// How long the lock is used between pauses while other programs are writing.
const USE_MIN: Duration = Duration::from_millis(200);
/// How long the lock is used between pauses while other programs only read, or have not written
/// yet.
const USE_MAX: Duration = Duration::from_secs(1);
/// Each unit of time that the lock is free cancels this many units of use.
const FREE_WEIGHT: u32 = 2;

/// What the file reveals about other programs.
pub(super) struct OtherPrograms {
    /// SQLite's `data_version`, which changes when another connection commits.
    pub(super) data_version: Option<i64>,
    /// Whether there may be another connection.
    pub(super) are_connected: bool,
}

/// Tracks the store's use of the write lock.
#[derive(Debug)]
pub(super) struct FairShare {
    taken_at: Option<Instant>,
    released_at: Option<Instant>,
    /// How long the lock has been used since the last pause, minus [`FREE_WEIGHT`] times the time
    /// that it was free.
    used: Duration,
    /// The amount of use after which the next pause is due.
    allowed: Duration,
    /// The amount of use after which to check for other programs again.
    next_check: Duration,
    /// The data version at the last check.
    data_version: Option<i64>,
    pause_end: Option<Instant>,
}

impl Default for FairShare {
    fn default() -> Self {
        Self {
            taken_at: None,
            released_at: None,
            used: Duration::ZERO,
            allowed: USE_MAX,
            next_check: USE_MIN,
            data_version: None,
            pause_end: None,
        }
    }
}

impl FairShare {
    /// Records that the store has taken the lock.
    pub(super) fn taken(&mut self, now: Instant) {
        if self.taken_at.is_none() {
            let free = self.released_at.map_or(Duration::ZERO, |at| now - at);
            self.used = self.used.saturating_sub(free * FREE_WEIGHT);
            self.next_check = self.next_check.min(self.used + USE_MIN);
            self.taken_at = Some(now);
        }
    }

    /// Records that the store has released the lock.
    pub(super) fn released(&mut self, now: Instant) {
        if let Some(taken_at) = self.taken_at.take() {
            self.used += now - taken_at;
            self.released_at = Some(now);
        }
    }

    /// Records that another program held the lock when the store tried to take it.
    pub(super) fn found_locked(&mut self) {
        self.allowed = USE_MIN;
    }

    /// Whether the store must leave the lock free now.
    pub(super) fn must_pause(
        &mut self,
        now: Instant,
        others: impl FnOnce() -> OtherPrograms,
    ) -> bool {
        if let Some(end) = self.pause_end {
            if now < end {
                return true;
            }
            self.pause_end = None;
        }
        if self.used < self.next_check {
            return false;
        }
        self.next_check = self.used + USE_MIN;
        let OtherPrograms { data_version, are_connected } = others();
        let before = self.data_version;
        self.data_version = data_version.or(before);
        let have_written = before.is_some() && self.data_version != before;
        if have_written {
            self.allowed = USE_MIN;
        }
        if self.used < self.allowed || !(are_connected || have_written) {
            return false;
        }
        self.allowed = (self.allowed * 2).min(USE_MAX);
        (self.used, self.next_check) = (Duration::ZERO, USE_MIN);
        self.pause_end = Some(now + PAUSE);
        true
    }

    /// The remaining time of the current pause, or `None` if there is no pause.
    pub(super) fn pause_left(&self, now: Instant) -> Option<Duration> {
        let left = self.pause_end.map(|end| end.saturating_duration_since(now));
        left.filter(|left| !left.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What SQLite's busy handler sleeps between its tries, in milliseconds.
    const DELAYS: [u64; 12] = [1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50, 100];

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    /// A busy store, which uses the lock and leaves it free for these times in turn. Another
    /// program writes `pause` milliseconds after its last write, or only reads. Returns how long
    /// that one waited for each write, and the store's share of the time.
    fn simulate(used: u64, free: u64, pause: Option<u64>) -> (Vec<Duration>, f64) {
        let (start, mut share) = (Instant::now(), FairShare::default());
        let (mut now, mut version, mut waits, mut busy) = (start, 0, Vec::new(), ms(0));
        let mut wanted_at = start + ms(500);
        let (mut next_try, mut tries) = (wanted_at, 0);
        while now < start + ms(60_000) {
            let free_until = if share.must_pause(now, || OtherPrograms {
                data_version: Some(version),
                are_connected: true,
            }) {
                now + share.pause_left(now).unwrap()
            } else {
                share.taken(now);
                now += ms(used);
                busy += ms(used);
                share.released(now);
                now + ms(free)
            };
            let Some(pause) = pause else {
                now = free_until;
                continue;
            };
            while next_try < free_until {
                if next_try >= now {
                    version += 1;
                    waits.push(next_try - wanted_at);
                    // Its own change takes a millisecond.
                    (wanted_at, tries) = (next_try + ms(1 + pause), 0);
                    next_try = wanted_at;
                } else {
                    next_try += ms(DELAYS[tries.min(DELAYS.len() - 1)]);
                    tries += 1;
                }
            }
            now = free_until;
        }
        (waits, busy.as_secs_f64() / 60.0)
    }

    #[test]
    fn other_programs_get_the_lock_within_their_usual_timeout() {
        for pause in [0, 20, 700, 3_000, 20_000] {
            let (waits, _) = simulate(7, 0, Some(pause));
            let longest = waits.iter().max().unwrap();
            assert!(*longest < ms(1_500), "{longest:?} at a pause of {pause} ms");
            if pause <= 20 {
                let usual = waits[1..].iter().max().unwrap();
                assert!(*usual < ms(400), "{usual:?} at a pause of {pause} ms");
            }
        }
    }

    #[test]
    fn readers_cost_little_and_nobody_costs_nothing() {
        let (_, share) = simulate(7, 0, None);
        assert!(share > 0.89, "{share}");
        let (_, share) = simulate(6, 4, None);
        assert!(share > 0.599, "a store that leaves the lock free pauses too: {share}");
        let (mut share, mut now) = (FairShare::default(), Instant::now());
        for _ in 0..1_000 {
            share.taken(now);
            now += ms(7);
            share.released(now);
            let nobody = || OtherPrograms { data_version: Some(1), are_connected: false };
            assert!(!share.must_pause(now, nobody));
        }
        let somebody = || OtherPrograms { data_version: Some(1), are_connected: true };
        share.taken(now);
        share.released(now + USE_MIN);
        assert!(share.must_pause(now + USE_MIN, somebody), "one who comes waits no longer");
    }
}
