//! Validated ids of coordinations, stores, processes and journals.
//!
//! Ids are generated above layer 2, where randomness is allowed. Invariant: a [`CoordinationId`] or
//! [`StoreName`] is 1 to 128 characters long and contains no NUL.

pub mod generation;

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The maximum length of an id, in characters.
pub const ID_CHARACTERS_MAX: usize = 128;

/// The reason why a string is not a valid id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The string is empty.
    #[error("it must not be empty")]
    Empty,
    /// The string is too long.
    #[error("it must be at most {allowed} characters long, got {characters}")]
    TooLong {
        /// The actual length.
        characters: usize,
        /// The maximum length.
        allowed: usize,
    },
    /// The string contains a NUL character.
    #[error("it contains a NUL character, which databases and file systems cannot store")]
    Nul,
}

/// Validates a name: 1 to `allowed` characters, without NUL.
pub(crate) fn check(text: &str, allowed: usize) -> Result<(), IdError> {
    // The byte length is an upper bound on the character count, so short ids need no counting.
    let characters = if text.len() <= allowed { text.len() } else { text.chars().count() };
    match characters {
        0 => Err(IdError::Empty),
        _ if characters > allowed => Err(IdError::TooLong { characters, allowed }),
        _ if text.contains('\0') => Err(IdError::Nul),
        _ => Ok(()),
    }
}

macro_rules! id_type {
    ($(#[$docs:meta])* $name:ident, $characters:expr) => {
        $(#[$docs])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates the string and wraps it.
            pub fn new(text: &str) -> Result<Self, IdError> {
                $crate::model::ids::check(text, $characters)?;
                Ok(Self(text.into()))
            }

            /// The id as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Wraps a string that is known to be valid.
            #[allow(dead_code, reason = "only some id types are converted from others")]
            pub(crate) fn from_checked(text: Arc<str>) -> Self {
                Self(text)
            }

            /// The shared string, for conversion to a name type whose rules are no stricter.
            #[allow(dead_code, reason = "only some id types are converted to others")]
            pub(crate) fn shared(&self) -> &Arc<str> {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str(&self.0)
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}

pub(crate) use id_type;

id_type! {
    /// The id of a coordination, the unit that commits or aborts atomically. Stores see it as the
    /// transaction id.
    CoordinationId, ID_CHARACTERS_MAX
}
id_type! {
    /// The name of a store within a service.
    StoreName, ID_CHARACTERS_MAX
}
id_type! {
    /// The id of a running process that uses a journal. A process owns the coordinations that it
    /// started.
    InstanceId, ID_CHARACTERS_MAX
}
id_type! {
    /// The id of an event stream.
    StreamId, ID_CHARACTERS_MAX
}
id_type! {
    /// The id of a journal. Stores tag their prepared transactions with it, so that two services
    /// with different journals can share a database without resolving each other's transactions.
    ClusterId, ID_CHARACTERS_MAX
}

/// The lowercase hexadecimal digits of a digest.
pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut digits = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        digits.push(char::from(DIGITS[usize::from(byte >> 4)]));
        digits.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_have_1_to_128_characters_without_nul() {
        assert_eq!(CoordinationId::new(""), Err(IdError::Empty));
        assert_eq!(CoordinationId::new(&"é".repeat(128)).map(|id| id.as_str().len()), Ok(256));
        assert_eq!(
            CoordinationId::new(&"a".repeat(129)),
            Err(IdError::TooLong { characters: 129, allowed: 128 })
        );
        assert_eq!(StoreName::new("a\0b"), Err(IdError::Nul));
    }
}
