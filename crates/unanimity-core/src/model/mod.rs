//! Plain data types with serialization, validation and conversion. This is layer 0: every layer may
//! use it, and it depends on no other.

pub mod decode;
pub mod event;
pub mod failure;
pub mod ids;
pub mod intervention;
pub mod key;
pub mod lock;
pub mod notes;
pub mod older;
pub mod operation;
pub mod outcome;
pub mod privacy;
pub mod record;
pub mod request;
pub mod resource;
pub mod size;
pub mod sql;
pub mod step;
pub mod stream;
pub mod time;
pub mod trace;
pub mod value;
pub mod vectors;
pub mod words;
pub mod workflow;

/// Defines an enum whose variants have the names that users and tables see.
macro_rules! named_enum {
    ($(#[$about:meta])+ pub enum $type:ident {
        $($(#[$what:meta])+ $variant:ident = $name:literal,)+
    }) => {
        $(#[$about])+
        pub enum $type {
            $($(#[$what])+ $variant,)+
        }

        impl $type {
            /// All variants, in the order of their declaration.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$variant),+];

            /// The name of the variant.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// The inverse of [`Self::as_str`].
            pub fn parse(name: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|it| it.as_str() == name)
            }
        }
    };
}
pub(crate) use named_enum;

/// Lets serde omit a field that has its default value.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
