//! The messages between a service that is a client and a node, and the node's side of the exchange.
//!
//! A node executes a client's call like a local one, so the guarantees are the same.
//! Invariant: a node of another cluster than the one that the client has met executes nothing.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::decisions::DecisionCall;
use crate::base::reply::answer_of;
use crate::consensus::raft::message;
use crate::consensus::raft::node::Inner;
use crate::consensus::raft::status::{RaftStatus, status_now};
use crate::protocol::replica::StandingDecision;

/// `birth` is that of the cluster that the client has met.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::consensus::raft) enum Request {
    ClientHello { birth: Option<u64> },
    ClientCall { birth: Option<u64>, call: DecisionCall },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    Hello {
        birth: Option<u64>,
        status: Box<RaftStatus>,
    },
    Done {
        birth: Option<u64>,
        decision: Option<Arc<StandingDecision>>,
    },
    /// The call may or may not have taken effect.
    Failed(String),
    OtherCluster,
    /// The response to a message that the node cannot decode.
    Refused(String),
}

impl Request {
    /// Returns `None` for any other message, such as an operator's request.
    pub(in crate::consensus::raft) fn decode(bytes: &[u8]) -> Option<Self> {
        message::decode(bytes).ok().map(|(request, _)| request)
    }
}

pub(in crate::consensus::raft) async fn respond(inner: Arc<Inner>, request: Request) -> Vec<u8> {
    let (Request::ClientHello { birth } | Request::ClientCall { birth, .. }) = &request;
    let is_foreign = birth.zip(inner.birth()).is_some_and(|(expected, own)| expected != own);
    let is_member = inner.has_member(&inner.options.node_id);
    let response = match request {
        _ if is_foreign => Response::OtherCluster,
        Request::ClientHello { .. } => {
            Response::Hello { birth: inner.birth(), status: Box::new(status_now(&inner)) }
        }
        // It would queue the call, and might then join another cluster than the client's.
        Request::ClientCall { .. } if !is_member => {
            Response::Failed("it has not joined the cluster".to_owned())
        }
        Request::ClientCall { call, .. } => {
            match answer_of(|reply| inner.execute(call, reply)).await {
                Ok(decision) => Response::Done { birth: inner.birth(), decision },
                Err(error) => Response::Failed(error.to_string()),
            }
        }
    };
    message::encode(&response, &[])
}
