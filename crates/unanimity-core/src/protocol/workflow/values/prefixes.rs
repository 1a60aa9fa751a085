//! Finds the recent string with which a new one has the longest common prefix.
//!
//! It compares the digests of blocks, because a large run drops the strings from memory.

use std::collections::VecDeque;

use super::Digest;
use super::digests::hash;

/// How many of the latest strings are compared with a new one.
pub(super) const RECENT_TEXTS: usize = 16;
const BLOCK_BYTES: usize = 256;
/// A string repeats this many bytes of its base. An erasure searches the stored text, and would
/// otherwise miss a name that begins in the base and ends in the remainder.
const OVERLAP_BYTES: usize = 256;

#[derive(Clone, Debug)]
struct Blocks {
    whole: Digest,
    each: Vec<Digest>,
}

impl Blocks {
    fn of(text: &str, whole: Digest) -> Self {
        let (blocks, _) = text.as_bytes().as_chunks::<BLOCK_BYTES>();
        Self { whole, each: blocks.iter().map(|block| hash(b'p', block)).collect() }
    }

    fn bytes_shared_with(&self, other: &Self) -> usize {
        BLOCK_BYTES * self.each.iter().zip(&other.each).take_while(|(one, two)| one == two).count()
    }
}

/// The start of another value, in bytes of a string or items of a collection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefix<Of> {
    pub(super) of: Of,
    pub(super) length: usize,
}

/// The latest strings, newest first.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentTexts(VecDeque<Blocks>);

impl RecentTexts {
    /// Adds the newest string, and returns the part of another that it need not repeat.
    pub(super) fn add(&mut self, text: &str, digest: Digest) -> Option<Prefix<Digest>> {
        let new = Blocks::of(text, digest);
        let common = |it: &Blocks| Prefix { of: it.whole, length: it.bytes_shared_with(&new) };
        let longest = self.0.iter().map(common).max_by_key(|it| it.length);
        self.0.truncate(RECENT_TEXTS - 1);
        self.0.push_front(new);
        let Prefix { of, length } = longest?;
        let most = length.saturating_sub(OVERLAP_BYTES);
        Some(Prefix { of, length: (1..=most).rfind(|at| text.is_char_boundary(*at))? })
    }

    /// Adds a string that is older than all others, if there is room.
    pub(super) fn add_oldest(&mut self, text: &str, digest: Digest) {
        if self.0.len() < RECENT_TEXTS {
            self.0.push_back(Blocks::of(text, digest));
        }
    }
}
