//! Reads the YAML configuration and its secret files, and redacts secrets from strings.
//!
//! The settings themselves and their validation are in `python/unanimity/_config`. Invariant: no
//! input causes a panic, or takes unbounded time or memory.

mod encoding;
mod secret;
mod substitute;
mod yaml;

pub use self::secret::{quoted, read_secret, secret_text, secrets_in, without_secrets};
pub use self::substitute::substitute;
pub use self::yaml::{Content, Node, Problem, read_file, resolve};
