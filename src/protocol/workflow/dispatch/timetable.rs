//! Computes the times of a schedule. Time zones come from the bundled database, not the system's.
//!
//! When the clocks change, a pattern for every hour follows real time. Any other pattern fires once
//! for a repeated local time, and at the end of the gap for skipped ones.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::model::schedule::Times;
use crate::model::time::Timestamp;

const SECOND: i64 = 1_000_000;

/// The parsed form of [`Times`].
#[derive(Clone, Debug)]
pub enum Timetable {
    /// See [`Times::Cron`].
    Cron(Box<Cron>, TimeZone),
    /// See [`Times::Every`].
    Every(i64),
}

impl Timetable {
    /// Parses the times, or says what is wrong with them.
    pub fn new(times: &Times) -> Result<Self, String> {
        let (pattern, zone) = match times {
            Times::Every(micros) if *micros > 0 => return Ok(Self::Every(*micros)),
            Times::Every(_) => return Err("the interval must be positive".to_owned()),
            Times::Cron { pattern, zone } => (pattern, zone),
        };
        let found = TimeZoneDatabase::bundled().get(zone).ok().filter(|it| !it.is_unknown());
        let zone = found.ok_or_else(|| {
            format!(
                "unknown time zone '{zone}'; use an IANA name, such as 'Europe/Berlin' or 'UTC'"
            )
        })?;
        let parse = |rule| {
            let parser = CronParser::builder().year(Year::Disallowed).sloppy_ranges(true);
            parser.fixed_time_rule(rule).build().parse(pattern).map_err(|error| {
                format!(
                    "invalid cron expression '{pattern}' ({error}); give the minute, hour, day of \
                     the month, month and day of the week, as in '30 2 * * *'"
                )
            })
        };
        let mut cron = parse(FixedTimeRule::All)?;
        if (0..24).all(|hour| cron.pattern.hour_match(hour).unwrap_or(false)) {
            cron = parse(FixedTimeRule::SingleValue)?;
        }
        let table = Self::Cron(Box::new(cron), zone);
        match table.after(Timestamp(0), Timestamp(0)) {
            Some(_) => Ok(table),
            None => Err(format!(
                "the cron expression '{pattern}' matches no date; check its day and month"
            )),
        }
    }

    /// The first time after `time`. Intervals are counted from `anchor`.
    pub fn after(&self, anchor: Timestamp, time: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Every(micros) => {
                time.0.checked_add(micros - (time.0 - anchor.0).rem_euclid(*micros)).map(Timestamp)
            }
            Self::Cron(cron, zone) => {
                let from = jiff::Timestamp::from_second(time.0.div_euclid(SECOND)).ok()?;
                let from = jiff::ZonedDateTime::new(from, zone.clone());
                let next = cron.find_next_occurrence(&from, false).ok()?;
                Some(Timestamp(next.timestamp().as_microsecond()))
            }
        }
    }

    /// The last time up to `time`, given that `first` is one.
    pub(super) fn latest(&self, anchor: Timestamp, first: Timestamp, time: Timestamp) -> Timestamp {
        // A bisection, because there may be millions of times in between.
        let (mut latest, mut bound) = (first, time);
        while latest < bound {
            let middle = Timestamp(latest.0 + (bound.0 - latest.0) / 2);
            match self.after(anchor, middle).filter(|next| *next <= time) {
                Some(next) => latest = next,
                None => bound = middle,
            }
        }
        latest
    }
}
