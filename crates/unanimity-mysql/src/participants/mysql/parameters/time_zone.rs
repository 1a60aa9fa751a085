//! Handles timezone-aware datetimes that are used with a `timestamp` column.
//!
//! Such a column holds an instant, and the server parses strings for it in the session's time zone.
//! We send datetimes in UTC, which is how other column types store them, so the statement has to
//! convert them. Changing the session's time zone instead would change the meaning of `NOW()` and
//! of the statement's other values. Invariant: an instant is either stored and compared correctly,
//! or rejected.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::model::sql::{Kind, Syntax, tokens};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::participants::sql::reader::{Operand, Reading, Relation, Source, is_among};

use super::binding::Cast;
use super::kinds::Target;
use crate::participants::mysql::execute::StatementError;
use crate::participants::mysql::session::{Session, Zone};
use crate::participants::mysql::statement::is_read;
use crate::participants::mysql::text::{self, column};

/// The range of a `timestamp` column, which ends in 2038.
const SECONDS: std::ops::Range<i64> = 1..2_147_483_648;
/// The amounts by which time zones set their clocks back, in both directions.
const SHIFTS: [i64; 6] = [-7200, -3600, -1800, 1800, 3600, 7200];
/// The number of instants that one query checks.
const INSTANTS_PER_QUERY: usize = 500;

/// The functions that return a time in the session's time zone.
const CLOCKS: &str =
    "now current_timestamp localtime localtimestamp sysdate from_unixtime current_date curdate";

// The time zones of the values that a parameter meets, as a bit set.
const LOCAL: u16 = 1;
const UTC: u16 = 2;
const UNCLEAR: u16 = LOCAL | UTC;
// Date and time columns decide. The other evidence is shifted by its rank.
const BY_TEXT_COLUMN: u16 = 2;
const BY_CLOCK: u16 = 4;
const BY_ALTERNATIVE: u16 = 6;
/// The parameter is compared with a time, and not with text.
const COMPARED: u16 = 1 << 8;
/// It meets a column without fractional digits. The next six bits are for one to six digits.
const DIGITS: u16 = 1 << 9;

/// Returns the cast for the aware datetimes of each placeholder.
pub(crate) async fn conversions(
    session: &mut Session,
    statement: &str,
    reading: &Reading<Target>,
    rows: &[&[Value]],
) -> Result<Vec<Option<Cast>>, StatementError> {
    let values = rows.iter().flat_map(|row| row.iter().enumerate());
    let aware: Vec<_> = values.filter_map(|(index, it)| Some((index, moment(it)?))).collect();
    let zones = zones(reading, aware.iter().map(|it| it.0));
    let (mut moments, stored) = (BTreeMap::new(), count_stored(statement));
    let mut casts = vec![None; zones.keys().last().map_or(0, |it| it + 1)];
    for (index, Timestamp(micros)) in aware {
        let zone = if reading.is_partial { UNCLEAR } else { strongest(zones[&index]) };
        if session.zone == Zone::Utc || zone & LOCAL == 0 {
            casts[index] = (zones[&index] & COMPARED != 0).then_some(Cast::Datetime);
        } else if zone == UNCLEAR {
            return Err(StatementError::Refused(format!(
                "has a timezone-aware datetime as parameter {}, but the statement does not show \
                 whether the value is for a timestamp column; if it is, write CONVERT_TZ(?, \
                 '+00:00', @@time_zone), and otherwise pass a naive datetime",
                index + 1
            )));
        } else {
            casts[index] = Some(Cast::Zone);
            *moments.entry(micros.div_euclid(1_000_000)).or_default() |= index >= stored;
        }
        if !session.is_mariadb
            && let Some(digits) = (0..7_u8).rfind(|it| zones[&index] & (DIGITS << *it) != 0)
        {
            casts[index] =
                casts[index].map(|it| Cast::Fraction { digits, is_local: it == Cast::Zone });
        }
    }
    if session.zone == Zone::Named {
        check_ambiguous_times(session, &moments).await?;
    }
    Ok(casts)
}

fn strongest(zones: u16) -> u16 {
    (0..4).map(|rank| (zones >> (2 * rank)) & UNCLEAR).find(|it| *it != 0).unwrap_or(0)
}

/// Returns the time zones that these parameters meet, directly or through each other.
fn zones(reading: &Reading<Target>, aware: impl Iterator<Item = usize>) -> BTreeMap<usize, u16> {
    let (mut zones, mut before): (BTreeMap<_, _>, _) =
        (aware.map(|it| (it, 0)).collect(), BTreeMap::new());
    while zones != before {
        before.clone_from(&zones);
        let of_source = |source: &Source<Target>| match source {
            Source::Column(it) if it.is_timestamp => LOCAL | COMPARED | (DIGITS << it.digits),
            Source::Column(it) if it.has_date => UTC | COMPARED | (DIGITS << it.digits),
            Source::Result(name) if is_among(name, "+ - date_add date_sub") => COMPARED,
            Source::Result(name) if is_among(name, CLOCKS) => LOCAL << BY_CLOCK,
            Source::Result(name) if name.starts_with("utc_") => UTC << BY_CLOCK,
            Source::Result(name) if name == "convert_tz" => UNCLEAR << BY_CLOCK,
            Source::Parameter(index) => before.get(index).copied().unwrap_or(0),
            Source::Unknown => UNCLEAR,
            _ => 0,
        };
        let of = |all: &[Operand<Target>]| {
            all.iter().flat_map(Operand::origins).fold(0, |all, it| all | of_source(it))
        };
        for (relation, operands) in &reading.uses {
            let all = of(operands);
            for (side, operand) in operands.iter().enumerate() {
                let met = match relation {
                    Relation::Arguments(name) if name == "convert_tz" => UTC,
                    Relation::Arguments(name) if name == "unix_timestamp" => LOCAL,
                    Relation::Assigned => of(&operands[..1]) | (UTC << BY_TEXT_COLUMN),
                    Relation::Alternatives => strongest(all) << BY_ALTERNATIVE,
                    _ if operands.len() == 2 => of(std::slice::from_ref(&operands[1 - side])),
                    _ => all,
                };
                let met = match relation {
                    Relation::Arguments(_) | Relation::Assigned | Relation::Alternatives => {
                        met & !COMPARED
                    }
                    _ if operands.iter().all(|it| it.is_bare) => met & !COMPARED,
                    _ => met | (all & COMPARED),
                };
                for source in operand.origins() {
                    if let Source::Parameter(index) = source {
                        zones.entry(*index).and_modify(|it| *it |= met);
                    }
                }
            }
        }
    }
    zones
}

pub(crate) fn moment(value: &Value) -> Option<Timestamp> {
    match value {
        Value::Typed(typed) => typed.moment(),
        _ => None,
    }
}

/// The number of placeholders before the statement's first condition.
fn count_stored(statement: &str) -> usize {
    if is_read(statement) {
        return 0;
    }
    let head = tokens(statement, Syntax::Mysql).take_while(|it| !it.is(&["where", "join", "when"]));
    head.filter(|token| token.kind == Kind::Placeholder).count()
}

/// Rejects times in an hour that repeats when the clocks are set back. The server would store the
/// same instant for both, and let a condition match both. `seconds` says which ones are compared.
async fn check_ambiguous_times(
    session: &mut Session,
    seconds: &BTreeMap<i64, bool>,
) -> Result<(), StatementError> {
    let seconds: Vec<_> = seconds.iter().filter(|(it, _)| SECONDS.contains(it)).collect();
    for seconds in seconds.chunks(INSTANTS_PER_QUERY) {
        let mut query = String::from("SELECT 0");
        for (second, is_compared) in seconds {
            // Writing to a String cannot fail.
            let _ = write!(query, ", UNIX_TIMESTAMP(FROM_UNIXTIME({second})) = {second}");
            for shift in SHIFTS.iter().filter(|_| **is_compared) {
                let other = *second + shift;
                let _ = write!(query, " AND FROM_UNIXTIME({second}) <> FROM_UNIXTIME({other})");
            }
        }
        let answers = text::rows(&mut session.conn, &query).await.map_err(|it| it.error)?;
        let row = answers.first();
        let is_lost =
            |index: &usize| row.and_then(|row| column(row, index + 1)).as_deref() == Some("0");
        if let Some(index) = (0..seconds.len()).find(is_lost) {
            let moment = Timestamp(seconds[index].0 * 1_000_000).to_rfc3339();
            return Err(StatementError::Refused(format!(
                "has the datetime {moment} for a timestamp column, but that time is ambiguous \
                 in the server's time zone; set the server's time_zone to '+00:00', or use \
                 UNIX_TIMESTAMP(column) in a condition"
            )));
        }
    }
    Ok(())
}
