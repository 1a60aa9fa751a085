//! A bounded queue with one consumer task, which other tasks can also drain.

use std::collections::VecDeque;
use std::sync::Mutex;

use tokio::sync::Notify;

use crate::base::sync::lock;

pub(in crate::consensus::raft) struct Queue<T> {
    waiting: Mutex<VecDeque<T>>,
    bound: usize,
    pushed: Notify,
}

impl<T> Queue<T> {
    pub(super) fn new(bound: usize) -> Self {
        Self { waiting: Mutex::default(), bound, pushed: Notify::new() }
    }

    /// Adds an item, unless `refuse` returns an error or the queue is full (error `None`). `refuse`
    /// runs under the lock, so if its condition is set before the queue is drained, no item is left
    /// behind.
    pub(super) fn push<E>(
        &self,
        item: T,
        refuse: impl FnOnce() -> Option<E>,
    ) -> Result<(), (T, Option<E>)> {
        let mut waiting = lock(&self.waiting);
        if let Some(error) = refuse() {
            return Err((item, Some(error)));
        }
        if waiting.len() >= self.bound {
            return Err((item, None));
        }
        waiting.push_back(item);
        drop(waiting);
        self.pushed.notify_one();
        Ok(())
    }

    pub(super) async fn ready(&self) {
        while lock(&self.waiting).is_empty() {
            self.pushed.notified().await;
        }
    }

    pub(super) fn take_while(&self, mut fits: impl FnMut(&T) -> bool) -> Vec<T> {
        let (mut waiting, mut taken) = (lock(&self.waiting), Vec::new());
        while waiting.front().is_some_and(&mut fits) {
            taken.extend(waiting.pop_front());
        }
        taken
    }

    pub(super) fn drain(&self) -> Vec<T> {
        lock(&self.waiting).drain(..).collect()
    }
}
