//! Delivers the steps of a journal move (`journal::moving`) from a client to the log, through any
//! node.
//!
//! This file contains both sides. Client frames are small, so a step is sent in parts, and the node
//! proposes it when the last part arrives. Invariants: a node buffers the parts of only one step,
//! up to a size limit. A step whose outcome is unknown is resent, which the rules in
//! `protocol/replica` allow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::client::{ClientError, RaftClient};
use super::node::Inner;
use super::state_machine::run_blocking;
use super::transport::{PeerAddress, TransportError};
use crate::base::reply::answer_of;
use crate::base::sync::lock;
use crate::cluster::{ClusterError, RemoteCluster};
use crate::protocol::replica::{Answer, Command, MoveState, MoveStep};

/// The size of the parts in which a step is sent.
const PART_BYTES: usize = 60 << 10;
/// The maximum size of a step, chosen to fit in a message between nodes.
const STEP_BYTES_MAX: usize = 48 << 20;
/// How long to retry a step while the cluster is electing a leader or has no majority.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Locates a part within its step.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Part {
    /// The mover's id and the step number.
    step: (u64, u64),
    offset: usize,
    is_last: bool,
}

/// The response to a part.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PartResponse {
    /// The node is waiting for the next part.
    Kept,
    Taken(MoveState),
    /// The step may or may not have been applied. It is safe to resend.
    Failed(String),
    /// The step cannot be applied.
    Refused(String),
}

/// The parts of a step that a node has received so far.
pub(super) struct PartialStep {
    step: (u64, u64),
    bytes: Vec<u8>,
}

/// A cluster, reached through a client and the addresses of its nodes.
pub struct ClusterNodes {
    client: Arc<RaftClient>,
    /// The first node is called, and is moved to the end if the call fails.
    nodes: Vec<PeerAddress>,
    runtime: Handle,
}

impl ClusterNodes {
    /// Calls these nodes on `runtime`. The caller must not itself run on that runtime.
    pub fn new(client: Arc<RaftClient>, nodes: Vec<PeerAddress>, runtime: Handle) -> Self {
        Self { client, nodes, runtime }
    }

    /// Sends a step to the first node.
    async fn send(&self, step: (u64, u64), bytes: &[u8]) -> Result<PartResponse, ClientError> {
        let mut answer = PartResponse::Kept;
        for (number, bytes_of_part) in bytes.chunks(PART_BYTES).enumerate() {
            let offset = number * PART_BYTES;
            let part = Part { step, offset, is_last: offset + bytes_of_part.len() == bytes.len() };
            answer =
                self.client.send_part(&self.nodes[0], part, bytes_of_part, STEP_TIMEOUT).await?;
            if !matches!(answer, PartResponse::Kept) {
                break;
            }
        }
        Ok(answer)
    }
}

impl RemoteCluster for ClusterNodes {
    fn take(&mut self, step: &MoveStep) -> Result<MoveState, String> {
        let bytes = serde_json::to_vec(step).map_err(|error| error.to_string())?;
        let until = Instant::now() + STEP_TIMEOUT;
        let mut unreachable = Vec::new();
        while unreachable.len() < self.nodes.len() {
            match self.runtime.block_on(self.send((step.mover, step.number), &bytes)) {
                Ok(PartResponse::Taken(state)) => return Ok(state),
                Ok(PartResponse::Refused(reason))
                | Err(ClientError::Transport(TransportError::Refused(reason))) => {
                    return Err(reason);
                }
                Err(ClientError::Transport(TransportError::Unreachable(reason))) => {
                    unreachable.push(reason);
                }
                failed if Instant::now() >= until => return Err(give_up_message(failed)),
                _ => {
                    unreachable.clear();
                    std::thread::sleep(RETRY_PAUSE);
                }
            }
            self.nodes.rotate_left(1);
        }
        Err(format!(
            "no node is responding: {}; start the nodes with `unanimity node`, then run this \
             command again",
            unreachable.join("; ")
        ))
    }
}

fn give_up_message(failed: Result<PartResponse, ClientError>) -> String {
    let reason = match failed {
        Ok(PartResponse::Failed(reason)) => reason,
        Ok(other) => format!("unexpected response from a node: {other:?}"),
        Err(error) => error.to_string(),
    };
    format!("{reason}; run this command again when a majority of the nodes is running")
}

/// Buffers a part, and proposes the step once it is complete. Runs on the node.
pub(super) async fn receive(inner: &Inner, part: Part, bytes: &[u8]) -> PartResponse {
    let whole = match add_part(&mut lock(&inner.step), part, bytes) {
        Ok(whole) => whole,
        Err(answer) => return answer,
    };
    let read = move || serde_json::from_slice(&whole).map_err(|error| error.to_string());
    match run_blocking(read).await {
        Ok(step) => {
            propose(inner, step).await.unwrap_or_else(|it| PartResponse::Failed(it.to_string()))
        }
        Err(reason) => PartResponse::Refused(format!(
            "the node could not parse a step of the journal move: {reason}"
        )),
    }
}

/// Returns the complete step if this is its last part, and otherwise the response to the part.
fn add_part(
    kept: &mut Option<PartialStep>,
    part: Part,
    bytes: &[u8],
) -> Result<Vec<u8>, PartResponse> {
    if part.offset == 0 {
        *kept = Some(PartialStep { step: part.step, bytes: Vec::new() });
    }
    let is_next = |it: &mut PartialStep| it.step == part.step && it.bytes.len() == part.offset;
    let Some(mut step) = kept.take_if(is_next) else {
        return Err(PartResponse::Failed(
            "the node is missing earlier parts of this step of the journal move".to_owned(),
        ));
    };
    if part.offset + bytes.len() > STEP_BYTES_MAX {
        return Err(PartResponse::Refused(format!(
            "a step of the journal move exceeds the limit of {STEP_BYTES_MAX} bytes"
        )));
    }
    step.bytes.extend_from_slice(bytes);
    if part.is_last {
        return Ok(step.bytes);
    }
    *kept = Some(step);
    Err(PartResponse::Kept)
}

async fn propose(inner: &Inner, step: MoveStep) -> Result<PartResponse, ClusterError> {
    let commands = vec![Command::Move { step }];
    Ok(match answer_of(|reply| inner.propose(commands, reply)).await?.pop() {
        Some(Answer::Moved(state)) => PartResponse::Taken(state),
        other => PartResponse::Refused(format!(
            "unexpected response to a step of the journal move: {other:?}"
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_made_of_its_own_parts_in_order_up_to_a_limit() {
        let mut kept = None;
        let mut add = |number, offset, is_last, bytes: &[u8]| {
            add_part(&mut kept, Part { step: (7, number), offset, is_last }, bytes)
        };
        assert!(matches!(add(1, 0, false, b"ab"), Err(PartResponse::Kept)));
        assert!(matches!(add(2, 2, true, b"xx"), Err(PartResponse::Failed(_))), "another step");
        assert!(matches!(add(1, 3, true, b"xx"), Err(PartResponse::Failed(_))), "a gap");
        assert_eq!(add(1, 2, true, b"cd").unwrap(), b"abcd");
        assert!(matches!(add(2, 0, false, &vec![0; STEP_BYTES_MAX]), Err(PartResponse::Kept)));
        assert!(matches!(add(2, STEP_BYTES_MAX, true, b"x"), Err(PartResponse::Refused(_))));
    }
}
