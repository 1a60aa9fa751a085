//! Parses the dsn of a MySQL or MariaDB server.
//!
//! Invariants: no message contains the password; unknown options are rejected, because they may
//! have been meant as a security setting.

use percent_encoding::percent_decode_str;
use std::path::PathBuf;

use mysql_async::{Opts, OptsBuilder, SslOpts, UrlError};

use crate::db::tls::{self, Purpose};

const FORM: &str = "the format is mysql://user:password@host:3306/database, and special \
    characters in the password must be percent-encoded";

/// A server and a database on it.
pub(crate) struct Server {
    pub(crate) options: Opts,
    /// The host, port and database, for display.
    pub(crate) label: String,
    /// Whether to fall back to an unencrypted connection if the server does not offer TLS.
    pub(crate) is_tls_optional: bool,
}

impl Server {
    /// Parses a dsn with the scheme `mysql://` or `mariadb://`, optionally with a driver name as in
    /// `mysql+pymysql://`. Errors quote only names from the dsn, never values.
    pub(crate) fn parse(dsn: &str) -> Result<Self, String> {
        let (address, query) = dsn.split_once('?').unwrap_or((dsn, ""));
        let address = match address.split_once("://") {
            Some((scheme, rest))
                if matches!(scheme.split('+').next(), Some("mysql" | "mariadb")) =>
            {
                format!("mysql://{rest}")
            }
            _ => address.to_owned(),
        };
        let options = Opts::from_url(&address).map_err(|error| match error {
            UrlError::UnsupportedScheme { .. } => format!("has an unsupported scheme; {FORM}"),
            _ => format!("cannot be parsed; {FORM}"),
        })?;
        let Some(database) = options.db_name().map(str::to_owned) else {
            return Err(format!("does not specify a database; {FORM}"));
        };
        if database.contains('@') || database.contains("://") {
            return Err(format!(
                "has a database name that contains '@'; percent-encode special characters in \
                 the password ('/' is %2F); {FORM}"
            ));
        }
        let label =
            format!("{}:{}, database '{database}'", options.ip_or_hostname(), options.tcp_port());
        let (tls, is_tls_optional) = tls_options(query)?;
        let options = OptsBuilder::from_opts(options)
            .prefer_socket(false)
            // `execute` closes each statement after running it.
            .stmt_cache_size(0)
            // Count rows that an UPDATE matched but did not change, as other databases do.
            .client_found_rows(true)
            .ssl_opts(tls);
        Ok(Self { options: options.into(), label, is_tls_optional })
    }
}

/// Returns the TLS options, and whether TLS is optional. The default mode, and the spellings of
/// names and modes, are as in MySQL's own clients, such as `ssl_mode=VERIFY_IDENTITY`.
fn tls_options(query: &str) -> Result<(Option<SslOpts>, bool), String> {
    let (mut mode, mut authority) = (None, None);
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        match name.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
            "sslmode" => mode = Some(value.to_ascii_lowercase().replace('_', "-")),
            "sslca" => authority = Some(decoded(value)?),
            // All connections already use this charset.
            "charset" if matches!(value, "utf8mb4" | "utf8") => {}
            _ => {
                let name: String = name.chars().take(40).collect();
                return Err(format!(
                    "has the unknown option '{name}'; the supported options are ssl-mode and \
                     ssl-ca, and the charset is always utf8mb4"
                ));
            }
        }
    }
    let is_given = authority.is_some();
    if let Some(file) = &authority {
        tls::note_file(file, Purpose::Authorities);
    }
    let usual = if is_given { "verify-identity" } else { "preferred" };
    let secure = SslOpts::default()
        .with_disable_built_in_roots(is_given)
        .with_root_certs(authority.into_iter().map(Into::into).collect());
    let mode = mode.as_deref().unwrap_or(usual);
    let tls = match mode {
        "disabled" if is_given => return Err("sets ssl-ca but disables TLS".to_owned()),
        "disabled" => None,
        "preferred" | "required" if is_given => {
            return Err(format!("sets ssl-ca, which ssl-mode={mode} ignores; use verify-identity"));
        }
        "preferred" | "required" => Some(
            secure.with_danger_accept_invalid_certs(true).with_danger_skip_domain_validation(true),
        ),
        // The driver cannot verify only the CA, so verify-ca also verifies the host name.
        "verify-ca" | "verify-identity" => Some(secure),
        _ => {
            let reason = "has an unknown ssl-mode; use disabled, preferred, required (encrypts \
                without verifying the certificate), verify-ca or verify-identity";
            return Err(reason.to_owned());
        }
    };
    Ok((tls, mode == "preferred"))
}

fn decoded(text: &str) -> Result<PathBuf, String> {
    let is_code = |it: &str| it.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_code) {
        return Err("has a % in ssl-ca that is not followed by two hexadecimal digits".into());
    }
    let path = percent_decode_str(text).decode_utf8();
    Ok(PathBuf::from(&*path.map_err(|_| "has an ssl-ca that is not valid UTF-8")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(dsn: &str) -> String {
        match Server::parse(dsn) {
            Ok(server) => panic!("{} was accepted", server.label),
            Err(reason) => reason,
        }
    }

    #[test]
    fn a_bad_dsn_is_refused_without_a_piece_of_it() {
        for dsn in [
            "mysql://ann:secret@db:secret/x",
            "postgresql://ann:secret@db/x",
            "secret",
            "mysql://ann:secret@db",
            "mysql://ann:secret@db/",
        ] {
            let reason = refusal(dsn);
            assert!(!reason.contains("cret") && reason.contains("mysql://user:"), "{reason}");
        }
    }

    #[test]
    fn a_server_is_named_by_host_port_and_database() {
        for dsn in [
            "mysql://ann:secret@db:3307/bank",
            "mariadb://ann@db:3307/bank",
            "mysql+pymysql://ann:secret@db:3307/bank?charset=utf8mb4",
            "mariadb+asyncmy://ann@db:3307/bank",
        ] {
            assert_eq!(Server::parse(dsn).unwrap().label, "db:3307, database 'bank'");
        }
    }

    #[test]
    fn tls_is_as_strict_as_the_dsn_says_and_other_options_are_refused() {
        let tls = |query: &str| {
            let server = Server::parse(&format!("mysql://a@db/x?{query}")).unwrap();
            server.options.ssl_opts().map(|tls| {
                let roots: Vec<_> =
                    tls.root_certs().iter().map(|root| format!("{:?}", root.borrow())).collect();
                (tls.accept_invalid_certs(), tls.skip_domain_validation(), roots.join(" "))
            })
        };
        assert_eq!((tls(""), tls("ssl-mode=DISABLED")), (tls("ssl-mode=preferred"), None));
        assert_eq!(tls("ssl-mode=required"), Some((true, true, String::new())));
        assert_eq!(tls("ssl-mode=verify-identity"), Some((false, false, String::new())));
        let own = tls("ssl-ca=/a%20b.pem").unwrap();
        assert!(!own.0 && !own.1 && own.2.contains("/a b.pem"), "{own:?}");
        assert!(refusal("mysql://a@db/x?charset=latin1").contains("'charset'"));
        assert!(refusal("mysql://a@db/x?require_ssl=true").contains("'require_ssl'"));
        assert!(refusal("mysql://a@db/x?ssl-ca=/a&ssl-mode=required").contains("verify-identity"));
        assert!(refusal("mysql://a@db/x?ssl-mode=verify").contains("verify-identity"));
        for query in ["ssl-mode=VERIFY_IDENTITY", "ssl_mode=VERIFY_CA", "sslMode=verify_identity"] {
            assert_eq!(tls(query), tls("ssl-mode=verify-identity"), "{query}");
        }
        assert_eq!(tls("ssl-mode=PREFERRED"), tls("ssl-mode=REQUIRED"));
        assert_eq!(tls("ssl_ca=/a%20b.pem"), Some(own));
    }
}
