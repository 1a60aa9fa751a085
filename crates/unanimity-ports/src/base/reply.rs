//! `Reply` is the callback for one call. The response can be sent from any thread.
//!
//! Invariant: the callback runs exactly once, either with the response or, if the reply is dropped,
//! with the value that represents a lost response.

use std::sync::mpsc::{RecvError, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::sync::lock;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::step::StepAnswer;

type Callback<T> = Box<dyn FnOnce(T) + Send>;

/// A callback that receives one response.
pub struct Reply<T: Lost>(Option<Callback<T>>);

/// A response type that can represent a lost response.
pub trait Lost {
    /// The value that represents a lost response.
    fn lost() -> Self;
}

/// Implements [`Lost`] for results with this error, which other crates cannot do directly.
pub trait LostError {
    /// The error that represents a lost response.
    fn lost() -> Self;
}

impl<T, E: LostError> Lost for Result<T, E> {
    fn lost() -> Self {
        Err(E::lost())
    }
}

impl<T: Lost> Reply<T> {
    /// Creates a reply that calls `callback` with the response.
    pub fn new(callback: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Some(Box::new(callback)))
    }

    /// Returns a reply for another call, whose response is converted and forwarded to this reply.
    pub fn from_answer<U: Lost>(self, convert: impl FnOnce(U) -> T + Send + 'static) -> Reply<U>
    where
        T: 'static,
    {
        Reply::new(move |answer| self.send(convert(answer)))
    }

    /// Sends the response.
    pub fn send(mut self, answer: T) {
        if let Some(callback) = self.0.take() {
            callback(answer);
        }
    }
}

impl<T: 'static, E: 'static> Reply<Result<T, E>>
where
    Result<T, E>: Lost,
{
    /// Returns a reply for a preceding call. Its error is forwarded, and its value goes to `next`.
    pub fn after<U>(self, next: impl FnOnce(U, Self) + Send + 'static) -> Reply<Result<U, E>>
    where
        Result<U, E>: Lost,
    {
        Reply::new(move |answer: Result<U, E>| match answer {
            Ok(value) => next(value, self),
            Err(error) => self.send(Err(error)),
        })
    }
}

impl<T: Lost> Drop for Reply<T> {
    fn drop(&mut self) {
        if let Some(callback) = self.0.take() {
            callback(T::lost());
        }
    }
}

/// Makes a call and awaits its response. If the caller stops waiting, the response is ignored.
pub async fn answer_of<T: Lost + Send + 'static>(call: impl FnOnce(Reply<T>)) -> T {
    let (sender, answer) = tokio::sync::oneshot::channel();
    call(Reply::new(move |answer| drop(sender.send(answer))));
    answer.await.unwrap_or_else(|_| T::lost())
}

/// Returns a reply, and a receiver that blocks until its response arrives.
pub fn channel<T: Lost + Send + 'static>() -> (Reply<T>, Receiver<T>) {
    let slot = Arc::new(Slot { state: Mutex::new(State::Empty), filled: Condvar::new() });
    let receiver = Receiver(Arc::clone(&slot));
    let reply = Reply::new(move |answer| {
        *lock(&slot.state) = State::Full(answer);
        slot.filled.notify_all();
    });
    (reply, receiver)
}

/// Receives one response, like the receiver of `std::sync::mpsc`, whose code is many times larger
/// for each type.
pub struct Receiver<T>(Arc<Slot<T>>);

struct Slot<T> {
    state: Mutex<State<T>>,
    filled: Condvar,
}

enum State<T> {
    Empty,
    Full(T),
    Taken,
}

impl<T> Receiver<T> {
    /// Waits for the response. Fails if it has already been received.
    pub fn recv(&self) -> Result<T, RecvError> {
        let waited = self.0.filled.wait_while(lock(&self.0.state), State::is_empty);
        waited.unwrap_or_else(PoisonError::into_inner).take().map_err(|_| RecvError)
    }

    /// Like [`Self::recv`], with a time limit.
    pub fn recv_timeout(&self, limit: Duration) -> Result<T, RecvTimeoutError> {
        let waited = self.0.filled.wait_timeout_while(lock(&self.0.state), limit, State::is_empty);
        waited.unwrap_or_else(PoisonError::into_inner).0.take()
    }
}

impl<T> State<T> {
    fn is_empty(&mut self) -> bool {
        matches!(self, Self::Empty)
    }

    fn take(&mut self) -> Result<T, RecvTimeoutError> {
        if self.is_empty() {
            return Err(RecvTimeoutError::Timeout);
        }
        match std::mem::replace(self, Self::Taken) {
            Self::Full(answer) => Ok(answer),
            _ => Err(RecvTimeoutError::Disconnected),
        }
    }
}

/// The message for a lost response.
pub const LOST: &str = "the store dropped the request without responding";

impl Lost for Vote {
    fn lost() -> Self {
        Self::Unknown { reason: LOST.into() }
    }
}

impl Lost for Acknowledgement {
    fn lost() -> Self {
        Self::Unknown { message: LOST.into() }
    }
}

impl Lost for StepAnswer {
    fn lost() -> Self {
        Self::Unknown { message: LOST.into() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_reply_answers_once_and_a_dropped_one_says_unknown() {
        let (sender, answers) = mpsc::channel();
        let other = sender.clone();
        Reply::new(move |vote: Vote| sender.send(vote).unwrap()).send(Vote::Commit);
        drop(Reply::new(move |vote: Vote| other.send(vote).unwrap()));
        assert_eq!(answers.recv(), Ok(Vote::Commit));
        assert!(matches!(answers.recv(), Ok(Vote::Unknown { .. })));
        assert!(answers.recv().is_err());
    }

    #[test]
    fn a_channel_delivers_its_response_once() {
        let (reply, receiver) = channel();
        assert_eq!(receiver.recv_timeout(Duration::ZERO), Err(RecvTimeoutError::Timeout));
        let sender = std::thread::spawn(move || reply.send(Vote::Commit));
        assert_eq!(receiver.recv_timeout(Duration::MAX), Ok(Vote::Commit));
        assert_eq!(receiver.recv(), Err(RecvError));
        sender.join().unwrap();
        let (reply, receiver) = channel();
        drop(reply);
        assert!(matches!(receiver.recv(), Ok(Vote::Unknown { .. })));
    }
}
