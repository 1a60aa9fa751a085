//! `Reply` is the callback for one call. The response can be sent from any thread.
//!
//! Invariant: the callback runs exactly once, either with the response or, if the reply is dropped,
//! with the value that represents a lost response.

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

/// Returns a reply, and a channel that receives its response.
pub fn channel<T: Lost + Send + 'static>() -> (Reply<T>, std::sync::mpsc::Receiver<T>) {
    let (sender, receiver) = std::sync::mpsc::channel();
    (Reply::new(move |answer| drop(sender.send(answer))), receiver)
}

/// The message for a lost response.
pub const LOST: &str = "the store dropped the request without responding";

impl Lost for Vote {
    fn lost() -> Self {
        Self::Unknown { reason: LOST.to_owned() }
    }
}

impl Lost for Acknowledgement {
    fn lost() -> Self {
        Self::Unknown { message: LOST.to_owned() }
    }
}

impl Lost for StepAnswer {
    fn lost() -> Self {
        Self::Unknown { message: LOST.to_owned() }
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
}
