//! Checks whether a server is usable and durable when the store is attached.
//!
//! Invariants: a server that cannot provide the required guarantees is rejected, with an error that
//! says what to change; a server that may lose data in a crash is accepted, with a warning in the
//! log.

use std::collections::HashMap;

use super::Session;
use super::text::{self, column};

const SETTINGS: &str = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'read_only', \
     'wsrep_on', 'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog', 'binlog_format', \
     'xa_detach_on_prepare', 'innodb_force_recovery')";

/// The server's settings, by name.
type Settings = HashMap<String, String>;

/// Checks the server. Returns the name of the database as the server spells it.
pub(crate) async fn check(session: &mut Session, label: &str) -> Result<String, String> {
    let settings: Settings = text::rows(&mut session.conn, SETTINGS)
        .await?
        .iter()
        .filter_map(|row| Some((column(row, 0)?.to_lowercase(), column(row, 1)?)))
        .collect();
    if let Some(reason) = refusal(&settings) {
        return Err(reason);
    }
    if let Some(meaning) = durability_warning(&settings) {
        tracing::warn!(
            server = label,
            "the server may lose acknowledged writes in a crash: {meaning}"
        );
    }
    database(session).await
}

/// The catalog's spelling of the database's name, which does not depend on that of the dsn.
pub(crate) async fn database(session: &mut Session) -> Result<String, String> {
    let text = "SELECT SCHEMA_NAME FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = DATABASE()";
    let database = text::value(&mut session.conn, text).await?;
    database.ok_or_else(|| "the server did not report the name of the database".to_owned())
}

fn is_on(settings: &Settings, name: &str) -> bool {
    settings.get(name).is_some_and(|value| !matches!(&value.to_lowercase()[..], "off" | "0" | ""))
}

/// Returns the reason why the server cannot be used, if any.
fn refusal(settings: &Settings) -> Option<String> {
    let version = settings.get("version").map_or("unknown", String::as_str);
    let is_mariadb = version.to_lowercase().contains("mariadb");
    let (oldest, name) =
        if is_mariadb { ((10, 5, 0), "MariaDB 10.5") } else { ((8, 0, 29), "MySQL 8.0.29") };
    if numbers(version) < oldest {
        return Some(format!(
            "the server's version is {version}, which rolls back or hides prepared \
             transactions when a connection closes; use {name} or later"
        ));
    }
    if is_on(settings, "wsrep_on") {
        return Some(
            "the server is a node of a Galera cluster, which does not replicate prepared XA \
             transactions; use a standalone server"
                .to_owned(),
        );
    }
    if is_on(settings, "read_only") {
        return Some(
            "the server is read-only (read_only is on) and may be a replica; use the primary \
             in the dsn"
                .to_owned(),
        );
    }
    if settings.get("xa_detach_on_prepare").is_some_and(|value| value.eq_ignore_ascii_case("off")) {
        return Some("xa_detach_on_prepare is off; set it to ON".to_owned());
    }
    let is_statement = |value: &String| value.eq_ignore_ascii_case("statement");
    if is_on(settings, "log_bin") && settings.get("binlog_format").is_some_and(is_statement) {
        return Some(
            "binlog_format is STATEMENT, so a replica would replay changes in a different \
             order; set it to ROW or MIXED"
                .to_owned(),
        );
    }
    None
}

/// Describes the data that the server may lose in a machine crash, if any.
fn durability_warning(settings: &Settings) -> Option<&'static str> {
    let is_one = |name: &str| settings.get(name).is_none_or(|value| value == "1");
    if !is_one("innodb_flush_log_at_trx_commit") {
        return Some(
            "innodb_flush_log_at_trx_commit is not 1, so a crash can lose about the last \
             second of votes and commits; set it to 1",
        );
    }
    if is_on(settings, "log_bin") && !is_one("sync_binlog") {
        return Some(
            "the binary log is enabled and sync_binlog is not 1, so a crash can lose the \
             latest transactions from the log, which recovery and replication depend on; set \
             it to 1",
        );
    }
    let is_before_fix = |version: &String| {
        !version.to_lowercase().contains("mariadb") && numbers(version) < (8, 0, 30)
    };
    if is_on(settings, "log_bin") && settings.get("version").is_some_and(is_before_fix) {
        return Some(
            "before MySQL 8.0.30, a crash during an XA statement can leave the binary log and the \
             tables inconsistent; upgrade the server",
        );
    }
    None
}

fn numbers(version: &str) -> (u32, u32, u32) {
    // Old MariaDB servers prefix their version with a MySQL version number.
    let version = version.strip_prefix("5.5.5-").unwrap_or(version);
    let mut parts = version.split(|letter: char| !letter.is_ascii_digit());
    let mut next = || parts.next().and_then(|part| part.parse().ok()).unwrap_or(0);
    (next(), next(), next())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(changes: &[(&str, &str)]) -> Settings {
        let usual = [
            ("version", "10.11.19-MariaDB-0+deb12u1"),
            ("read_only", "OFF"),
            ("wsrep_on", "OFF"),
            ("innodb_flush_log_at_trx_commit", "1"),
            ("log_bin", "OFF"),
            ("sync_binlog", "0"),
            ("binlog_format", "MIXED"),
        ];
        let all = usual.iter().chain(changes);
        all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn servers_that_would_break_a_promise_are_refused_with_the_cure() {
        for (name, value, part) in [
            ("version", "10.4.32-MariaDB", "MariaDB 10.5"),
            ("version", "5.5.5-10.3.1-MariaDB", "MariaDB 10.5"),
            ("version", "8.0.28", "MySQL 8.0.29"),
            ("wsrep_on", "ON", "Galera"),
            ("read_only", "ON", "primary"),
            ("read_only", "NO_LOCK_NO_ADMIN", "primary"),
            ("xa_detach_on_prepare", "OFF", "xa_detach_on_prepare"),
        ] {
            let reason = refusal(&settings(&[(name, value)])).expect("it is refused");
            assert!(reason.contains(part), "{reason}");
        }
        let logged = settings(&[("log_bin", "ON"), ("binlog_format", "STATEMENT")]);
        assert!(refusal(&logged).expect("it is refused").contains("ROW"));
        for version in ["10.11.19-MariaDB", "11.4.2-MariaDB", "8.0.29", "8.4.0", "9.1.0"] {
            assert_eq!(refusal(&settings(&[("version", version)])), None);
        }
    }

    #[test]
    fn what_may_be_forgotten_is_told() {
        assert_eq!(durability_warning(&settings(&[])), None);
        let lazy = settings(&[("innodb_flush_log_at_trx_commit", "2")]);
        assert!(durability_warning(&lazy).unwrap().contains("innodb_flush_log_at_trx_commit"));
        assert!(
            durability_warning(&settings(&[("log_bin", "ON")])).unwrap().contains("sync_binlog")
        );
        assert_eq!(durability_warning(&settings(&[("log_bin", "ON"), ("sync_binlog", "1")])), None);
        let logged =
            |version| settings(&[("log_bin", "ON"), ("sync_binlog", "1"), ("version", version)]);
        assert!(durability_warning(&logged("8.0.29")).unwrap().contains("8.0.30"));
        assert_eq!(durability_warning(&logged("8.0.30")), None);
    }
}
