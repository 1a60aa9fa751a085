//! The messages between a lock server and its clients, sent over a socket as JSON lines.
//!
//! The client sends the first message, which includes its protocol version. A malformed line closes
//! the connection.

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc::UnboundedReceiver;

use super::directory::Process;
use crate::base::system::{LocalReadHalf, LocalWriteHalf};
use crate::locks::{Grant, LockError, LockId, LockInfo, LockRequest, WaitForGraph};
use crate::model::lock::{LockMode, RequesterId, ResourceId};

/// Increment this when an older version would not understand a message.
pub(super) const VERSION: u32 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Operation {
    /// Acquires all of these locks or none.
    Acquire(Vec<LockRequest>),
    Release {
        lock_id: LockId,
        requester: RequesterId,
    },
    ReleaseAll {
        requester: RequesterId,
    },
    ReleaseOrphaned {
        requester: RequesterId,
        only: Option<HashSet<LockId>>,
    },
    Renew {
        lock_id: LockId,
        lease: Duration,
    },
    Downgrade {
        lock_id: LockId,
        requester: RequesterId,
        mode: LockMode,
    },
    Status {
        resource: Option<ResourceId>,
    },
    Waits,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Output {
    Granted(Vec<Grant>),
    #[serde(rename = "Truth")]
    Boolean(bool),
    Count(usize),
    Changed(Option<Grant>),
    Infos(Vec<LockInfo>),
    Waits(WaitForGraph),
}

pub(super) type Answer = Result<Output, LockError>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ClientMessage {
    Hello {
        version: u32,
        process: Process,
        /// Locks granted by an earlier server that the client still holds.
        held: Vec<LockRequest>,
    },
    #[serde(rename = "Question")]
    Operation {
        number: u64,
        #[serde(rename = "question")]
        operation: Operation,
    },
    Cancel {
        number: u64,
    },
    /// Releases locks that were granted after their request had been abandoned.
    GiveBack {
        lock_ids: Vec<LockId>,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ServerMessage {
    Welcome {
        /// The server's process id, for error messages.
        process: u32,
        /// The new grant for each lock that the client held, or `None` if another process now holds
        /// it.
        held: Vec<Option<Grant>>,
    },
    Refused {
        reason: String,
    },
    Answer {
        number: u64,
        answer: Answer,
    },
    Lost {
        lock_id: LockId,
        requester: RequesterId,
        reason: String,
    },
}

const WRITE_BATCH_BYTES: usize = 64 << 10;

/// What is written to the socket in one piece.
pub(super) trait Lines {
    fn write(&self, bytes: &mut Vec<u8>) -> serde_json::Result<()>;
}

impl Lines for ServerMessage {
    fn write(&self, bytes: &mut Vec<u8>) -> serde_json::Result<()> {
        write_line(self, bytes)
    }
}

impl Lines for Vec<ClientMessage> {
    fn write(&self, bytes: &mut Vec<u8>) -> serde_json::Result<()> {
        self.iter().try_for_each(|message| write_line(message, bytes))
    }
}

fn write_line(message: &impl Serialize, bytes: &mut Vec<u8>) -> serde_json::Result<()> {
    serde_json::to_writer(&mut *bytes, message)?;
    bytes.push(b'\n');
    Ok(())
}

/// Writes messages from a channel until the channel or the connection closes.
pub(super) async fn write_messages<T: Lines>(
    mut out: LocalWriteHalf<'_>,
    messages: &mut UnboundedReceiver<T>,
) {
    let mut bytes = Vec::new();
    while let Some(message) = messages.recv().await {
        let mut next = Some(message);
        while let Some(message) = next {
            if message.write(&mut bytes).is_err() {
                return;
            }
            next = if bytes.len() < WRITE_BATCH_BYTES { messages.try_recv().ok() } else { None };
        }
        if out.write_all(&bytes).await.is_err() {
            return;
        }
        bytes.clear();
    }
}

pub(super) async fn read_message<T: DeserializeOwned>(
    from: &mut BufReader<LocalReadHalf<'_>>,
    line: &mut Vec<u8>,
) -> io::Result<T> {
    line.clear();
    if from.read_until(b'\n', line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    serde_json::from_slice(line).map_err(io::Error::other)
}
