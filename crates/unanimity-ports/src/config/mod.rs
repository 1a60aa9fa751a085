//! Reads the YAML configuration and its secret files, and redacts secrets from strings.
//!
//! The settings themselves and their validation are in `python/unanimity/_config`. Invariant: no
//! input causes a panic, or takes unbounded time or memory.

mod secret;
mod yaml;
mod yaml_document;

pub use self::secret::{quoted, read_secret, secret_of, secrets_in, without_secrets};
pub use self::yaml::{Content, Node, Problem, read_file, resolve};
