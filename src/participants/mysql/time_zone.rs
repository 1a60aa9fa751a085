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

use super::execute::StatementError;
use super::placeholders::{self, Target};
use super::session::{Session, Zone};
use super::statement::is_read;
use super::text::{self, column};

/// The range of a `timestamp` column, which ends in 2038.
const SECONDS: std::ops::Range<i64> = 1..2_147_483_648;
/// The amounts by which time zones set their clocks back, in both directions.
const SHIFTS: [i64; 6] = [-7200, -3600, -1800, 1800, 3600, 7200];
/// The number of instants that one query checks.
const INSTANTS_PER_QUERY: usize = 500;

/// Records which placeholders of a statement the server parses in the session's time zone.
#[derive(Default)]
pub(super) struct Conversion {
    targets: Vec<Target>,
}

impl Conversion {
    /// Determines how a statement uses timezone-aware datetimes. The server is only queried if
    /// there are any, and if its time zone is not UTC.
    pub(super) async fn read(
        session: &mut Session,
        statement: &str,
        rows: &[&[Value]],
    ) -> Result<Self, StatementError> {
        let is_needed = session.zone != Zone::Utc
            && rows.iter().copied().flatten().any(|value| moment(value).is_some());
        if !is_needed {
            return Ok(Self::default());
        }
        let targets = placeholders::read(&mut session.conn, statement).await;
        let targets = targets.map_err(StatementError::Failed)?;
        let (mut moments, stored) = (BTreeMap::new(), count_stored(statement));
        for (index, value) in rows.iter().flat_map(|row| row.iter().enumerate()) {
            match (moment(value), targets.get(index)) {
                (Some(_), Some(Target::Unclear)) => {
                    return Err(StatementError::Refused(format!(
                        "has a timezone-aware datetime as parameter {}, but the statement does \
                         not show whether the value is for a timestamp column; put it \
                         next to its column, or pass a naive datetime",
                        index + 1
                    )));
                }
                (Some(Timestamp(micros)), Some(Target::Timestamp)) => {
                    *moments.entry(micros.div_euclid(1_000_000)).or_default() |= index >= stored;
                }
                _ => {}
            }
        }
        if session.zone == Zone::Named {
            check_ambiguous_times(session, &moments).await?;
        }
        Ok(Self { targets })
    }

    /// Whether the value for this placeholder needs converting.
    pub(super) fn converts(&self, index: usize, value: &Value) -> bool {
        self.targets.get(index) == Some(&Target::Timestamp) && moment(value).is_some()
    }
}

fn moment(value: &Value) -> Option<Timestamp> {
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
        let answers = text::run(&mut session.conn, &query).await;
        let answers = answers.map_err(|failure| StatementError::Failed(failure.error))?;
        let row = answers.first().and_then(|answer| answer.rows.first());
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
