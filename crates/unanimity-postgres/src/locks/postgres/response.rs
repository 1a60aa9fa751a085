//! Applies the results of the database functions to this process's state.
//!
//! The migrations define the functions and the letters that tag their results. Invariant: a result
//! may arrive late or more than once (from a statement, a notification or reconciliation), and only
//! the first delivery takes effect.

use std::collections::HashSet;
use std::time::{Instant, SystemTime};

use serde::{Deserialize, Serialize};
use tokio_postgres::Row;

use super::command::{timestamp, wait_number};
use super::kept::are_all_kept;
use super::shared::Inner;
use crate::locks::client::Wire;
use crate::locks::{Deadlock, LockError, LockId, RequesterId, ResourceId};
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{EndReason, Stage};

/// A deadlock, as stored in the victim's row.
#[derive(Serialize, Deserialize)]
struct DeadlockRecord {
    cycle: Vec<RequesterId>,
    resource: ResourceId,
    detected_at: Timestamp,
}

pub(super) fn encode_deadlock(deadlock: &Deadlock) -> String {
    let Deadlock { cycle, resource, detected_at, .. } = deadlock;
    let record = DeadlockRecord {
        cycle: cycle.clone(),
        resource: resource.clone(),
        detected_at: *detected_at,
    };
    serde_json::to_string(&record).unwrap_or_default()
}

fn decode_deadlock(text: &str) -> Option<Deadlock> {
    let DeadlockRecord { cycle, resource, detected_at } = serde_json::from_str(text).ok()?;
    Some(Deadlock { victim: cycle.first()?.clone(), cycle, resource, detected_at })
}

/// The return value of a database function.
pub(super) enum Response {
    /// One row per result.
    Table(Vec<Row>),
    /// A single row with a flat text array that contains the columns of every result.
    Array(Vec<Row>),
}

impl Response {
    /// The names of the waits that have their locks.
    pub(super) fn granted(&self) -> HashSet<&str> {
        let outcomes: Vec<Outcome<'_>> = match self {
            Self::Table(rows) => rows.iter().map(Outcome::of_row).collect(),
            Self::Array(rows) => rows.iter().flat_map(Outcome::all_of_array).collect(),
        };
        outcomes.iter().filter(|it| it.kind == "g").filter_map(|it| it.id).collect()
    }
}

/// One result of a function.
struct Outcome<'a> {
    kind: &'a str,
    id: Option<&'a str>,
    /// The fencing token and time of a grant.
    grant: Option<(u64, Timestamp)>,
    detail: Option<&'a str>,
}

impl<'a> Outcome<'a> {
    fn of_row(row: &'a Row) -> Self {
        let token = row.get::<_, Option<i64>>(2).and_then(|token| u64::try_from(token).ok());
        let at = row.get::<_, Option<SystemTime>>(3).map(timestamp);
        Self { kind: row.get(0), id: row.get(1), grant: token.zip(at), detail: row.get(4) }
    }

    fn all_of_array(row: &'a Row) -> Vec<Self> {
        let texts = row.get::<_, Option<Vec<Option<&str>>>>(0).unwrap_or_default();
        let of_columns = |&[kind, id, token, at, detail]: &[Option<&'a str>; 5]| {
            let token = token.and_then(|token| token.parse().ok());
            let at = at.and_then(|at| at.parse().ok()).map(Timestamp);
            Self { kind: kind.unwrap_or_default(), id, grant: token.zip(at), detail }
        };
        texts.as_chunks().0.iter().map(of_columns).collect()
    }
}

impl Inner {
    /// Applies results. `from` is the session and the time at which the statement was sent. Returns
    /// the released locks.
    pub(super) fn apply(&self, rows: &[Row], from: (i64, Option<Instant>)) -> HashSet<LockId> {
        self.apply_outcomes(rows.iter().map(Outcome::of_row), from)
    }

    /// Like [`Self::apply`], for results in either form.
    pub(super) fn apply_response(
        &self,
        response: &Response,
        from: (i64, Option<Instant>),
    ) -> HashSet<LockId> {
        match response {
            Response::Table(rows) => self.apply(rows, from),
            Response::Array(rows) => {
                self.apply_outcomes(rows.iter().flat_map(Outcome::all_of_array), from)
            }
        }
    }

    fn apply_outcomes<'a>(
        &self,
        outcomes: impl Iterator<Item = Outcome<'a>>,
        from: (i64, Option<Instant>),
    ) -> HashSet<LockId> {
        let mut released = HashSet::new();
        let mut state = self.state();
        for Outcome { kind, id, grant, detail } in outcomes {
            // A result without an id only signals that there is more to remove.
            let Some(id) = id else { continue };
            if kind == "r" {
                released.insert(LockId::from_text(id));
                continue;
            }
            let Some(number) = wait_number(&self.instance, id) else { continue };
            match kind {
                "g" => {
                    let Some(grant) = grant else { continue };
                    // Only for the response to the request itself is the send time a lower bound on
                    // the grant time.
                    let is_own_answer =
                        state.client.wait(number).is_some_and(|wait| wait.stage == Stage::Sent);
                    let sent = from.1.filter(|_| is_own_answer);
                    self.granted(&mut state, number, grant, (from.0, sent));
                }
                "w" => self.waiting(&mut state, number, from.0),
                "d" => match detail.and_then(decode_deadlock) {
                    Some(found) => state.client.fail(number, LockError::Deadlock(Box::new(found))),
                    None => state.client.withdrawn(self.now(), number, None),
                },
                _ if detail.is_some_and(are_all_kept)
                    && state.client.prolong(self.now(), number) => {}
                _ => state.client.withdrawn(self.now(), number, detail.map(str::to_owned)),
            }
        }
        self.flush(state);
        released
    }

    /// Applies a notification: `granted <wait> <token> <microseconds>` or `deadlock <wait>`.
    pub(super) fn notified(&self, session: i64, text: &str) {
        let parts: Vec<&str> = text.split(' ').collect();
        match parts[..] {
            ["granted", wait, token, at] => {
                let number = wait_number(&self.instance, wait);
                let (Some(number), Ok(token), Ok(at)) = (number, token.parse(), at.parse()) else {
                    return;
                };
                let grant = (token, Timestamp(at));
                self.step(|state| self.granted(state, number, grant, (session, None)));
            }
            ["deadlock", wait] => {
                let Some(number) = wait_number(&self.instance, wait) else { return };
                self.step(|state| state.client.end(self.now(), number, EndReason::Deadlock));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadlock_is_read_back_from_its_record() {
        let names = ["b", "a c", "'"].map(|name| RequesterId::new(name).unwrap());
        let deadlock = Deadlock {
            victim: names[0].clone(),
            cycle: names.to_vec(),
            resource: ResourceId::new("x \"y\"").unwrap(),
            detected_at: Timestamp(7),
        };
        assert_eq!(decode_deadlock(&encode_deadlock(&deadlock)), Some(deadlock));
    }
}
