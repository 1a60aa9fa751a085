//! The identity of a data directory: its format, cluster, node and most recent start.
//!
//! Data from another node or cluster, or in a newer format, is never opened. A Raft node that used
//! another node's votes and log would break the guarantees of both.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::error::RaftError;
use super::incarnation::Incarnation;
use crate::base::system;
use crate::db::private;
use crate::db::segments::Tag;

/// The format version of everything in the directory. It rises with the generation.
const FORMAT: u32 = 2;
pub(super) const NAME: &str = "node.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    format: u32,
    cluster: String,
    node: String,
    /// Version 0.1.0 did not write this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    incarnation: Option<Incarnation>,
    /// See `node::first_contacts`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    first_contacts: BTreeMap<String, Incarnation>,
}

#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

impl Identity {
    pub(super) fn new(cluster: &str, node: &str) -> Self {
        let (cluster, node) = (cluster.to_owned(), node.to_owned());
        Self { format: FORMAT, cluster, node, incarnation: None, first_contacts: BTreeMap::new() }
    }

    /// The tag that marks this node's log segments.
    pub(super) fn tag(&self) -> Tag {
        let mut hasher = Sha256::new();
        hasher.update(self.cluster.as_bytes());
        hasher.update([0]);
        hasher.update(self.node.as_bytes());
        hasher.finalize().into()
    }

    /// Checks that the directory belongs to this node, and claims it if it is empty. A new log
    /// means that earlier votes and entries are lost, so it resets the directory's incarnation.
    pub(super) fn check(&self, folder: &Path, is_log_new: bool) -> Result<(), RaftError> {
        if self.read(folder)?.is_some_and(|found| !is_log_new || found.incarnation.is_none()) {
            return Ok(());
        }
        self.write(folder).map_err(|error| RaftError::io(&folder.join(NAME), error))
    }

    /// Returns the incarnation for this start. `recorded` is the latest one in the node's own log.
    /// If the cluster may not have recorded the previous start, that start's incarnation is reused.
    /// Raises the format, so that no older release opens the directory again.
    pub(super) fn start(
        &self,
        folder: &Path,
        recorded: Option<Incarnation>,
    ) -> Result<Incarnation, RaftError> {
        let found = self.read(folder)?.unwrap_or_else(|| self.clone());
        let next = match (found.incarnation, recorded) {
            (Some(last), Some(recorded)) if recorded.continues(last) => recorded.next(),
            (Some(last), _) if found.format == FORMAT => return Ok(last),
            (Some(last), _) => Ok(last),
            (None, Some(recorded)) => recorded.next(),
            (None, None) => Incarnation::first(),
        };
        let written = next.and_then(|next| {
            Self { format: FORMAT, incarnation: Some(next), ..found }.write(folder)?;
            Ok(next)
        });
        written.map_err(|error| RaftError::io(&folder.join(NAME), error))
    }

    pub(super) fn first_contacts(
        &self,
        folder: &Path,
    ) -> Result<BTreeMap<String, Incarnation>, RaftError> {
        Ok(self.read(folder)?.map_or_default(|found| found.first_contacts))
    }

    pub(super) fn add_first_contact(
        &self,
        folder: &Path,
        id: &str,
        incarnation: Incarnation,
    ) -> Result<(), RaftError> {
        let path = folder.join(NAME);
        let missing = || RaftError::io(&path, io::ErrorKind::NotFound.into());
        let mut found = self.read(folder)?.ok_or_else(missing)?;
        found.first_contacts.insert(id.to_owned(), incarnation);
        found.write(folder).map_err(|error| RaftError::io(&path, error))
    }

    /// Whether the directory has this node's data.
    pub(super) fn is_in(&self, folder: &Path) -> bool {
        self.read(folder).is_ok_and(|found| found.is_some())
    }

    /// Whether a node of this generation has started with the directory.
    pub(super) fn is_current_in(&self, folder: &Path) -> bool {
        self.read(folder).is_ok_and(|found| found.is_some_and(|it| it.format == FORMAT))
    }

    /// Reads the directory's identity. Returns `None` if it has none yet.
    fn read(&self, folder: &Path) -> Result<Option<Self>, RaftError> {
        let path = folder.join(NAME);
        match fs::read_to_string(&path) {
            Ok(text) => self.compare(&path, &text).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(RaftError::io(&path, error)),
        }
    }

    fn compare(&self, path: &Path, text: &str) -> Result<Self, RaftError> {
        let wrong = |message| Err(RaftError::data(path, message));
        let unreadable = |error: serde_json::Error| {
            let hint = super::error::REPLACE_NODE_HINT;
            RaftError::data(path, format!("could not parse the file ({error}); {hint}"))
        };
        let FormatOnly { format } = serde_json::from_str(text).map_err(unreadable)?;
        if format > FORMAT {
            return wrong(format!(
                "format {format} is newer than this version of unanimity supports; install a newer \
                 release. See docs/operate/upgrade.md"
            ));
        }
        match serde_json::from_str::<Self>(text).map_err(unreadable)? {
            found if found.cluster != self.cluster => wrong(format!(
                "the data belongs to cluster {}, but this node is in cluster {}; use a \
                 different data_dir",
                found.cluster, self.cluster
            )),
            found if found.node != self.node => wrong(format!(
                "the data belongs to node {}, but this is node {}; each node needs a separate \
                 data_dir",
                found.node, self.node
            )),
            found => Ok(found),
        }
    }

    fn write(&self, folder: &Path) -> io::Result<()> {
        let text = serde_json::to_vec(self).expect("an identity always serializes to JSON");
        write_durably(folder, NAME, |file| file.write_all(&text))
    }
}

/// Writes a file atomically and durably.
pub(super) fn write_durably(
    folder: &Path,
    name: &str,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let (draft, path) = (folder.join(format!("{name}.new")), folder.join(name));
    let mut file = private::create(&draft, None)?;
    fill(&mut file)?;
    file.sync_all()?;
    fs::rename(&draft, path)?;
    system::sync_folder(folder)
}
