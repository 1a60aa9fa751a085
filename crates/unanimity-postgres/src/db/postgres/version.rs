//! The minimum supported server version, which is checked on every connection.

use super::connection::ServerError;

/// The oldest supported major version.
const OLDEST: u32 = 13;

/// Whether a version such as `15.4 (Debian 15.4-1)` or `18beta1` is supported.
pub(super) fn is_supported(version: &str) -> bool {
    let digits = version.find(|character: char| !character.is_ascii_digit());
    let major = version[..digits.unwrap_or(version.len())].parse();
    major.is_ok_and(|major: u32| major >= OLDEST)
}

/// The error for a server with this unsupported version.
pub(super) fn refusal(version: &str) -> ServerError {
    let message = format!(
        "the server is PostgreSQL {version}, but the oldest supported version is {OLDEST}; \
         upgrade the server"
    );
    ServerError::refused(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_servers_and_distributions_write_them() {
        for version in ["13.0", "15.4 (Debian 15.4-1.pgdg120+1)", "18beta1", "19devel", "100.1"] {
            assert!(is_supported(version), "{version}");
        }
        for version in ["12.22", "12.22 (Ubuntu 12.22-0ubuntu1)", "9.6.24", "8.0.2", "", "yes"] {
            assert!(!is_supported(version), "{version}");
        }
    }
}
