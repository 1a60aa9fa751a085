//! Reads the YAML of a configuration and the files of its secrets, and hides secrets in texts.
//!
//! The settings themselves, and their checks, are in `python/unanimity/_config`. Invariant: no
//! input causes a panic, or costs more than a bounded amount of time and memory.

mod encoding;
mod scalar;
mod secret;
mod substitute;
mod yaml;

pub use self::scalar::resolve;
pub use self::secret::{quoted, read_secret, secrets_in, without_secrets};
pub use self::substitute::substitute;
pub use self::yaml::{Content, Node, Problem, read_file};
