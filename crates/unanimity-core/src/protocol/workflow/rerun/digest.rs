//! The digest of a call's arguments. Reruns store it, so it must never change.

use sha2::{Digest as _, Sha256};

use super::super::values::{Digest, items, scalar_bytes};
use crate::model::value::Value;

pub(super) fn digest(value: &Value) -> Digest {
    let hasher = match value {
        Value::List(_) => return items(value).fold([b'l'; 32], with_item),
        Value::Map(_) => return items(value).fold([b'm'; 32], with_item),
        Value::Typed(typed) => Sha256::new_with_prefix(b"t")
            .chain_update(digest(&typed.value))
            .chain_update(&typed.tag),
        Value::Text(text) => Sha256::new_with_prefix(b"s").chain_update(text),
        Value::Bytes(bytes) => Sha256::new_with_prefix(b"b").chain_update(bytes),
        scalar => Sha256::new_with_prefix(scalar_bytes(scalar).unwrap_or_default()),
    };
    hasher.finalize().into()
}

fn with_item(before: Digest, (key, item): (&str, &Value)) -> Digest {
    let hasher = match scalar_bytes(item) {
        Some(scalar) => Sha256::new_with_prefix(b"c").chain_update(before).chain_update(scalar),
        None => Sha256::new_with_prefix(b"C").chain_update(before).chain_update(digest(item)),
    };
    hasher.chain_update(key).finalize().into()
}
