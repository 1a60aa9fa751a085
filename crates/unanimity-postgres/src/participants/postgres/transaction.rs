//! Runs the user's statements in one transaction, using as few round trips as their values allow.
//!
//! The first pipeline contains BEGIN, apart from the user's statements, and our internal ones. It
//! also describes the statements whose values depend on their parameter types
//! (see `descriptions`). A second pipeline contains the user's statements and the closing batch. If
//! nothing needs describing and a direct session has responded recently, everything goes in one
//! pipeline with a single Sync at the end (see `db::postgres::one_sync`), and the server skips
//! everything after an error. No statement therefore runs outside the transaction, whichever
//! request fails. Fencing tokens are checked beforehand, in another such pipeline.
//!
//! Once a statement fails, the transaction is aborted and all later statements fail too. A
//! statement that may change the meaning of later ones, such as one that creates a table, runs
//! before they are described. Large batches and statements with RETURNING get dedicated round
//! trips.
//!
//! A statement may change more than rows. It can change the role, the search path or any other
//! setting, even from within a function or trigger. [`SessionSnapshot`] restores them before the
//! closing batch runs, so that neither that batch nor the connection's next user is affected.
//!
//! `prepare` and `decide` supply the closing batches and interpret their results. Invariant: if
//! this module returns an [`AttemptError`], nothing was kept.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::join;
use tokio::time::Instant;
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::{Client, Error, SimpleQueryMessage};

use crate::db::postgres::{describe, one_sync, rows_of};
use crate::model::failure::{Explanation, Failure, FailureKind};
use crate::model::lock::Fence;
use crate::participants::PrepareCall;
use crate::participants::sql::AttemptError;
use crate::participants::sql::statement::Statement;

use super::declarations::{self, Declarations, infer_or_declare, is_inference_error};
use super::descriptions::{Description, all_or_root_error};
use super::executions::{Executions, value_rows};
use super::fencing::{self, Flush};
use super::gid::Gid;
use super::prepared::{
    COMMON_STATEMENTS, FORGET_IDS, INSERT_MARKER, KEEP_ALIVE, RESET_SETTINGS, ROLLBACK_AND_UNLOCK,
    SET_TIMEOUTS, UNLOCK,
};
use super::returning::{self, ReadError};
use super::session::{Request, Session, internal_batch, pipeline, rounded};
use super::statement::{literal, may_affect_later_statements, may_choose_modes};
use super::step::not_kept;
use super::values::Parameter;
use super::{Attempt, Lease, marker};

/// If a connection has been idle for longer than this, an initial round trip checks that it still
/// works, so that a dead connection leaves nothing in doubt.
const IDLE_UNCHECKED_MAX: Duration = Duration::from_secs(1);

/// Statements that run in one transaction.
pub(super) struct Transaction<'a> {
    /// The BEGIN statement, including the transaction's modes.
    pub(super) begin: &'static str,
    /// The call whose caller receives the rows that the statements return.
    pub(super) call: &'a PrepareCall,
    pub(super) statements: &'a [Statement<'a>],
    pub(super) fences: &'a [Fence],
    pub(super) began: Instant,
    /// Nothing is sent after this time.
    pub(super) deadline: Instant,
    /// Whether to describe every statement that has parameters, each only after the preceding ones
    /// have run. This costs one round trip per statement.
    pub(super) is_sequential: bool,
}

/// The closing batch: the internal statements that end a transaction, in order.
pub(super) struct Closing {
    /// The gid, id and time of the marker to write before the statements.
    marker: Option<[String; 3]>,
    texts: Vec<Cow<'static, str>>,
}

impl Closing {
    pub(super) fn new(texts: impl IntoIterator<Item = Cow<'static, str>>) -> Self {
        Self { marker: None, texts: texts.into_iter().collect() }
    }

    /// Writes the marker and prepares the transaction under a gid.
    pub(super) fn prepare(gid: &Gid, marker_time: String) -> Self {
        let prepare = format!("PREPARE TRANSACTION {}", literal(&gid.text));
        let marker = Some([gid.text.clone(), gid.id.clone(), marker_time]);
        Self { marker, ..Self::new([prepare.into()]) }
    }

    /// Joins the statements into one string. The server skips the rest of it after an error.
    pub(super) fn text(&self) -> String {
        let marker = self.marker.as_ref().map(marker::insert);
        let texts = marker.iter().map(String::as_str).chain(self.texts.iter().map(AsRef::as_ref));
        texts.collect::<Vec<_>>().join(";")
    }
}

/// The results of the statements that were run.
pub(super) struct StatementResults {
    pub(super) rows: Vec<Result<u64, Error>>,
    /// The result of the closing batch, or `None` if it was not sent.
    pub(super) closed: Option<Result<(), Error>>,
    /// The settings to restore, if the closing batch has yet to be sent.
    pub(super) before: SessionSnapshot,
}

impl StatementResults {
    /// Splits the results into those of the user's statements and those of the closing batch.
    fn of(mut rows: Vec<Result<u64, Error>>, statements: usize, before: SessionSnapshot) -> Self {
        let ends = rows.split_off(statements);
        let closed = ends.into_iter().map(|end| end.map(drop)).reduce(Result::and);
        Self { rows, closed, before }
    }
}

impl<'a> Transaction<'a> {
    /// Creates a read-write transaction for the statements of an attempt.
    pub(super) fn of(attempt: &'a Attempt<'a>) -> Self {
        Self {
            begin: "BEGIN",
            call: attempt.call,
            statements: attempt.statements,
            fences: &attempt.call.fences,
            began: Instant::now(),
            deadline: attempt.deadline,
            is_sequential: attempt.is_sequential,
        }
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Whether an error means that a lock wait, shortened because of a pooler, timed out.
    pub(super) fn is_short_wait_timeout(&self, lease: &mut Lease, error: &Error) -> bool {
        lease.session().is_short_wait_timeout(error, self.began.elapsed())
    }

    /// Classifies the server's rejection of a statement.
    pub(super) fn statement_failed(
        &self,
        lease: &mut Lease,
        statement: &Statement<'_>,
        error: &Error,
    ) -> AttemptError {
        if self.is_outdated(error) {
            return AttemptError::Outdated(failed(statement, error));
        }
        let refusal = not_kept(error, failed(statement, error));
        refusal.or_blocked(self.is_short_wait_timeout(lease, error))
    }

    /// Fails if the deadline has passed.
    pub(super) fn check_time(&self) -> Result<(), AttemptError> {
        let reason = "the timeout expired before all statements had run";
        if self.left().is_zero() {
            Err(AttemptError::Refused(Explanation::new(reason, FailureKind::Timeout)))
        } else {
            Ok(())
        }
    }

    /// Runs the statements, followed by the closing batch if one is given. The transaction stays
    /// open unless that batch has ended it. `first` is run beforehand, in a separate transaction.
    pub(super) async fn run(
        &self,
        lease: &mut Lease,
        first: Option<&str>,
        closing: Option<&Closing>,
    ) -> Result<StatementResults, AttemptError> {
        if let (None, Some(closing)) = (first, closing)
            && let Some(bound) = self.bind_for_single_pipeline(lease)
            && self.prepare_internal(lease).await
        {
            let first = if self.fences.is_empty() {
                self.begin
            } else {
                self.open_fenced(lease).await?;
                RESET_SETTINGS
            };
            return self.run_in_single_pipeline(lease, first, &bound, closing).await;
        }
        let answers = self.run_in_parts(lease, first, closing).await;
        if answers.as_ref().is_err_and(|error| !matches!(error, AttemptError::Disconnected(_))) {
            roll_back(lease).await;
        }
        answers
    }

    /// Binds all statements for a single pipeline, if nothing except the fencing tokens has to be
    /// known before they are sent.
    fn bind_for_single_pipeline(&self, lease: &mut Lease) -> Option<Vec<Executions<'a>>> {
        let fits = lease.idle() < IDLE_UNCHECKED_MAX
            && lease.session().is_direct
            && lease.session().has_login_role
            && !self.left().is_zero()
            // The timeouts are set by a query, but transaction modes must be set before the first
            // query.
            && !self.statements.iter().any(|it| may_choose_modes(it.text) || self.is_described(it));
        fits.then(|| self.statements.iter().map(Executions::without_description).collect())?
    }

    fn forgets_ids(&self, session: &Session) -> bool {
        session.forgets_ids(self.statements.iter().map(|it| it.text))
    }

    /// Whether the statement must be described before it is executed.
    fn is_described(&self, statement: &Statement<'_>) -> bool {
        let values = statement.parameters;
        if self.call.wants_rows(statement.text) {
            true
        } else if values.is_empty() {
            statement.text.contains("$1")
        } else {
            self.is_sequential
                || values.iter().any(|it| Parameter::for_any_type(it).is_none())
                || declarations::may_be_needed(statement.text, values)
        }
    }

    /// Prepares our internal statements. Returns false if that fails.
    async fn prepare_internal(&self, lease: &mut Lease) -> bool {
        lease.mark_dirty();
        let Session { client, prepared, .. } = lease.session();
        prepared.prepare_internal(client, &COMMON_STATEMENTS).await.is_ok()
            && (self.fences.is_empty()
                || prepared.prepare_internal(client, &fencing::statements()).await.is_ok())
    }

    /// Begins a read-write transaction and checks the fencing tokens, using prepared statements.
    async fn open_fenced(&self, lease: &mut Lease) -> Result<(), AttemptError> {
        let checked = match fencing::begin(lease.session(), self.fences, self.left()).await {
            Ok(rows) => fencing::check_rows(&rows, self.fences).map(|()| rows.len()),
            Err(error) if is_lost(&error) || is_stale_plan(&error) => {
                return Err(begin_failed(&error));
            }
            Err(error) => Err(fencing::describe_failure(&error)),
        };
        let checked = checked
            .map_err(AttemptError::conflict)
            .and_then(|count| fencing::check_count(count, self.fences))
            .and_then(|()| self.check_time());
        if checked.is_err() {
            roll_back(lease).await;
        }
        checked
    }

    /// Runs `first`, the statements and the closing batch in one round trip with one Sync. `first`
    /// either begins the transaction, or resets the settings of one that is already open.
    async fn run_in_single_pipeline(
        &self,
        lease: &mut Lease,
        first: &str,
        bound: &[Executions<'_>],
        closing: &Closing,
    ) -> Result<StatementResults, AttemptError> {
        let left = self.left();
        let session = &*lease.session();
        let limits = session.limits(left).map(|ms| ms.to_string());
        let client = &session.client;
        let mut requests = vec![
            internal_batch(client, one_sync::BEGIN),
            session.internal_statement(first, &[]),
            session.internal_statement(SET_TIMEOUTS, &limits),
        ];
        if self.forgets_ids(session) {
            requests.push(session.internal_statement(FORGET_IDS, &[]));
        }
        let opening = requests.len();
        for executions in bound {
            requests.push(Box::pin(executions.execute(client)));
        }
        requests
            .extend(session.restoring().iter().map(|text| session.internal_statement(text, &[])));
        let unlock = requests.len();
        requests.push(session.internal_statement(UNLOCK, &[]));
        if let Some(values) = &closing.marker {
            requests.push(session.internal_statement(INSERT_MARKER, values));
        }
        requests.extend(closing.texts.iter().map(|text| session.internal_statement(text, &[])));
        requests.push(internal_batch(client, one_sync::END));
        let mut answers = pipeline(requests).await;
        if matches!(answers[unlock], Ok(1..)) {
            lease.discard();
        }
        let rows = answers.split_off(opening);
        // Unless the error came from the server, everything may have run. The remaining results
        // show whether it did.
        let refused = answers.into_iter().find_map(Result::err).filter(|it| it.code().is_some());
        if let Some(error) = refused {
            return Err(begin_failed(&error));
        }
        Ok(StatementResults::of(rows, bound.len(), SessionSnapshot::default()))
    }

    /// Begins the transaction, then describes and executes the statements one part at a time. After
    /// an error, the caller must roll back.
    async fn run_in_parts(
        &self,
        lease: &mut Lease,
        first: Option<&str>,
        closing: Option<&Closing>,
    ) -> Result<StatementResults, AttemptError> {
        let parts = self.parts();
        let is_early = !self.is_sequential;
        let early = if is_early { self.texts_to_describe(parts[0]) } else { Vec::new() };
        let (before, described) = self.open(lease, first, &early).await?;
        let mut described = is_early.then_some(described);
        let mut rows = Vec::with_capacity(self.statements.len());
        for (index, part) in parts.iter().enumerate() {
            let is_last = index + 1 == parts.len();
            let texts = self.texts_to_describe(part);
            let answers = match described.take() {
                Some(answers) => answers,
                None => {
                    self.check_time()?;
                    let client = &lease.session().client;
                    if self.is_sequential && !texts.is_empty() {
                        // Only the first statement of such a part is described.
                        vec![infer_or_declare(client, part[0].text, part[0].parameters).await]
                    } else {
                        Description::fetch_all(client, &texts).await
                    }
                }
            };
            let bound = self.bind(lease, part, &texts, answers).await?;
            self.check_time()?;
            let session: &Session = lease.session();
            let client = &session.client;
            let all: Vec<_> = part.iter().zip(&bound).collect();
            let has_lone = all.iter().any(|one| self.runs_alone(one));
            if let Some(closing) = closing.filter(|_| is_last && !has_lone) {
                let restore = before.text();
                let closing = closing.text();
                let mut requests = requests(client, &all);
                requests.push(Box::pin(session.clean_up(&restore)));
                requests.push(internal_batch(client, &closing));
                rows.extend(pipeline(requests).await);
                return Ok(StatementResults::of(rows, self.statements.len(), before));
            }
            for group in all.chunk_by(|a, b| !self.runs_alone(a) && !self.runs_alone(b)) {
                self.check_time()?;
                match group {
                    [(statement, executions)] if self.call.wants_rows(statement.text) => {
                        rows.push(self.deliver_rows(client, statement, executions).await?);
                    }
                    _ => rows.extend(pipeline(requests(client, group)).await),
                }
                // Once one statement has failed, all later ones would fail too.
                if rows.last().is_some_and(Result::is_err) {
                    return Ok(StatementResults { rows, closed: None, before });
                }
            }
        }
        Ok(StatementResults { rows, closed: None, before })
    }

    /// Splits the statements wherever one cannot be described until the preceding ones have run.
    /// Returns at least one part.
    fn parts(&self) -> Vec<&'a [Statement<'a>]> {
        let (mut parts, mut start, mut has_changed) = (Vec::new(), 0, false);
        for (index, statement) in self.statements.iter().enumerate() {
            if has_changed && self.is_described(statement) {
                parts.push(&self.statements[start..index]);
                (start, has_changed) = (index, false);
            }
            has_changed |= self.is_sequential || may_affect_later_statements(statement.text);
        }
        parts.push(&self.statements[start..]);
        parts
    }

    /// Returns the distinct statement texts in a part that need describing.
    fn texts_to_describe(&self, part: &[Statement<'a>]) -> Vec<&'a str> {
        let mut seen = HashSet::new();
        let texts = part.iter().filter(|it| self.is_described(it)).map(|it| it.text);
        texts.filter(|text| seen.insert(*text)).collect()
    }

    /// Binds the values of a part, using the descriptions of its `texts`.
    async fn bind(
        &self,
        lease: &mut Lease,
        part: &[Statement<'a>],
        texts: &[&str],
        answers: Vec<Result<Description, Error>>,
    ) -> Result<Vec<Executions<'a>>, AttemptError> {
        let descriptions = all_or_root_error(answers).map_err(|(index, error)| {
            let index = part.iter().position(|it| it.text == texts[index]).unwrap_or(0);
            self.describing_failed(lease, part, index, &error)
        })?;
        let by_text: HashMap<&str, &Description> =
            texts.iter().copied().zip(&descriptions).collect();
        let is_direct = lease.session().is_direct;
        let (mut bound, mut declarations) =
            (Vec::with_capacity(part.len()), Declarations::default());
        for (index, statement) in part.iter().enumerate() {
            let executions = match by_text.get(statement.text) {
                Some(description) => {
                    let (client, rows) =
                        (&lease.session().client, value_rows(statement, description));
                    let declared =
                        declarations.describe(client, statement.text, description, &rows).await;
                    let declared =
                        declared.map_err(|it| self.describing_failed(lease, part, index, &it))?;
                    Executions::bind(statement, description, &declared, is_direct)
                }
                None => Executions::without_description(statement).ok_or_else(|| {
                    "has parameters whose types the server did not describe".to_owned()
                }),
            };
            let reject = |reason: String| AttemptError::Refused(statement.failed(reason));
            bound.push(executions.map_err(reject)?);
        }
        Ok(bound)
    }

    /// The error for a statement of a part that the server could not describe.
    fn describing_failed(
        &self,
        lease: &mut Lease,
        part: &[Statement<'a>],
        index: usize,
        error: &Error,
    ) -> AttemptError {
        if is_lost(error) {
            return AttemptError::Disconnected(describe(error));
        }
        let reason = failed(&part[index], error);
        let may_declare = !self.is_sequential && is_inference_error(error);
        if index == 0 && !may_declare || is_contention(error) {
            AttemptError::Refused(reason).or_blocked(self.is_short_wait_timeout(lease, error))
        } else {
            // A trigger fired by an earlier statement may create an object that this one needs.
            AttemptError::Outdated(reason)
        }
    }

    /// Whether nothing may be pipelined after this statement.
    fn runs_alone(&self, (statement, executions): &(&Statement<'_>, &Executions<'_>)) -> bool {
        executions.is_batch() || self.call.wants_rows(statement.text)
    }

    /// Begins the transaction. If locks are held, writes and checks the fencing tokens and locks
    /// their rows. Describes the `early` statements in the same round trip.
    async fn open(
        &self,
        lease: &mut Lease,
        first: Option<&str>,
        early: &[&str],
    ) -> Result<(SessionSnapshot, Vec<Result<Description, Error>>), AttemptError> {
        lease.mark_dirty();
        let left = self.left();
        let session = lease.session();
        // `FORGET_IDS` takes a snapshot, after which the isolation level cannot be set. Chaining
        // begins a new transaction, and keeps a pooler's session.
        let chooses_modes = self.statements.iter().any(|it| may_choose_modes(it.text));
        let chain = if chooses_modes { "COMMIT AND CHAIN;" } else { "" };
        let (timeouts, short_waits) = (session.timeouts(left), session.short_waits(left));
        let forget = if self.forgets_ids(session) { FORGET_IDS } else { "" };
        // Nor can the isolation level be set after a savepoint.
        let keep = if chooses_modes { "" } else { session.keeping_timeouts() };
        let own_path = &session.client.own_path;
        let settings = format!("{forget};{chain}{own_path};{timeouts};{short_waits}{keep}{SHOW}");
        let is_fenced = !self.fences.is_empty();
        // A pooler may lose the response to a message that is pipelined after a commit, so the
        // transactions that precede this one share their message with its BEGIN.
        let first = first.map(|text| format!("BEGIN;{own_path};{text};COMMIT;"));
        let mut begin = first.unwrap_or_default();
        if is_fenced {
            begin.push_str(&fencing::raise(
                self.fences,
                Flush::WithPrepare,
                rounded(left),
                own_path,
            ));
        }
        begin.push_str(self.begin);
        let read = is_fenced.then(|| fencing::read(self.fences, true));
        let texts = [Some(&begin), Some(&settings), read.as_ref()];
        let client = &lease.session().client;
        let internal_batch = texts.iter().flatten();
        let requests = internal_batch.map(|text| -> Request<'_, Vec<SimpleQueryMessage>> {
            Box::pin(client.simple_query(text))
        });
        let mut answers = Vec::with_capacity(texts.len());
        let (all, described) =
            join(pipeline(requests.collect()), Description::fetch_all(client, early)).await;
        for (index, answer) in all.into_iter().enumerate() {
            match answer {
                Ok(answer) => answers.push(answer),
                // One of the fencing token statements failed. The transaction may be open.
                Err(error) if is_fenced && index != 1 && !is_lost(&error) => {
                    return Err(not_kept(
                        &error,
                        explain(&error, fencing::describe_failure(&error)),
                    ));
                }
                Err(error) => return Err(begin_failed(&error)),
            }
        }
        if let (Some(_), Some(tokens)) = (&read, answers.last()) {
            fencing::check(tokens, self.fences).map_err(AttemptError::conflict)?;
            fencing::check_count(rows_of(tokens).count(), self.fences)?;
        }
        Ok((SessionSnapshot::read(lease.session(), left, answers.iter().flatten()), described))
    }

    /// Executes a statement, and passes the rows that it returns to the caller.
    async fn deliver_rows(
        &self,
        client: &Client,
        statement: &Statement<'_>,
        executions: &Executions<'_>,
    ) -> Result<Result<u64, Error>, AttemptError> {
        match returning::query(client, executions, usize::MAX).await {
            Ok((touched, rows)) => {
                self.call.deliver_result(statement.operation, touched, rows);
                Ok(Ok(touched))
            }
            Err(ReadError::Failed(error)) => Ok(Err(error)),
            Err(ReadError::Unreadable(reason)) => {
                Err(AttemptError::Refused(statement.failed(reason)))
            }
        }
    }

    /// Whether a retry that describes each statement first may succeed, or at least give a better
    /// error.
    pub(super) fn is_outdated(&self, error: &Error) -> bool {
        // The server reports a wrong number of parameters as a protocol violation.
        let is_by_count = error.code() == Some(&SqlState::PROTOCOL_VIOLATION);
        !self.is_sequential && (is_by_count || is_inference_error(error) || is_stale_plan(error))
    }
}

/// Builds one request per statement.
fn requests<'r>(
    client: &'r Client,
    statements: &[(&Statement<'_>, &'r Executions<'_>)],
) -> Vec<Request<'r, u64>> {
    let requests = statements
        .iter()
        .map(|&(_, executions)| -> Request<'r, u64> { Box::pin(executions.execute(client)) });
    requests.collect()
}

/// The session settings that a statement may change, as they were when the transaction began.
#[derive(Debug, Default)]
pub struct SessionSnapshot {
    is_direct: bool,
    timeouts: String,
    path: String,
    role: String,
}

/// The SQL from whose results a [`SessionSnapshot`] is read. PostgreSQL takes no data snapshot for
/// SHOW, so a later statement can still set the isolation level.
pub(super) const SHOW: &str = "SHOW search_path;SHOW role";

impl SessionSnapshot {
    /// Reads the snapshot from the results of [`SHOW`].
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

    /// Restores the settings and runs the closing batch, in one round trip.
    pub(super) async fn close(&self, session: &Session, closing: &str) -> Result<(), Error> {
        let restore = self.text();
        let (restore, closed) =
            join(session.clean_up(&restore), session.client.batch_execute(closing)).await;
        restore.and(closed)
    }

    /// Returns SQL that restores the settings. Deferred constraints are checked first, while the
    /// statements' settings still apply. A direct session has no custom settings, so all are reset,
    /// whereas a pooler may have made some.
    fn text(&self) -> String {
        let (path, role) = (literal(&self.path), literal(&self.role));
        let settings = if self.is_direct {
            format!("{RESET_SETTINGS};{KEEP_ALIVE}")
        } else {
            format!(
                "SET LOCAL client_encoding = 'UTF8';SELECT set_config('search_path', {path}, \
                 false) WHERE current_setting('search_path') <> {path}"
            )
        };
        format!(
            "SET CONSTRAINTS ALL IMMEDIATE;SET SESSION AUTHORIZATION DEFAULT;SET ROLE {role};\
             {settings};{UNLOCK};{}",
            self.timeouts
        )
    }
}

/// The error for when nothing has run, so the attempt can be retried on another connection.
fn begin_failed(error: &Error) -> AttemptError {
    AttemptError::Disconnected(format!("could not begin the transaction: {}", describe(error)))
}

/// Rolls back, and marks the lease clean if that succeeds.
pub(super) async fn roll_back(lease: &mut Lease) {
    if lease.session().clean_up(ROLLBACK_AND_UNLOCK).await.is_ok() {
        lease.mark_clean();
    }
}

/// Whether the cause was a lock, a deadlock or a timeout, which running an earlier statement first
/// would not fix.
fn is_contention(error: &Error) -> bool {
    let codes =
        [SqlState::LOCK_NOT_AVAILABLE, SqlState::QUERY_CANCELED, SqlState::T_R_DEADLOCK_DETECTED];
    error.code().is_some_and(|code| codes.contains(code))
}

/// Whether a prepared statement is out of date or no longer exists on the server.
pub(super) fn is_stale_plan(error: &Error) -> bool {
    let is_changed = |db: &DbError| db.routine() == Some("RevalidateCachedQuery");
    error.code() == Some(&SqlState::INVALID_SQL_STATEMENT_NAME)
        || error.as_db_error().is_some_and(is_changed)
}

/// Whether the connection was lost, with or without an error from the server.
pub(super) fn is_lost(error: &Error) -> bool {
    is_fatal(error) || error.as_db_error().is_none()
}

/// Whether the server closed the connection with this error.
pub(super) fn is_fatal(error: &Error) -> bool {
    error.as_db_error().is_some_and(|db| db.parsed_severity() != Some(Severity::Error))
}

/// The error message for a failed statement.
pub(super) fn failed(statement: &Statement<'_>, error: &Error) -> Explanation {
    statement.failed(explain(error, format!("failed: {}", describe(error))))
}

/// Adds the cause of an error to a message that describes it.
pub(super) fn explain(error: &Error, message: String) -> Explanation {
    let of_server = |db: &DbError| Failure::of_server(Some(db.code().code()), None, db.message());
    Explanation::new(message, error.as_db_error().map_or(FailureKind::Outage.into(), of_server))
}
