//! Prepares a transaction in Redis. `scripts/prepare.lua` validates and stages it, and this module
//! interprets the response.
//!
//! Invariants: the store only votes to abort if the server kept nothing; it only votes to commit
//! once the prepared transaction is as durable as the server's settings allow.

use crate::base::failpoint;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::lock::{Fence, LockMode};
use crate::model::outcome::Vote;
use crate::participants::PrepareCall;
use crate::protocol::fence::{self, Refusal};

use super::connection::CallError;
use super::operation::ScriptOperation;
use super::scope::Scope;
use super::script::{Script, ScriptCall, ScriptResponse};
use super::{Inner, deadline};

/// Handles a prepare, and returns the vote.
pub(super) async fn vote(inner: &Inner, call: &PrepareCall) -> Vote {
    let Some(scope) = inner.scope() else {
        return Vote::Unreachable { reason: inner.unattached().into() };
    };
    let operations: Result<Vec<ScriptOperation<'_>>, String> = call
        .operations()
        .map(|operation| ScriptOperation::read(operation, &inner.prefix))
        .collect();
    let operations = match operations {
        Ok(operations) if operations.is_empty() => return Vote::ReadOnly,
        Ok(operations) => operations,
        Err(reason) => return abort(reason),
    };
    failpoint::hit("store_prepare", scope.store.as_str());
    let by = deadline(call.timeout);
    let vote = match inner.connection.run(&script_call(&scope, call, &operations), by).await {
        Ok(words) => read(&words, call, &operations),
        Err(CallError::Refused(reason)) => abort(Explanation::new(reason, FailureKind::Outage)),
        Err(CallError::Unreachable(reason)) => Vote::Unreachable { reason: reason.into() },
        Err(CallError::Failed(reason) | CallError::Denied(reason)) => {
            Vote::Unknown { reason: Explanation::new(reason, FailureKind::Rejected) }
        }
        Err(CallError::Lost(reason)) => Vote::Unknown { reason: reason.into() },
    };
    let has_written = match vote {
        Vote::Commit => true,
        Vote::ReadOnly => !call.fences.is_empty(),
        _ => false,
    };
    if has_written && let Err(reason) = inner.connection.wait_until_durable(by).await {
        return Vote::Unknown { reason: reason.into() };
    }
    if vote == Vote::Commit {
        failpoint::hit("store_staged", scope.store.as_str());
    }
    vote
}

fn abort(reason: impl Into<Explanation>) -> Vote {
    Vote::Abort { reason: reason.into() }
}

/// Builds the script's arguments.
fn script_call(
    scope: &Scope,
    call: &PrepareCall,
    operations: &[ScriptOperation<'_>],
) -> ScriptCall {
    let mut script_call = ScriptCall::new(Script::Prepare, scope);
    script_call.text(call.id()).text(scope.holder(call.id())).text(call.fences.len());
    for Fence { resource, mode, token } in call.fences.iter() {
        let against = LockMode::ALL.into_iter().filter(|other| !mode.is_compatible_with(*other));
        let against: Vec<&str> = against.map(LockMode::as_str).collect();
        script_call
            .text(resource)
            .text(mode)
            .text(format_args!("{token:020}"))
            .text(against.join(","));
    }
    script_call.text(operations.len());
    for operation in operations {
        operation.add_to(&mut script_call);
    }
    script_call
}

fn read(words: &ScriptResponse, call: &PrepareCall, operations: &[ScriptOperation<'_>]) -> Vote {
    match (words.text(0).as_str(), words.of(1, operations)) {
        ("commit", _) => Vote::Commit,
        ("read_only", _) => Vote::ReadOnly,
        ("held", Some(operation)) => abort(operation.held_by(&words.text(2))),
        ("check", Some(operation)) => {
            call.report_failed_check(operation.id());
            abort(operation.check_failed(&words.text(2)))
        }
        ("forbidden", Some(operation)) => {
            abort(Explanation::from(operation.forbidden()).of_operation(operation.id()))
        }
        ("outdated", _) => outdated_token(words, &call.fences),
        ("conflict", _) => abort(Explanation::conflict(describe_conflict(words))),
        ("prepared", _) => call.already_prepared(),
        ("committed", _) => call.committed_before(),
        ("aborted", _) => {
            let text = format!("the transaction '{}' was already aborted in this store", call.id());
            abort(Explanation::conflict(text))
        }
        _ => unexpected_response(words),
    }
}

fn unexpected_response(words: &ScriptResponse) -> Vote {
    let reason = format!("unexpected response '{}' from the server", words.text(0));
    Vote::Unknown { reason: reason.into() }
}

/// Rejects a stale token, with the same message as the other stores.
fn outdated_token(words: &ScriptResponse, fences: &[Fence]) -> Vote {
    let mode = LockMode::parse(&words.text(2));
    let newer = words.text(3).parse().ok();
    let (Some(fence), Some(newer_mode), Some(newer)) = (words.of(1, fences), mode, newer) else {
        return unexpected_response(words);
    };
    let (resource, mode, token) = (fence.resource.clone(), fence.mode, fence.token);
    let refusal = Refusal { resource, mode, token, standing_mode: newer_mode, standing: newer };
    abort(Explanation::conflict(refusal.to_string()))
}

/// Describes the prepared transaction that holds a conflicting lock.
fn describe_conflict(words: &ScriptResponse) -> String {
    use crate::model::lock::ResourceId;
    let resource = ResourceId::new(&words.text(1)).ok();
    let mode = LockMode::parse(&words.text(2));
    let token = words.text(3).parse().ok();
    let holder = words.text(4);
    match (resource, mode, token) {
        (Some(resource), Some(mode), Some(token)) => {
            fence::describe_conflict(&Fence { resource, mode, token }, &holder)
        }
        _ => {
            format!("the prepared transaction '{holder}' holds a lock that this transaction needs")
        }
    }
}
