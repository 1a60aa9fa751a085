//! A user's open database transaction whose commit is the decision. A Python method commits it
//! together with the decision row.
//!
//! Invariant: an uncertain result is treated as unknown, and the engine then reads the decision
//! row.

use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use unanimity::base::reply::Reply;
use unanimity::model::ids::{ClusterId, StoreName};
use unanimity::participants::last_resource::{
    DecideAnswer, DecideCall, Enlisted, encode_read_only,
};

use crate::callbacks::call::{Argument, CallReply, Method};
use crate::callbacks::failures;
use crate::threading::bridge::Shared;

/// Wraps a method `(cluster_id, coordination_id, store_name, read_only)`. It returns `"committed"`,
/// `"committed_before"` if there is a COMMIT row, in which case the transaction stays open,
/// `("refused", why, error)` if the transaction definitely rolled back, or `("away", why, error)`
/// if the connection was lost before the commit.
pub(crate) struct EnlistedTransaction(Arc<Method>);

impl EnlistedTransaction {
    pub(crate) fn new(bridge: &Arc<Shared>, callable: Py<PyAny>, store: &StoreName) -> Self {
        let owner = format!("the connection enlisted for '{store}'");
        Self(Method::new(bridge, callable, true, &owner, "commit"))
    }
}

impl Enlisted for EnlistedTransaction {
    fn decide(&self, cluster: &ClusterId, call: DecideCall, reply: Reply<DecideAnswer>) {
        let DecideCall { work, read_only } = call;
        let (cluster, id, store) = (cluster.clone(), work.id().clone(), work.store.clone());
        let read_only = encode_read_only(&read_only, work.attempt);
        let arguments = move |py: Python<'_>| {
            let values = (cluster.as_str(), id.as_str(), store.as_str(), read_only.as_str());
            values.into_pyobject(py).map(Bound::<PyTuple>::unbind)
        };
        let reply = CallReply::Callback(Box::new(move |it| reply.send(decide_answer_of(it))));
        self.0.call_for(work.attachment, Argument::Made(Box::new(arguments)), work.timeout, reply);
    }
}

fn decide_answer_of(answer: Result<&Bound<'_, PyAny>, String>) -> DecideAnswer {
    let answer = match answer {
        Ok(answer) => answer,
        Err(message) => return DecideAnswer::Unknown { message },
    };
    match answer.extract::<String>().as_deref() {
        Ok("committed") => return DecideAnswer::Committed,
        Ok("committed_before") => return DecideAnswer::CommittedBefore,
        _ => {}
    }
    let refusal = answer.extract::<(String, String, Bound<'_, PyAny>)>();
    match refusal.map(|(status, why, error)| (status, failures::of_error(&error, why))) {
        Ok((status, reason)) if status == "refused" => DecideAnswer::Refused { reason },
        Ok((status, reason)) if status == "away" => DecideAnswer::Unreachable { reason },
        _ => DecideAnswer::Unknown {
            message: format!("the enlisted transaction returned an unexpected result: {answer}"),
        },
    }
}
