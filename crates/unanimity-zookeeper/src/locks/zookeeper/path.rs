//! `ZooKeeper` node names, for a resource's container and the lock nodes inside it.
//!
//! Invariants: two resources never share a container. Names round-trip through parsing. No user
//! input produces a name that contains `/` or is `.` or `..`.

use std::fmt::Write as _;

use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};

use crate::model::ids::hex;
use crate::model::lock::{LockMode, Owner, RequesterId, ResourceId};

/// The maximum length of a container name that spells out the resource.
pub(super) const READABLE_MAX: usize = 200;
/// How much of a longer name is kept in front of its hash, for readability.
const READABLE_PREFIX: usize = 100;
/// Separates the prefix from the hash. An escaped name never contains it.
const HASH_MARK: char = '~';
/// The length in bytes of the hash that identifies a requester.
const REQUESTER_HASH_BYTES: usize = 16;
/// A container that reaches this sequence number is exhausted, and is recreated once it is empty.
/// The server's counter has 31 bits and then repeats its last value, which would make the order of
/// nodes ambiguous. The margin exceeds the number of requests that can be in flight.
pub(super) const SEQUENCE_EXHAUSTED: u32 = SEQUENCE_LAST - 1_000_000;
/// The last sequence number that is assigned only once.
pub(super) const SEQUENCE_LAST: u32 = i32::MAX.cast_unsigned() - 1;

pub(super) fn container_name(resource: &ResourceId) -> String {
    let mut name = escape(resource.as_str());
    if name.len() > READABLE_MAX {
        // The name is ASCII, so every index is a character boundary.
        name.truncate(READABLE_PREFIX);
        name.push(HASH_MARK);
        name.push_str(&hex(&Sha256::digest(resource.as_str().as_bytes())));
    }
    name
}

/// The name of a session's presence node, which is beside the containers.
pub(super) fn presence_name(session_id: i64) -> String {
    format!("{HASH_MARK}session-{session_id:x}")
}

/// The resource that a container name encodes, or `None` if it is available only in the node data.
pub(super) fn resource_of(container: &str) -> Option<ResourceId> {
    let decoded = percent_decode_str(container).decode_utf8().ok();
    let resource = decoded.filter(|it| escape(it) == container)?;
    ResourceId::new(&resource).ok()
}

/// A short hash that identifies a requester in a node name.
pub(super) fn requester_hash(requester: &RequesterId) -> String {
    hex(&Sha256::digest(requester.as_str().as_bytes())[..REQUESTER_HASH_BYTES])
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.:@+=,".contains(&byte)
}

fn escape(text: &str) -> String {
    // `.` and `..` are not valid node names.
    let is_dots = text.bytes().all(|byte| byte == b'.');
    let mut name = String::with_capacity(text.len());
    for byte in text.bytes() {
        if is_plain(byte) && !is_dots {
            name.push(char::from(byte));
        } else {
            let _ = write!(name, "%{byte:02X}");
        }
    }
    name
}

/// A tag begins with this many digits that identify its lock manager.
pub(super) const INSTANCE_DIGITS: usize = 16;
/// The tag suffix of a persistent node, which outlives its session. Other tags end in a digit.
const PERSISTENT_SUFFIX: char = 'k';
/// Precedes the session in the tag of a kept node.
const SESSION_MARK: char = 's';

/// The tag of the persistent companion of the node with this tag.
pub(super) fn persistent_tag(tag: &str) -> String {
    format!("{tag}{PERSISTENT_SUFFIX}")
}

/// The tag of a kept node, which is persistent and has no ephemeral node. It names its session
/// instead. To 0.5.0, it is the companion of an ended session, and therefore holds its lock.
pub(super) fn kept_tag(unique: &str, session_id: i64, owner: Owner) -> String {
    format!("{unique}{SESSION_MARK}{session_id:x}{owner}{PERSISTENT_SUFFIX}")
}

/// The owner at the end of a tag. Earlier releases write none, and ignore it.
pub(super) fn owner_in(tag: &str) -> Option<Owner> {
    let tag = tag.trim_end_matches(PERSISTENT_SUFFIX);
    Owner::parse(&tag[tag.find(['o', 'j'])?..])
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ChildName {
    pub(super) mode: LockMode,
    /// See [`requester_hash`].
    pub(super) requester_hash: String,
    /// Unique among all nodes. Used to find a node whose create request got no response.
    pub(super) tag: String,
    /// For an upgrade, the sequence number of the node that it is placed before. `None` for a node
    /// that is ordered by its own sequence number.
    pub(super) before: Option<u32>,
    /// The server's counter. On the server it is signed and overflows into negative numbers, but as
    /// an unsigned number it keeps increasing.
    pub(super) sequence: u32,
}

impl ChildName {
    /// The name without the sequence number, which the server appends.
    pub(super) fn prefix(
        mode: LockMode,
        requester_hash: &str,
        tag: &str,
        before: Option<u32>,
    ) -> String {
        let position = before.map_or_default(|before| format!("u{before}"));
        format!("{}{position}-{requester_hash}-{tag}-", mode_letters(mode))
    }

    pub(super) fn owner(&self) -> Option<Owner> {
        owner_in(&self.tag)
    }

    /// For a persistent companion, the tag of its ephemeral node.
    pub(super) fn companion_of(&self) -> Option<&str> {
        self.tag.strip_suffix(PERSISTENT_SUFFIX).filter(|tag| !tag.contains(SESSION_MARK))
    }

    /// For a kept node, the id of its session.
    pub(super) fn kept_by(&self) -> Option<i64> {
        let (digits, _) = self.tag.split_once(SESSION_MARK)?.1.split_once(['o', 'j'])?;
        u64::from_str_radix(digits, 16).ok().map(u64::cast_signed)
    }

    /// Parses a name. Returns `None` for a node that was created by another program.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.splitn(4, '-');
        let (position, requester_hash, tag) = (parts.next()?, parts.next()?, parts.next()?);
        // A negative sequence number starts with an extra `-`.
        let sequence: i32 = parts.next()?.parse().ok()?;
        let (letters, before) = match position.split_once('u') {
            Some((letters, before)) => (letters, Some(before.parse().ok()?)),
            None => (position, None),
        };
        Some(Self {
            mode: LockMode::ALL.into_iter().find(|mode| mode_letters(*mode) == letters)?,
            requester_hash: requester_hash.to_owned(),
            tag: tag.to_owned(),
            before,
            sequence: sequence.cast_unsigned(),
        })
    }
}

fn mode_letters(mode: LockMode) -> &'static str {
    match mode {
        LockMode::IntentShared => "is",
        LockMode::IntentExclusive => "ix",
        LockMode::Shared => "s",
        LockMode::Exclusive => "x",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(text: &str) -> ResourceId {
        ResourceId::new(text).unwrap()
    }

    #[test]
    fn any_resource_is_one_node_and_is_read_back() {
        for text in
            ["a", "store/key", ".", "..", "...", "a b\n%2F~", "\u{e9}\u{1f600}", "zookeeper"]
        {
            let name = container_name(&resource(text));
            assert!(
                name.is_ascii() && !name.contains('/') && name != "." && name != "..",
                "{name}"
            );
            assert_eq!(resource_of(&name), Some(resource(text)));
        }
        assert_eq!(container_name(&resource("store/key")), "store%2Fkey");
    }

    #[test]
    fn a_long_resource_is_hashed_and_tells_so() {
        let long = |last: &str| resource(&format!("{}{last}", "\u{e9}".repeat(255)));
        let names = [container_name(&long("a")), container_name(&long("b"))];
        assert!(names.iter().all(|name| name.len() < READABLE_MAX && resource_of(name).is_none()));
        assert_ne!(names[0], names[1]);
    }

    #[test]
    fn a_kept_node_names_its_session_and_is_no_companion() {
        let name = |tag: &str| ChildName::parse(&format!("x-m-{tag}-0000000001")).unwrap();
        let owner = Owner::Journal(7);
        for session in [1, -2] {
            let kept = name(&kept_tag("a1", session, owner));
            assert_eq!((kept.kept_by(), kept.owner()), (Some(session), Some(owner)));
            assert_eq!(kept.companion_of(), None);
        }
        assert_eq!(name(&persistent_tag(&format!("a1{owner}"))).kept_by(), None);
    }

    #[test]
    fn a_child_is_read_back_also_after_the_servers_count_overflowed() {
        let requester_hash = requester_hash(&RequesterId::new("a-b-1").unwrap());
        for (before, digits, sequence) in [
            (None, "0000000007", 7),
            (Some(5), "-2147483648", 1 << 31),
            (None, "-0000000001", u32::MAX),
        ] {
            for mode in LockMode::ALL {
                let name = ChildName::prefix(mode, &requester_hash, "t9", before) + digits;
                let (requester_hash, tag) = (requester_hash.clone(), "t9".to_owned());
                assert_eq!(
                    ChildName::parse(&name),
                    Some(ChildName { mode, requester_hash, tag, before, sequence })
                );
            }
        }
        for foreign in ["", "x", "lock-0000000001", "y-m-t-0000000001", "x-m-t-", "xu-m-t-1"] {
            assert_eq!(ChildName::parse(foreign), None, "{foreign}");
        }
    }
}
