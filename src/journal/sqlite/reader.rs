//! The query thread, which keeps long queries from delaying commits.
//!
//! An in-memory journal has only the writer's connection, and runs its queries there. Invariant:
//! every job either runs or has its reply dropped.

use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};

use rusqlite::Connection;

use super::queue::Job;
use crate::base::sync::join_unless_current;

/// Runs queries.
pub(super) struct Reader {
    thread: Option<(Sender<Job>, JoinHandle<()>)>,
}

impl Reader {
    /// Runs queries on the writer's connection.
    pub(super) fn inline() -> Self {
        Self { thread: None }
    }

    /// Runs queries on a dedicated thread.
    pub(super) fn spawn(connection: Connection) -> std::io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let thread =
            thread::Builder::new().name("unanimity-journal-read".to_owned()).spawn(move || {
                for job in queue {
                    job(&connection);
                }
            })?;
        Ok(Self { thread: Some((jobs, thread)) })
    }

    /// Runs a job. Falls back to `connection` if there is no thread or it has exited.
    pub(super) fn run(&self, connection: &Connection, job: Job) {
        let job = match &self.thread {
            None => job,
            Some((jobs, _)) => match jobs.send(job) {
                Ok(()) => return,
                Err(mpsc::SendError(job)) => job,
            },
        };
        job(connection);
    }

    /// Runs the queued jobs, then stops the thread.
    pub(super) fn close(&mut self) {
        if let Some((jobs, thread)) = self.thread.take() {
            drop(jobs);
            join_unless_current(thread);
        }
    }
}
