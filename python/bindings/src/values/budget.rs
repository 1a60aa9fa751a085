//! Bounds the work of converting values, so that other threads do not wait long for the GIL.
//!
//! On the event loop's thread, the conversion of a large request is aborted, and another thread
//! redoes it in chunks (`coordinator.rs`). Invariant: a value is rejected as too large only if it
//! really exceeds the limit.

use pyo3::prelude::*;

/// The work budget of one chunk, which takes about a millisecond.
const CHUNK: usize = 512 << 10;
/// The cost of one value, excluding its text.
const VALUE: usize = 16;
/// The cost of encoding an object in Python, which takes a few microseconds.
const CALL: usize = 1 << 10;

/// Why a conversion was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LimitExceeded {
    /// It needs more than one chunk.
    Work,
    /// Its JSON form is too large.
    Size,
}

/// The budget for a conversion.
pub(crate) struct Budget {
    /// The work remaining in this chunk.
    remaining: usize,
    /// The total length of the strings in this chunk.
    texts: usize,
    /// The total cost of the Python calls in this chunk.
    calls: usize,
    kind: Kind,
    /// Whether long lists of floats are packed, as in the history of a run.
    pub(crate) packs_floats: bool,
}

enum Kind {
    /// No limit.
    Unlimited,
    /// A single chunk.
    One,
    /// Any number of chunks, up to `bytes_max` bytes of JSON.
    Many { bytes: usize, bytes_max: usize },
}

impl Budget {
    /// For small values, or when no other thread can convert them.
    pub(crate) fn unlimited() -> Self {
        Self {
            remaining: usize::MAX,
            texts: 0,
            calls: 0,
            kind: Kind::Unlimited,
            packs_floats: false,
        }
    }

    /// For the event loop's thread.
    pub(crate) fn one_chunk() -> Self {
        Self { remaining: CHUNK, kind: Kind::One, ..Self::unlimited() }
    }

    /// For a separate thread. `bytes_max` is the journal's size limit.
    pub(crate) fn in_chunks(bytes_max: usize) -> Self {
        Self { kind: Kind::Many { bytes: 0, bytes_max }, ..Self::one_chunk() }
    }

    /// How many more bytes of JSON are allowed, if there is a limit.
    pub(crate) fn bytes_left(&self) -> Option<usize> {
        match self.kind {
            Kind::Many { bytes, bytes_max } => Some(bytes_max.saturating_sub(bytes)),
            _ => None,
        }
    }

    /// Whether other threads run between chunks, and may mutate the objects.
    pub(crate) fn releases_gil(&self) -> bool {
        matches!(self.kind, Kind::Many { .. })
    }

    /// Runs work that does not need the GIL, releasing it if the conversion is chunked.
    pub(crate) fn without_python<T: Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce() -> T + Send,
    ) -> T {
        if self.releases_gil() { py.detach(work) } else { work() }
    }

    /// Call this before converting each value, passing the length of its text.
    pub(crate) fn spend(&mut self, py: Python<'_>, length: usize) -> Result<(), LimitExceeded> {
        if let Some(remaining) = self.remaining.checked_sub(VALUE.saturating_add(length)) {
            self.remaining = remaining;
            self.texts = self.texts.wrapping_add(length);
            return Ok(());
        }
        self.next_chunk(py, length)
    }

    /// Call this before an object is encoded in Python.
    pub(crate) fn spend_call(&mut self, py: Python<'_>) -> Result<(), LimitExceeded> {
        if self.remaining < CALL {
            self.next_chunk(py, 0)?;
        }
        self.remaining = self.remaining.saturating_sub(CALL);
        self.calls = self.calls.wrapping_add(CALL);
        Ok(())
    }

    #[cold]
    fn next_chunk(&mut self, py: Python<'_>, length: usize) -> Result<(), LimitExceeded> {
        match &mut self.kind {
            Kind::Unlimited => Ok(()),
            Kind::One => Err(LimitExceeded::Work),
            Kind::Many { bytes, bytes_max } => {
                let values = (CHUNK - self.remaining - self.texts - self.calls) / VALUE;
                // JSON needs at least two bytes per value, in addition to its text.
                *bytes = bytes.saturating_add(self.texts + 2 * values + length);
                if *bytes > *bytes_max {
                    return Err(LimitExceeded::Size);
                }
                (self.remaining, self.texts, self.calls) = (CHUNK, 0, 0);
                // Let a waiting thread run.
                py.detach(|| ());
                Ok(())
            }
        }
    }
}
