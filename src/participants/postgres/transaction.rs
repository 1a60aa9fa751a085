//! Runs the user's statements in one transaction, in one or two round trips, whatever their number.
//!
//! Theory of operation. The first pipeline has BEGIN, alone in its message, and our own texts. If
//! its answers have to be known first, a second pipeline has the statements and the closing text.
//! On a direct session that has just answered, all of it is one pipeline with one Sync at its end
//! (`db::postgres::one_sync`): the server skips everything behind an error. So whatever is refused,
//! nothing runs outside of the transaction. Fencing tokens are checked in another such pipeline
//! before it. Each statement is sent with its values bound, and without a name unless the
//! connection has prepared it; the server parses it when those before it have run.
//!
//! After a statement that failed, all others fail, because the transaction has failed. If a
//! statement cannot be described before an earlier one has run, such as the one that creates its
//! table, each gets a round trip of its own. A statement with many rows of values is prepared
//! first, so that the server parses and plans it once, and later statements wait for it.
//!
//! A statement may change more than rows: the role, the search path, any setting, also in a
//! function or a trigger. [`SessionSnapshot`] restores them before the closing text runs, so that
//! neither the text nor the connection's next user is affected.
//!
//! `prepare` and `decide` have the closing texts, and read their answers. Invariant: when this
//! returns an [`AttemptError`], nothing is kept.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join;
use tokio::time::Instant;
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, RowStream, SimpleQueryMessage};

use crate::db::postgres::{describe, one_sync};
use crate::model::lock::Fence;
use crate::model::value::Value;
use crate::participants::PrepareCall;
use crate::participants::parameters::{ADD_MANY, ONE_COLUMN, has_list};
use crate::participants::sql::AttemptError;
use crate::participants::sql::statement::{Statement, refused};

use super::descriptions::{Description, DescriptionCache};
use super::fencing::{self, Flush};
use super::fetch::values_of;
use super::gid::Gid;
use super::prepared::{INSERT_MARKER, LIMIT_TIMES, RESET_SETTINGS, USUAL};
use super::session::{Request, Session, own_text, pipeline, rounded};
use super::statement::{literal, may_choose_modes};
use super::values::{Parameter, UNSPECIFIED, declared, is_array, may_be_declared, takes_list};
use super::{Attempt, Lease, marker};

/// A statement with at least so many rows of values is prepared, which takes a round trip.
const PREPARED_MIN: usize = 16;
/// How many rows of values are sent in one pipeline.
const ROWS_AT_ONCE: usize = 4_096;
/// After a longer silence, a first round trip finds out whether the connection still works, so that
/// nothing is in doubt if it does not.
const ANSWERED_MAX: Duration = Duration::from_secs(1);

/// Statements that run in one transaction.
pub(super) struct Transaction<'a> {
    /// BEGIN, with the transaction's modes.
    pub(super) begin: &'static str,
    /// Its caller gets what the statements return.
    pub(super) call: &'a PrepareCall,
    pub(super) statements: &'a [Statement<'a>],
    pub(super) fences: &'a [Fence],
    pub(super) began: Instant,
    /// Nothing more is sent after it.
    pub(super) deadline: Instant,
    pub(super) descriptions: &'a DescriptionCache,
    /// Whether each statement is described when those before it have run, because they may change
    /// what it means. That costs a round trip for each.
    pub(super) is_in_order: bool,
}

/// What ends a transaction: our own texts, in their order.
pub(super) struct Closing {
    /// The gid and the id of the marker that is written before them.
    marker: Option<[String; 2]>,
    texts: Vec<Cow<'static, str>>,
}

impl Closing {
    pub(super) fn new(texts: impl IntoIterator<Item = Cow<'static, str>>) -> Self {
        Self { marker: None, texts: texts.into_iter().collect() }
    }

    /// Prepares the transaction under a gid, with its marker.
    pub(super) fn prepare(gid: &Gid) -> Self {
        let prepare = format!("PREPARE TRANSACTION {}", literal(&gid.text));
        Self { marker: Some([gid.text.clone(), gid.id.clone()]), ..Self::new([prepare.into()]) }
    }

    /// One text, of which the server runs nothing behind an error.
    fn text(&self) -> String {
        let marker = self.marker.as_ref().map(|[gid, id]| marker::insert(gid, id));
        let texts = marker.iter().map(String::as_str).chain(self.texts.iter().map(AsRef::as_ref));
        texts.collect::<Vec<_>>().join(";")
    }
}

/// The answers to the statements that were run.
pub(super) struct Answers {
    pub(super) rows: Vec<Result<u64, Error>>,
    /// The answer to the closing text; `None` where it was not sent.
    pub(super) closed: Option<Result<(), Error>>,
    /// For a closing text that is still to be sent.
    pub(super) before: SessionSnapshot,
}

impl Answers {
    /// Splits the answers into those to the statements and those to the closing texts behind them.
    fn of(mut rows: Vec<Result<u64, Error>>, statements: usize, before: SessionSnapshot) -> Self {
        let ends = rows.split_off(statements);
        let closed = ends.into_iter().map(|end| end.map(drop)).reduce(Result::and);
        Self { rows, closed, before }
    }
}

impl<'a> Transaction<'a> {
    /// The statements of an attempt, which may write.
    pub(super) fn of(attempt: &'a Attempt<'a>, is_in_order: bool) -> Self {
        Self {
            begin: "BEGIN",
            call: attempt.call,
            statements: attempt.statements,
            fences: &attempt.call.fences,
            began: Instant::now(),
            deadline: attempt.deadline,
            descriptions: &attempt.store.dialect.descriptions,
            is_in_order,
        }
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Whether an error is the end of a wait for a lock that is short because of a pooler.
    pub(super) fn was_short(&self, lease: &mut Lease, error: &Error) -> bool {
        lease.session().was_short(error, self.began.elapsed())
    }

    /// The reason to send nothing more after the deadline.
    pub(super) fn too_late(&self) -> Option<String> {
        let is_late = self.left().is_zero();
        is_late.then(|| "the time was over before all statements had run".to_owned())
    }

    /// Rolls back and refuses after the deadline.
    async fn check_time(&self, lease: &mut Lease) -> Result<(), AttemptError> {
        let Some(reason) = self.too_late() else { return Ok(()) };
        roll_back(lease).await;
        Err(AttemptError::Refused(reason))
    }

    /// Runs a closing text that was not pipelined behind the statements.
    pub(super) async fn close(
        &self,
        lease: &mut Lease,
        before: &SessionSnapshot,
        closing: &Closing,
    ) -> Result<(), Error> {
        let statements = self.statements.iter().map(|statement| statement.text);
        before.close(&lease.session().client, statements, &closing.text()).await
    }

    /// Runs the statements and, where it is given, the closing text. A transaction stays open
    /// unless that has ended it. `first` is run before, in a transaction of its own.
    pub(super) async fn run(
        &self,
        lease: &mut Lease,
        first: Option<&str>,
        closing: Option<&Closing>,
    ) -> Result<Answers, AttemptError> {
        let bound = if self.is_in_order { None } else { self.bind(lease).await? };
        if let (Some(bound), None, Some(closing)) = (&bound, first, closing)
            && self.fits_in_one(lease, bound)
            && self.are_prepared(lease, bound).await
        {
            let first = if self.fences.is_empty() {
                self.begin
            } else {
                self.open_fenced(lease).await?;
                RESET_SETTINGS
            };
            return self.run_in_one(lease, first, bound, closing).await;
        }
        let before = self.open(lease, first).await?;
        let Some(bound) = bound else { return self.one_by_one(lease, before).await };
        self.check_time(lease).await?;
        let restore =
            before.text(is_locking(self.statements.iter().map(|statement| statement.text)));
        let client = &lease.session().client;
        if bound.iter().any(Executions::are_prepared) {
            let rows = self.in_parts(client, &bound).await;
            return Ok(Answers { rows, closed: None, before });
        }
        let closing = closing.map(Closing::text);
        let mut requests: Vec<Request<'_, u64>> = Vec::with_capacity(bound.len() + 2);
        for (statement, executions) in self.statements.iter().zip(&bound) {
            requests.push(Box::pin(self.execute(client, statement, executions)));
        }
        if let Some(closing) = &closing {
            requests.extend([own_text(client, &restore), own_text(client, closing)]);
        }
        Ok(Answers::of(pipeline(requests).await, bound.len(), before))
    }

    /// Whether nothing but fencing tokens has to be known before the statements are sent.
    fn fits_in_one(&self, lease: &mut Lease, bound: &[Executions]) -> bool {
        // The limits are set by a query, and a transaction's modes are chosen before the first one.
        let chooses_modes = |statement: &Statement<'_>| may_choose_modes(statement.text);
        lease.idle() < ANSWERED_MAX
            && lease.session().is_direct
            && lease.session().has_own_role
            && !self.left().is_zero()
            && !bound.iter().any(Executions::are_prepared)
            && !self.statements.iter().any(chooses_modes)
    }

    /// Prepares our own texts, and statements that are run often. False where that is not possible.
    async fn are_prepared(&self, lease: &mut Lease, bound: &[Executions]) -> bool {
        lease.mark_dirty();
        let Session { client, prepared, .. } = lease.session();
        let is_ready = prepared.prepare_own(client, &USUAL).await.is_ok()
            && (self.fences.is_empty()
                || prepared.prepare_own(client, &fencing::statements()).await.is_ok());
        for (statement, executions) in self.statements.iter().zip(bound) {
            if let (true, [values]) = (is_ready, &executions.rows[..]) {
                prepared.note_use(client, statement.text, &types_of(values)).await;
            }
        }
        is_ready
    }

    /// Begins a transaction that may write, and checks the fencing tokens, by prepared statements.
    async fn open_fenced(&self, lease: &mut Lease) -> Result<(), AttemptError> {
        let checked = match fencing::begin(lease.session(), self.fences, self.left()).await {
            Ok(rows) => fencing::check_rows(&rows, self.fences),
            Err(error) if is_lost(&error) || is_about_plan(&error) => {
                return Err(not_begun(&error));
            }
            Err(error) => Err(fencing::describe_failure(&error)),
        };
        if let Err(reason) = checked {
            roll_back(lease).await;
            return Err(AttemptError::Refused(reason));
        }
        self.check_time(lease).await
    }

    /// Runs `first`, the statements and the closing texts, in one round trip with one Sync. `first`
    /// begins the transaction, or resets the settings of one that is open.
    async fn run_in_one(
        &self,
        lease: &mut Lease,
        first: &str,
        bound: &[Executions],
        closing: &Closing,
    ) -> Result<Answers, AttemptError> {
        let left = self.left();
        let session = &*lease.session();
        let before = SessionSnapshot::of_direct(session, left);
        let limits = session.limits(left).map(|ms| ms.to_string());
        let client = &session.client;
        let mut requests = vec![
            own_text(client, one_sync::BEGIN),
            session.own_statement(first, &[]),
            session.own_statement(LIMIT_TIMES, &limits),
        ];
        let opening = requests.len();
        for (statement, executions) in self.statements.iter().zip(bound) {
            requests.push(Box::pin(self.execute_prepared(session, statement, executions)));
        }
        requests.extend(session.restoring().iter().map(|text| session.own_statement(text, &[])));
        if is_locking(self.statements.iter().map(|statement| statement.text)) {
            requests.push(session.own_statement(UNLOCK, &[]));
        }
        if let Some(values) = &closing.marker {
            requests.push(session.own_statement(INSERT_MARKER, values));
        }
        requests.extend(closing.texts.iter().map(|text| session.own_statement(text, &[])));
        requests.push(own_text(client, one_sync::END));
        let mut answers = pipeline(requests).await;
        let rows = answers.split_off(opening);
        if rows.iter().filter_map(|answer| answer.as_ref().err()).any(is_about_plan) {
            lease.session().prepared.forget_users();
        }
        // Without an error from the server, everything may have run. The other answers show it.
        let refused = answers.into_iter().find_map(Result::err).filter(|it| it.code().is_some());
        if let Some(error) = refused {
            return Err(not_begun(&error));
        }
        Ok(Answers::of(rows, bound.len(), before))
    }

    /// Runs statements of which some are prepared; those in between are pipelined.
    async fn in_parts(&self, client: &Client, bound: &[Executions]) -> Vec<Result<u64, Error>> {
        let all: Vec<_> = self.statements.iter().zip(bound).collect();
        let mut answers = Vec::with_capacity(all.len());
        for part in all.chunk_by(|(_, a), (_, b)| !a.are_prepared() && !b.are_prepared()) {
            let requests = part.iter().map(|(statement, executions)| -> Request<'_, u64> {
                Box::pin(self.execute(client, statement, executions))
            });
            answers.extend(pipeline(requests.collect()).await);
            // After one that failed, all others do.
            if answers.last().is_some_and(Result::is_err) {
                break;
            }
        }
        answers
    }

    /// The values of all statements; `None` where one of them cannot be described yet.
    async fn bind(&self, lease: &mut Lease) -> Result<Option<Vec<Executions>>, AttemptError> {
        let mut unknown: Vec<usize> = Vec::new();
        for (index, statement) in self.statements.iter().enumerate() {
            let is_new = unknown.iter().all(|it| self.statements[*it].text != statement.text);
            if needs_description(statement)
                && is_new
                && self.descriptions.get(statement.text).is_none()
            {
                unknown.push(index);
            }
        }
        if !unknown.is_empty() {
            let texts: Vec<&str> = unknown.iter().map(|it| self.statements[*it].text).collect();
            match self.descriptions.fetch_all(lease, &texts, self.left()).await {
                Ok(()) => {}
                Err((index, error)) if is_lost(&error) || index.is_none() => {
                    return Err(AttemptError::Disconnected(describe(&error)));
                }
                Err((Some(index), error)) if unknown[index] == 0 || is_hindered(&error) => {
                    return Err(AttemptError::Refused(failed(
                        &self.statements[unknown[index]],
                        &error,
                    )));
                }
                // An earlier statement may create what this one needs.
                Err(_) => return Ok(None),
            }
        }
        let is_direct = lease.session().is_direct;
        let mut all = Vec::with_capacity(self.statements.len());
        for statement in self.statements {
            let description = match self.descriptions.get(statement.text) {
                Some(description) => description,
                // The cache has dropped it meanwhile.
                None if needs_description(statement) => return Ok(None),
                None => Arc::default(),
            };
            let reason = match Executions::bind(statement, &description, is_direct) {
                Ok(bound) => {
                    all.push(bound);
                    continue;
                }
                Err(reason) => refused(statement.operation, &reason),
            };
            if unknown.iter().any(|it| self.statements[*it].text == statement.text) {
                return Err(AttemptError::Refused(reason));
            }
            self.forget();
            return Err(AttemptError::Outdated(reason));
        }
        Ok(Some(all))
    }

    /// Begins. Under locks it writes and checks the fencing tokens, and locks their rows.
    async fn open(
        &self,
        lease: &mut Lease,
        first: Option<&str>,
    ) -> Result<SessionSnapshot, AttemptError> {
        lease.mark_dirty();
        let left = self.left();
        let session = lease.session();
        let settings = format!("{};{}{SHOW}", session.timeouts(left), session.short_waits(left));
        let is_fenced = !self.fences.is_empty();
        let raise =
            is_fenced.then(|| fencing::raise(self.fences, Flush::WithPrepare, rounded(left)));
        let read = is_fenced.then(|| fencing::read(self.fences, true));
        let texts = [first, raise.as_deref(), Some(self.begin), Some(&settings), read.as_deref()];
        let client = &lease.session().client;
        let own_text = texts.iter().flatten();
        let requests = own_text.map(|text| -> Request<'_, Vec<SimpleQueryMessage>> {
            Box::pin(client.simple_query(text))
        });
        let mut answers = Vec::with_capacity(texts.len());
        let mut all = pipeline(requests.collect()).await.into_iter();
        for (index, _) in texts.iter().enumerate().filter(|(_, text)| text.is_some()) {
            match all.next() {
                Some(Ok(answer)) => answers.push(answer),
                // An error of the texts for fencing tokens; the transaction may be open.
                Some(Err(error)) if matches!(index, 1 | 4) && !is_lost(&error) => {
                    roll_back(lease).await;
                    return Err(AttemptError::Refused(fencing::describe_failure(&error)));
                }
                Some(Err(error)) => return Err(not_begun(&error)),
                None => return Err(AttemptError::Disconnected("an answer is missing".to_owned())),
            }
        }
        if let (Some(_), Some(tokens)) = (&read, answers.last())
            && let Err(reason) = fencing::check(tokens, self.fences)
        {
            roll_back(lease).await;
            return Err(AttemptError::Refused(reason));
        }
        Ok(SessionSnapshot::read(lease.session(), left, answers.iter().flatten()))
    }

    /// Each statement in a round trip of its own, for those that build on each other.
    async fn one_by_one(
        &self,
        lease: &mut Lease,
        before: SessionSnapshot,
    ) -> Result<Answers, AttemptError> {
        let is_direct = lease.session().is_direct;
        let mut rows = Vec::with_capacity(self.statements.len());
        for statement in self.statements {
            self.check_time(lease).await?;
            let description = match self.descriptions.get(statement.text) {
                Some(description) => Ok(description),
                None if needs_description(statement) => {
                    self.descriptions.fetch(lease, statement.text).await
                }
                None => Ok(Arc::default()),
            };
            let answer = match description
                .map(|description| Executions::bind(statement, &description, is_direct))
            {
                Ok(Ok(bound)) => self.execute(&lease.session().client, statement, &bound).await,
                Ok(Err(reason)) => {
                    roll_back(lease).await;
                    return Err(AttemptError::Refused(refused(statement.operation, &reason)));
                }
                Err(error) => Err(error),
            };
            let is_failed = answer.is_err();
            rows.push(answer);
            if is_failed {
                break;
            }
        }
        Ok(Answers { rows, closed: None, before })
    }

    /// As [`Self::execute`], by the connection's prepared statement if there is one.
    async fn execute_prepared(
        &self,
        session: &Session,
        statement: &Statement<'_>,
        executions: &Executions,
    ) -> Result<u64, Error> {
        let [values] = &executions.rows[..] else {
            return execute(&session.client, statement.text, executions).await;
        };
        let types: Vec<u32> = values.iter().map(|value| value.ty.oid()).collect();
        let Some(prepared) = session.prepared.users(statement.text, &types) else {
            return self.execute(&session.client, statement, executions).await;
        };
        let values = values.iter().map(|it| &it.value as &(dyn ToSql + Sync));
        if self.call.rows_max(statement.text) == 0 {
            return session.client.execute_raw(prepared, values).await;
        }
        let stream = session.client.query_raw(prepared, values).await?;
        self.give_rows(statement, stream).await
    }

    /// Executes a statement, and gives the caller what it returns. Answers how many rows changed.
    async fn execute(
        &self,
        client: &Client,
        statement: &Statement<'_>,
        executions: &Executions,
    ) -> Result<u64, Error> {
        let [values] = &executions.rows[..] else {
            return execute(client, statement.text, executions).await;
        };
        if self.call.rows_max(statement.text) == 0 {
            return execute(client, statement.text, executions).await;
        }
        let stream = client.query_typed_raw(statement.text, typed(values)).await?;
        self.give_rows(statement, stream).await
    }

    async fn give_rows(&self, statement: &Statement<'_>, stream: RowStream) -> Result<u64, Error> {
        let rows_max = self.call.rows_max(statement.text);
        let mut stream = pin!(stream);
        let (mut rows, mut shape) = (Vec::new(), None);
        while let Some(row) = stream.try_next().await? {
            let shape = shape.get_or_insert_with(|| Description::of(&row));
            if rows.len() < rows_max
                && let Ok(values) = values_of(&row, shape)
            {
                let names = shape.columns.iter().map(|(name, _)| name.as_str().into());
                rows.push(Value::Map(names.zip(values).collect()));
            }
        }
        let affected = stream.rows_affected().unwrap_or(0);
        self.call.give_result(statement.operation, affected, rows);
        Ok(affected)
    }

    /// Whether an outdated description may be the cause of a refusal. If so, the descriptions are
    /// removed from the cache.
    pub(super) fn is_outdated(&self, error: &Error) -> bool {
        let by_types = [
            SqlState::DATATYPE_MISMATCH,
            SqlState::UNDEFINED_FUNCTION,
            SqlState::AMBIGUOUS_FUNCTION,
            SqlState::CANNOT_COERCE,
            SqlState::INVALID_TEXT_REPRESENTATION,
            SqlState::UNDEFINED_OBJECT,
            SqlState::PROTOCOL_VIOLATION,
        ];
        let is_declared = || {
            let mut parameters = self.statements.iter().flat_map(|statement| statement.parameters);
            parameters.any(may_be_declared)
        };
        let is_by_type = error.code().is_some_and(|code| by_types.contains(code)) && is_declared();
        let is_outdated = is_by_type || is_about_plan(error);
        if is_outdated {
            self.forget();
        }
        is_outdated
    }

    fn forget(&self) {
        self.descriptions.forget(self.statements.iter().map(|statement| statement.text));
    }
}

/// The settings of a session that a statement may change, as they were when the transaction began.
#[derive(Debug, Default)]
pub(crate) struct SessionSnapshot {
    is_direct: bool,
    timeouts: String,
    path: String,
    role: String,
}

const UNLOCK: &str = "SELECT pg_advisory_unlock_all()";

/// A text whose answers give a [`SessionSnapshot`]. PostgreSQL takes no snapshot of the data for
/// it, so a statement may still choose the transaction's isolation.
pub(super) const SHOW: &str = "SHOW search_path;SHOW role";

impl SessionSnapshot {
    /// The snapshot of a direct session. It is known, because every transaction restores it.
    fn of_direct(session: &Session, left: Duration) -> Self {
        let (is_direct, timeouts) = (session.is_direct, session.timeouts(left));
        Self { is_direct, timeouts, path: String::new(), role: "none".to_owned() }
    }

    /// Reads the snapshot from the answers to [`SHOW`].
    pub(super) fn read<'m>(
        session: &Session,
        left: Duration,
        answers: impl Iterator<Item = &'m SimpleQueryMessage>,
    ) -> Self {
        let (is_direct, timeouts) = (session.is_direct, session.timeouts(left));
        let mut before = Self { is_direct, timeouts, ..Self::default() };
        for answer in answers {
            let SimpleQueryMessage::Row(row) = answer else { continue };
            let value = || row.get(0).unwrap_or_default().to_owned();
            match row.columns().first().map(tokio_postgres::SimpleColumn::name) {
                Some("search_path") => before.path = value(),
                Some("role") => before.role = value(),
                _ => {}
            }
        }
        before
    }

    /// Restores the settings and runs the closing text, in one round trip, after these statements.
    pub(super) async fn close<'t>(
        &self,
        client: &Client,
        statements: impl Iterator<Item = &'t str>,
        closing: &str,
    ) -> Result<(), Error> {
        let restore = self.text(is_locking(statements));
        let (restore, closed) =
            join(client.batch_execute(&restore), client.batch_execute(closing)).await;
        restore.and(closed)
    }

    /// A text that restores the settings. Deferred constraints are checked first, with the settings
    /// of the statements. A direct session has no settings of its own, so all are reset; a pooler
    /// may have made some.
    fn text(&self, is_locking: bool) -> String {
        let (path, role) = (literal(&self.path), literal(&self.role));
        let settings = if self.is_direct {
            "RESET ALL".to_owned()
        } else {
            format!(
                "SET LOCAL client_encoding = 'UTF8';SELECT set_config('search_path', {path}, \
                 false) WHERE current_setting('search_path') <> {path}"
            )
        };
        // A lock of the session would outlive the transaction.
        let unlock = if is_locking { format!(";{UNLOCK}") } else { String::new() };
        format!(
            "SET CONSTRAINTS ALL IMMEDIATE;SET SESSION AUTHORIZATION DEFAULT;SET ROLE {role};\
             {settings}{unlock};{}",
            self.timeouts
        )
    }
}

/// Whether one of the statements may take a lock of the session.
fn is_locking<'t>(mut statements: impl Iterator<Item = &'t str>) -> bool {
    statements.any(|text| text.to_ascii_lowercase().contains("advisory"))
}

/// A value with the type that it is declared to have.
#[derive(Debug)]
pub(super) struct Bound {
    value: Parameter,
    ty: Type,
}

/// The values as the statement's parameters.
pub(super) fn bind(values: &[Value], description: &Description) -> Result<Vec<Bound>, String> {
    let types = &description.parameters;
    if types.len() != values.len() {
        let (wanted, given) = (types.len(), values.len());
        return Err(format!("has {given} parameters, and its statement has {wanted}"));
    }
    let bound = values.iter().zip(types).enumerate().map(|(index, (value, ty))| {
        let parameter = Parameter::new(value, ty);
        let parameter =
            parameter.map_err(|reason| format!("has a ${} that {reason}", index + 1))?;
        Ok(Bound { ty: declared(value, &parameter, ty), value: parameter })
    });
    bound.collect()
}

/// A statement's values: a row for each of its executions.
pub(super) struct Executions {
    pub(super) rows: Vec<Vec<Bound>>,
    /// The types with which the statement is prepared, if it is.
    prepared: Option<Vec<Type>>,
}

impl Executions {
    /// Lists are rows where the statement has a parameter that cannot be a list, and otherwise only
    /// where the operation says so: a list for an array is one value.
    pub(super) fn bind(
        statement: &Statement<'_>,
        description: &Description,
        is_direct: bool,
    ) -> Result<Self, String> {
        let is_many =
            statement.many.unwrap_or_else(|| !description.parameters.iter().all(takes_list));
        let lists = statement.rows().filter(|rows| !rows.is_empty());
        let is_list = lists.is_some();
        let Some(given) = lists.filter(|_| is_many) else {
            let bound = bind(statement.parameters, description).map_err(|reason| {
                let is_short = description.parameters.len() != statement.parameters.len();
                if is_list && is_short { format!("{reason}; {ADD_MANY}") } else { reason }
            });
            return Ok(Self { rows: vec![bound?], prepared: None });
        };
        let is_one = statement.many.is_none() && description.parameters.len() == 1;
        if is_one && has_list(statement.parameters) {
            return Err(ONE_COLUMN.to_owned());
        }
        let rows = given.iter().enumerate().map(|(index, row)| {
            bind(row, description)
                .map_err(|reason| format!("has parameters[{index}], which {reason}"))
        });
        let rows: Vec<Vec<Bound>> = rows.collect::<Result<_, _>>()?;
        // For types that are not PostgreSQL's own the driver would leave something in a pooler's
        // connection.
        let is_prepared =
            rows.len() >= PREPARED_MIN && (is_direct || !description.has_custom_types());
        let prepared = is_prepared.then(|| declared_types(&rows));
        Ok(Self { rows, prepared })
    }

    fn are_prepared(&self) -> bool {
        self.prepared.is_some()
    }
}

/// The type of each parameter that one of the rows declares, or none. An empty array declares its
/// type only where no other row has one with items.
fn declared_types(rows: &[Vec<Bound>]) -> Vec<Type> {
    let of_column = |index: usize| {
        let column = || rows.iter().map(move |row| &row[index]);
        let declared = column().find(|value| value.ty.oid() != 0)?;
        let has_items = |value: &Bound| value.ty.oid() == 0 && value.value != Parameter::Null;
        let is_chosen_by_server = is_array(&declared.ty) && column().any(has_items);
        (!is_chosen_by_server).then(|| declared.ty.clone())
    };
    let types = (0..rows[0].len()).map(of_column);
    types.map(|ty| ty.unwrap_or_else(|| UNSPECIFIED.clone())).collect()
}

/// The values in the form that the driver takes.
pub(super) fn typed(values: &[Bound]) -> Vec<(&(dyn ToSql + Sync), Type)> {
    values.iter().map(|it| (&it.value as &(dyn ToSql + Sync), it.ty.clone())).collect()
}

/// Executes the statement once for each row of values, and returns how many rows it touched.
pub(super) async fn execute(
    client: &Client,
    text: &str,
    executions: &Executions,
) -> Result<u64, Error> {
    let Some(types) = &executions.prepared else {
        let requests = executions.rows.iter().map(|values| -> Request<'_, u64> {
            Box::pin(async move { client.execute_typed(text, &typed(values)).await })
        });
        return pipeline(requests.collect()).await.into_iter().sum();
    };
    // The driver has the server forget it when this is dropped, in the same transaction.
    let statement = &client.prepare_typed(text, types).await?;
    let mut touched = 0;
    for rows in executions.rows.chunks(ROWS_AT_ONCE) {
        let requests = rows.iter().map(|values| -> Request<'_, u64> {
            let values = values.iter().map(|it| &it.value as &(dyn ToSql + Sync));
            Box::pin(client.execute_raw(statement, values))
        });
        touched += pipeline(requests.collect()).await.into_iter().sum::<Result<u64, Error>>()?;
    }
    Ok(touched)
}

fn types_of(values: &[Bound]) -> Vec<Type> {
    values.iter().map(|value| value.ty.clone()).collect()
}

/// The error where nothing has run, and another connection may serve.
fn not_begun(error: &Error) -> AttemptError {
    AttemptError::Disconnected(format!("the transaction could not begin: {}", describe(error)))
}

/// Whether the server has to describe the statement. It need not where the text has no parameters.
fn needs_description(statement: &Statement<'_>) -> bool {
    !statement.parameters.is_empty() || statement.text.contains("$1")
}

/// Rolls back, and marks the lease clean if that succeeds.
pub(super) async fn roll_back(lease: &mut Lease) {
    if lease.session().client.batch_execute("ROLLBACK").await.is_ok() {
        lease.mark_clean();
    }
}

/// Whether a lock, a deadlock or a timeout was the cause, which no earlier statement can remove.
fn is_hindered(error: &Error) -> bool {
    let codes =
        [SqlState::LOCK_NOT_AVAILABLE, SqlState::QUERY_CANCELED, SqlState::T_R_DEADLOCK_DETECTED];
    error.code().is_some_and(|code| codes.contains(code))
}

/// Whether a statement does not fit its prepared form, or the server has that no more.
pub(super) fn is_about_plan(error: &Error) -> bool {
    let is_changed = |db: &DbError| db.routine() == Some("RevalidateCachedQuery");
    error.code() == Some(&SqlState::INVALID_SQL_STATEMENT_NAME)
        || error.as_db_error().is_some_and(is_changed)
}

/// Whether the connection ended, with or without an error from the server.
pub(super) fn is_lost(error: &Error) -> bool {
    is_fatal(error) || error.as_db_error().is_none()
}

/// Whether the server ended the connection with this error.
pub(super) fn is_fatal(error: &Error) -> bool {
    error.as_db_error().is_some_and(|db| db.parsed_severity() != Some(Severity::Error))
}

/// Describes a statement that failed.
pub(super) fn failed(statement: &Statement<'_>, error: &Error) -> String {
    refused(statement.operation, &format!("failed: {}", describe(error)))
}
