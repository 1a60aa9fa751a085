//! Backs up a cluster's state, and restores node data from a backup.
//!
//! Every function blocks with the GIL released, and opens no connection.

use std::fs::File;
use std::io::BufWriter;
use std::path::PathBuf;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::consensus::raft::{BackupFile, ClusterBackup, RaftOptions};

use super::convert::{self, NodeError};
use crate::errors;
use crate::errors::Raise;
use crate::threading::runtime;

/// The cluster name, node id, node addresses and data directory.
type NodeParts = (String, String, Vec<String>, PathBuf);

fn options(py: Python<'_>, parts: NodeParts) -> PyResult<RaftOptions> {
    let (cluster, node, nodes, data_dir) = parts;
    let nodes = convert::addresses(py, &nodes)?;
    let mut options = RaftOptions::new(convert::cluster(py, &cluster)?, &node, nodes);
    options.data_dir = Some(data_dir);
    Ok(options)
}

/// Reads from a backup. Raises if the backup is damaged.
fn read<T: Send>(py: Python<'_>, read: impl FnOnce() -> Result<T, String> + Send) -> PyResult<T> {
    py.detach(read)
        .map_err(|words| errors::config(py, format!("the backup cannot be used: {words}")))
}

/// Summarizes a backup's contents. Raises if the backup is damaged.
#[pyfunction]
pub(crate) fn cluster_backup_facts(py: Python<'_>, file: PathBuf) -> PyResult<Py<PyDict>> {
    let (facts, dict) = (read(py, || BackupFile::open(&file)?.facts())?, PyDict::new(py));
    dict.set_item("cluster", facts.cluster)?;
    dict.set_item("members", facts.members)?;
    dict.set_item("last_applied", facts.last_applied)?;
    dict.set_item("coordinations", facts.coordinations)?;
    dict.set_item("open", facts.open)?;
    dict.set_item("latest", facts.latest.map(|at| at.0))?;
    Ok(dict.unbind())
}

/// Writes a backup file from the data directory of a stopped node.
#[pyfunction]
pub(crate) fn backup_of_node_folder(
    py: Python<'_>,
    node: NodeParts,
    file: PathBuf,
) -> PyResult<()> {
    let (options, runtime) = (options(py, node)?, runtime::handle(None)?);
    let backup = py.detach(|| runtime.block_on(ClusterBackup::of_folder(&options)));
    let backup = backup.map_err(|error| NodeError::from(error).raised(py))?;
    Ok(py.detach(move || backup.write(&mut BufWriter::new(File::create(file)?)))?)
}

/// Writes the data for one node of a new cluster that consists of `members` and starts from the
/// backup's state.
#[pyfunction]
pub(crate) fn begin_cluster_with(
    py: Python<'_>,
    node: NodeParts,
    members: Vec<String>,
    file: PathBuf,
) -> PyResult<()> {
    let (options, backup) = (options(py, node)?, read(py, || BackupFile::open(&file))?);
    let (members, runtime) = (convert::addresses(py, &members)?, runtime::handle(None)?);
    let begun = py.detach(|| runtime.block_on(backup.begin(&options, &members)));
    begun.map_err(|error| NodeError::from(error).raised(py))
}
