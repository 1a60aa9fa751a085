//! Streams a backup to a client in parts. Each part is produced once the previous one has been
//! consumed.
//!
//! Invariants: a node sends one backup at a time. A client that stops requesting parts holds the
//! archive only for a limited time.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::ClusterBackup;
use crate::base::sync::lock;
use crate::consensus::raft::node::Inner;

/// The size of a part.
const PART_BYTES: usize = 4 << 20;
/// How long to wait for the client to fetch a part.
const PART_TIMEOUT: Duration = Duration::from_secs(120);

/// A part. An empty part marks the end.
type Part = Result<Vec<u8>, String>;

/// A backup that a client is fetching in parts.
pub(in crate::consensus::raft) struct BackupStream {
    number: u64,
    parts: mpsc::Receiver<Part>,
}

/// Returns the backup's number and its next part. If `number` is `None`, starts a new backup.
pub(in crate::consensus::raft) async fn next_part(
    inner: &Inner,
    number: Option<u64>,
) -> Result<(u64, Vec<u8>), String> {
    let mut stream = match number {
        None => begin(inner).await?,
        Some(number) => {
            let current = lock(&inner.backup).take_if(|current| current.number == number);
            current.ok_or(
                "this backup was interrupted because another client started one; run the backup \
                 again",
            )?
        }
    };
    let part = stream
        .parts
        .recv()
        .await
        .ok_or("the backup timed out waiting for the client; restart the backup")??;
    let number = stream.number;
    if !part.is_empty() {
        *lock(&inner.backup) = Some(stream);
    }
    Ok((number, part))
}

async fn begin(inner: &Inner) -> Result<BackupStream, String> {
    let number = getrandom::u64().map_err(|error| error.to_string())?;
    let backup = ClusterBackup::of_node(inner).await?;
    let (parts, received) = mpsc::channel(1);
    let mut sender = PartSender { parts, runtime: Handle::current() };
    // The task exits when the backup is complete or the client stops fetching parts.
    drop(tokio::task::spawn_blocking(move || {
        let written = backup.write(&mut BufWriter::with_capacity(PART_BYTES, &mut sender));
        drop(backup);
        drop(sender.send(written.map(|()| Vec::new()).map_err(|error| error.to_string())));
    }));
    Ok(BackupStream { number, parts: received })
}

struct PartSender {
    parts: mpsc::Sender<Part>,
    runtime: Handle,
}

impl PartSender {
    fn send(&self, part: Part) -> io::Result<()> {
        let sent = self.runtime.block_on(self.parts.send_timeout(part, PART_TIMEOUT));
        sent.map_err(|_| {
            io::Error::other("the client stopped fetching the backup; restart the backup")
        })
    }
}

impl Write for PartSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(PART_BYTES)];
        if !part.is_empty() {
            self.send(Ok(part.to_vec()))?;
        }
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
