//! Encodes requests for the tables, and decodes rows of `coordination_transactions`, which has the
//! same columns in SQLite and PostgreSQL.
//!
//! Errors name the column. Invariant: a coordination is read back exactly as it was written.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{StoredCoordination, results};
use crate::model::decode::Decode;
use crate::model::failure::Failure;
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::operation::Operation;
use crate::model::outcome::{Decision, StoreSummary, TransactionState};
use crate::model::record::Reason;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType, root_of};
use crate::model::step::StepSummary;
use crate::model::time::Timestamp;
use crate::model::value::{Value, detached};
use crate::model::workflow::run::RunSummary;

/// A request in its stored form: JSON, with the binary data of its arrays stored separately.
#[derive(Default)]
pub struct RequestColumns {
    pub operations: String,
    pub metadata: String,
    /// The operations, encoded individually for their own rows. Those do not repeat the large
    /// arguments of a run.
    pub bodies: Vec<String>,
    /// `None` if the JSON contains everything.
    pub bytes: Option<Vec<u8>>,
}

impl RequestColumns {
    /// `detaches_bytes` says whether the table has a column for binary data.
    pub fn of(request: &CoordinationRequest, detaches_bytes: bool) -> serde_json::Result<Self> {
        let mut bytes = Vec::new();
        let mut encode = |value: &Value| {
            let json = serde_json::to_string(value)?;
            let text = if detaches_bytes { detached::detach(&json, &mut bytes) } else { None };
            Ok(text.unwrap_or(json))
        };
        let bodies = request.operations.iter().map(|operation| encode(&operation.body));
        let mut bodies = bodies.collect::<serde_json::Result<Vec<_>>>()?;
        let metadata = encode(&request.metadata)?;
        let operations = format!("[{}]", bodies.join(","));
        if request.large_arguments().is_some() {
            bodies = vec![request.without_arguments().operations[0].body.to_json()];
        }
        let bytes = Some(bytes).filter(|bytes| !bytes.is_empty());
        Ok(Self { operations, metadata, bodies, bytes })
    }
}

/// The column `steps_summary` of a workflow run. For other coordinations it is a list of steps.
#[derive(Serialize, Deserialize)]
struct StepsAndRun<Steps, Run> {
    steps: Steps,
    run: Run,
}

/// Encodes the column `steps_summary`. See [`results::leave_out`] for `place_of`.
pub fn steps_summary(
    stored: &StoredCoordination,
    place_of: impl Fn(usize) -> Option<i64>,
) -> serde_json::Result<String> {
    match &stored.run {
        Some(run) => serde_json::to_string(&StepsAndRun { steps: &stored.steps, run }),
        None => serde_json::to_string(&results::leave_out(stored, place_of)),
    }
}

fn decode_steps(text: &str) -> Result<(Vec<StepSummary>, Option<Box<RunSummary>>), String> {
    if !text.starts_with('{') {
        return Ok((json("steps_summary", text)?, None));
    }
    let StepsAndRun { steps, run } =
        serde_json::from_str(text).map_err(|error| invalid("steps_summary", &error))?;
    Ok((steps, run))
}

/// The column `stores_summary` of an open coordination whose reason has a failure. Otherwise it is
/// a list of stores.
#[derive(Serialize, Deserialize)]
struct StoresAndFailure<Stores, Cause> {
    stores: Stores,
    failure: Cause,
}

/// Encodes the column `stores_summary`.
pub fn stores_summary(stored: &StoredCoordination) -> serde_json::Result<String> {
    match stored.reason.as_ref().and_then(|reason| reason.failure.as_ref()) {
        Some(failure) => {
            serde_json::to_string(&StoresAndFailure { stores: &stored.stores, failure })
        }
        None => serde_json::to_string(&stored.stores),
    }
}

fn decode_stores(text: &str) -> Result<(Vec<StoreSummary>, Option<Box<Failure>>), String> {
    if !text.starts_with('{') {
        return Ok((json("stores_summary", text)?, None));
    }
    let StoresAndFailure { stores, failure } =
        serde_json::from_str(text).map_err(|error| invalid("stores_summary", &error))?;
    Ok((stores, failure))
}

/// The raw column values, as returned by the database.
pub struct CoordinationRow<'a> {
    pub id: &'a str,
    pub kind: &'a str,
    pub stores: Vec<StoreName>,
    pub operations: &'a str,
    pub state: &'a str,
    pub timeout_us: i64,
    pub consistency: &'a str,
    pub metadata: &'a str,
    /// The binary data that the operations and the metadata refer to.
    pub bytes: Option<&'a [u8]>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub completed_at: Option<Timestamp>,
    pub owner: &'a str,
    pub epoch: u32,
    pub decision: Option<&'a str>,
    pub reason_code: Option<String>,
    pub reason_message: Option<String>,
    pub outcome: Option<&'a str>,
    pub stores_summary: &'a str,
    pub steps_summary: &'a str,
    pub locks: Vec<u64>,
}

impl CoordinationRow<'_> {
    pub fn decode(self) -> Result<StoredCoordination, String> {
        let id =
            CoordinationId::new(self.id).map_err(|error| invalid("coordination_id", &error))?;
        let bytes = self.bytes.unwrap_or_default();
        let attached =
            |column, text| detached::attach(text, bytes).map_err(|error| invalid(column, &error));
        let bodies: Vec<Value> = json("operations", &attached("operations", self.operations)?)?;
        let operations = bodies
            .into_iter()
            .enumerate()
            .map(|(index, body)| Operation::from_value(&id, index, body))
            .collect::<Result<_, _>>()
            .map_err(|error| invalid("operations", &error))?;
        let metadata: Value = json("metadata", &attached("metadata", self.metadata)?)?;
        let request = CoordinationRequest {
            kind: parsed("coordination_type", self.kind, CoordinationType::parse)?,
            stores: self.stores,
            operations,
            timeout: Duration::from_micros(u64::try_from(self.timeout_us).unwrap_or(0)),
            consistency: parsed("consistency_level", self.consistency, ConsistencyLevel::parse)?,
            root: root_of(&metadata),
            metadata,
            id,
        };
        let decision = self.decision.map(|text| parsed("decision", text, Decision::parse));
        let reason = self.reason_code.zip(self.reason_message);
        let owner = InstanceId::new(self.owner).map_err(|error| invalid("owner", &error))?;
        let (stores, failure) = decode_stores(self.stores_summary)?;
        let (steps, mut run) = decode_steps(self.steps_summary)?;
        // PostgreSQL adopts a run without rewriting its summary.
        if let Some(run) = run.as_mut().filter(|_| !owner.is_asleep()) {
            run.wake_at = None;
        }
        Ok(StoredCoordination {
            request: Arc::new(request),
            owner,
            epoch: self.epoch,
            state: parsed("state", self.state, TransactionState::parse)?,
            decision: decision.transpose()?,
            reason: reason.map(|(code, message)| Reason { code, message, failure }),
            outcome: self.outcome.map(|text| json("outcome", text)).transpose()?,
            stores,
            steps,
            run,
            created_at: self.created_at,
            updated_at: self.updated_at,
            completed_at: self.completed_at,
            locks: self.locks,
        })
    }
}

pub fn invalid(column: &str, error: &dyn Display) -> String {
    format!("{column}: {error}")
}

pub fn json<T: Decode>(column: &str, text: &str) -> Result<T, String> {
    T::decode(text).map_err(|error| invalid(column, &error))
}

fn parsed<T>(column: &str, name: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T, String> {
    parse(name).ok_or_else(|| invalid(column, &format!("unknown value {name:?}")))
}
