//! Identifies values by their BLAKE3 digests, which are never stored.
//!
//! A digest covers a large part by the part's digest, so each byte is hashed once at any depth.
//! Small items are collected in a buffer, because the hash is fast only for long inputs.

use blake3::Hasher;

use super::{Digest, is_large, items, scalar_bytes};
use crate::model::value::Value;

/// Terminators in the input of a digest. UTF-8 contains neither.
const END_OF_TEXT: u8 = 0xff;
const END_OF_ITEMS: u8 = 0xfe;
const BUFFER_BYTES: usize = 64 << 10;

/// A large value, with its digest and those of its large parts.
pub(super) struct Tree<'a> {
    pub(super) value: &'a Value,
    pub(super) digest: Digest,
    /// Its position in the enclosing value.
    pub(super) position: usize,
    pub(super) parts: Vec<Self>,
}

impl<'a> Tree<'a> {
    pub(super) fn of(value: &'a Value) -> Self {
        Self::with_known(value, &|_| None)
    }

    /// Hashes only the strings for which `known` has no digest.
    pub(super) fn with_known(value: &'a Value, known: &dyn Fn(&str) -> Option<Digest>) -> Self {
        let inner = match value {
            Value::Typed(typed) if typed.name() != "ndarray" && typed.packed_floats().is_none() => {
                Some(&typed.value)
            }
            _ => None,
        };
        let mut tree = Self { value, digest: Digest::default(), position: 0, parts: Vec::new() };
        for (position, part) in items(value).map(|(_, item)| item).chain(inner).enumerate() {
            if is_large(part) {
                tree.parts.push(Self { position, ..Self::with_known(part, known) });
            }
        }
        tree.digest = value.as_text().and_then(known).unwrap_or_else(|| tree.own_digest());
        tree
    }

    /// A hasher takes 2 kB, which must stay out of the frames of the recursion.
    #[inline(never)]
    fn own_digest(&self) -> Digest {
        match (self.value, self.parts.as_slice()) {
            (value, _)
                if matches!(value, Value::List(_) | Value::Map(_))
                    || value.packed_floats().is_some() =>
            {
                self.hash_items(usize::MAX, |_| ()).into_digest()
            }
            (Value::Typed(typed), [inner]) => typed_digest(&typed.tag, &inner.digest),
            (Value::Text(text), _) => hash(b's', text.as_bytes()),
            (Value::Bytes(bytes), _) => hash(b'b', bytes),
            (other, _) => {
                let mut buffer = Vec::new();
                encode(&mut buffer, other);
                hash(b'v', &buffer)
            }
        }
    }

    /// The number of items of a collection.
    pub(super) fn item_count(&self) -> usize {
        self.value
            .packed_floats()
            .map_or_else(|| items(self.value).count(), |it| it.numbers().len())
    }

    /// Hashes the first `most` items of a collection, and calls `visit` before each. A packed list
    /// has the digests of the original.
    pub(super) fn hash_items(&self, most: usize, mut visit: impl FnMut(&mut Items)) -> Items {
        let mut all = Items::new(self.value);
        if let Some(floats) = self.value.packed_floats() {
            for number in floats.numbers().take(most) {
                visit(&mut all);
                all.push_float(number);
            }
            return all;
        }
        let large = self.parts.iter().map(|it| (it.position, it.digest));
        all.extend(items(self.value).take(most), large, visit);
        all
    }
}

/// The state of a hash after the first items of a collection.
#[derive(Clone)]
pub(super) struct Items {
    kind: u8,
    /// Most collections fit into the buffer, and need none.
    hasher: Option<Box<Hasher>>,
    buffer: Vec<u8>,
    pub(super) count: usize,
}

impl Items {
    pub(super) fn new(collection: &Value) -> Self {
        let kind = if matches!(collection, Value::Map(_)) { b'M' } else { b'L' };
        Self { kind, hasher: None, buffer: Vec::with_capacity(1024), count: 0 }
    }

    /// Appends items, and calls `visit` before each. `large` has the digests of the large ones.
    pub(super) fn extend<'v>(
        &mut self,
        added: impl Iterator<Item = (&'v str, &'v Value)>,
        large: impl Iterator<Item = (usize, Digest)>,
        mut visit: impl FnMut(&mut Self),
    ) {
        let mut large = large.peekable();
        for (position, (key, item)) in added.enumerate() {
            visit(self);
            self.count += 1;
            encode_text(&mut self.buffer, key);
            if let Some((_, digest)) = large.next_if(|(at, _)| *at == position) {
                self.buffer.push(b'#');
                self.buffer.extend_from_slice(&digest);
            } else if let Value::Float(number) = item {
                // This is what `encode` appends, without a call for each number of an embedding.
                self.buffer.push(b'd');
                self.buffer.extend_from_slice(&number.to_le_bytes());
            } else {
                encode(&mut self.buffer, item);
            }
            if self.buffer.len() >= BUFFER_BYTES {
                self.flush();
            }
        }
    }

    /// Like [`Self::extend`], for one float of a list.
    fn push_float(&mut self, number: f64) {
        let mut bytes = [END_OF_TEXT, b'd', 0, 0, 0, 0, 0, 0, 0, 0];
        bytes[2..].copy_from_slice(&number.to_le_bytes());
        self.buffer.extend_from_slice(&bytes);
        self.count += 1;
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) -> &Hasher {
        let key = [self.kind; 32];
        let hasher = self.hasher.get_or_insert_with(|| Box::new(Hasher::new_keyed(&key)));
        hasher.update(&self.buffer);
        self.buffer.clear();
        hasher
    }

    /// The digest of the collection that has exactly the items so far.
    pub(super) fn digest(&mut self) -> Digest {
        self.flush().finalize().into()
    }

    /// Like [`Self::digest`], when no item follows.
    pub(super) fn into_digest(mut self) -> Digest {
        if self.hasher.is_some() { self.digest() } else { hash(self.kind, &self.buffer) }
    }
}

/// The key tells kinds of values apart. A prefix would misalign the input.
pub(super) fn hash(kind: u8, bytes: &[u8]) -> Digest {
    blake3::keyed_hash(&[kind; 32], bytes).into()
}

pub(super) fn typed_digest(tag: &str, inner: &Digest) -> Digest {
    hash(b'T', &[inner.as_slice(), tag.as_bytes()].concat())
}

/// Appends an encoding that is not a prefix of any other value's.
fn encode(buffer: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Text(text) => {
            buffer.push(b's');
            encode_text(buffer, text);
        }
        Value::Bytes(bytes) => {
            buffer.push(b'b');
            buffer.extend_from_slice(&bytes.len().to_le_bytes());
            buffer.extend_from_slice(bytes);
        }
        Value::Typed(typed) => {
            buffer.push(b't');
            encode_text(buffer, &typed.tag);
            encode(buffer, &typed.value);
        }
        Value::List(_) | Value::Map(_) => {
            buffer.push(if matches!(value, Value::Map(_)) { b'm' } else { b'l' });
            for (key, item) in items(value) {
                encode_text(buffer, key);
                encode(buffer, item);
            }
            buffer.push(END_OF_ITEMS);
        }
        scalar => buffer.extend_from_slice(&scalar_bytes(scalar).unwrap_or_default()),
    }
}

fn encode_text(buffer: &mut Vec<u8>, text: &str) {
    if !text.is_empty() {
        buffer.extend_from_slice(text.as_bytes());
    }
    buffer.push(END_OF_TEXT);
}
