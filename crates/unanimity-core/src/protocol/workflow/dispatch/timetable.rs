//! Computes the times of a schedule. Time zones come from the bundled database, not the system's.
//!
//! When the clocks change, a pattern for every hour follows real time. Any other pattern fires once
//! for a repeated local time, and at the end of the gap for skipped ones.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::model::time::Timestamp;
use crate::model::workflow::schedule::Times;

const SECOND: i64 = 1_000_000;

/// The first value of a cron field, its number of values, and their names.
type Field = (usize, usize, &'static str);

const MONTHS: &str = "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC";
const DAYS: &str = "SUN MON TUE WED THU FRI SAT";
/// The fields of an expression. The first, for the seconds, is optional.
const FIELDS: [Field; 6] =
    [(0, 60, ""), (0, 60, ""), (0, 24, ""), (1, 31, ""), (1, 12, MONTHS), (0, 7, DAYS)];

/// Replaces each range that wraps, such as `FRI-MON` or `22-2`, with a list of its values.
fn without_wrapping(pattern: &str) -> String {
    let texts: Vec<_> = pattern.split_whitespace().collect();
    let Some(skipped) = FIELDS.len().checked_sub(texts.len()) else { return pattern.to_owned() };
    let expand = |(text, field): (&str, &Field)| {
        let (prefix, list) = text.split_at(usize::from(text.starts_with('+')));
        let expand = |item: &str| wrapping_values(item, *field).unwrap_or_else(|| item.to_owned());
        format!("{prefix}{}", list.split(',').map(expand).collect::<Vec<_>>().join(","))
    };
    texts.into_iter().zip(&FIELDS[skipped..]).map(expand).collect::<Vec<_>>().join(" ")
}

/// The values of an item, if it is a valid range that wraps.
fn wrapping_values(item: &str, (first, count, names): Field) -> Option<String> {
    // Sunday is both 0 and 7.
    let valid = first..first + count + usize::from(names == DAYS);
    let value = |text: &str| {
        let named = || names.split_whitespace().position(|it| it.eq_ignore_ascii_case(text));
        text.parse::<usize>()
            .ok()
            .or_else(|| Some(first + named()?))
            .filter(|it| valid.contains(it))
    };
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let (from, to) = range.split_once('-')?;
    let (from, to, step) =
        (value(from)?, value(to)?, step.parse::<usize>().ok().filter(|it| *it > 0)?);
    let values = (from..=to + count).step_by(step).map(|it| (it - first) % count + first);
    (from > to).then(|| values.map(|it| it.to_string()).collect::<Vec<_>>().join(","))
}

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
        let expanded = without_wrapping(pattern);
        let parse = |rule| {
            let parser = CronParser::builder().year(Year::Disallowed).sloppy_ranges(true);
            parser.fixed_time_rule(rule).build().parse(&expanded).map_err(|error| {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_may_wrap_around_the_end_of_its_field() {
        for (pattern, expanded) in [
            ("0 22-2 * * fri-MON", "0 22,23,0,1,2 * * 5,6,0,1"),
            ("58-1 0 0 30-2 NOV-FEB/2 +6-1,3", "58,59,0,1 0 0 30,31,1,2 11,1 +6,0,1,3"),
            ("0 2-22 * * 7-2", "0 2-22 * * 0,1,2"),
        ] {
            assert_eq!(without_wrapping(pattern), expanded);
            Timetable::new(&Times::Cron { pattern: pattern.into(), zone: "UTC".into() }).unwrap();
        }
        for invalid in ["0 24-2 * * *", "0 22-2/0 * * *", "0 0 * * 8-1", "0 0 5-0 * *"] {
            Timetable::new(&Times::Cron { pattern: invalid.into(), zone: "UTC".into() })
                .unwrap_err();
        }
    }
}
