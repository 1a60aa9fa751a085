//! Evaluates a Redis server's settings to determine whether it is usable and how durable it is.
//!
//! Redis responds from memory. Whether an acknowledged write survives a crash depends on
//! `appendonly` and `appendfsync`, which are read on every new connection. Invariants: a server
//! that cannot run the scripts (a replica or a cluster node) is rejected, with an error that says
//! what to change; the store objects to one that may evict any key, or has no append-only file; one
//! that may lose data in a crash of its machine is accepted, with a warning in the log.

use std::collections::HashMap;

/// How durable a change is when it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// On disk: `appendfsync always`.
    Always,
    /// On disk: each response waits for `WAITAOF`, which takes up to a second.
    Waited,
    /// On disk about a second later: `appendfsync everysec`.
    EverySecond,
    /// On disk whenever the operating system flushes it: `appendfsync no`.
    System,
    /// Only in memory and in periodic snapshots: `appendonly no`.
    Snapshots,
    /// The append-only file is enabled, but the server does not report how often it is synced.
    Unknown,
}

impl Durability {
    /// The name used in the public API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::Waited => "waited",
            Self::EverySecond => "every_second",
            Self::System => "system",
            Self::Snapshots => "snapshots",
            Self::Unknown => "unknown",
        }
    }

    /// Whether votes and acknowledgements survive a crash of the server's machine.
    pub fn is_durable(self) -> bool {
        matches!(self, Self::Always | Self::Waited)
    }

    /// An explanation for use in messages.
    pub fn explain(self) -> &'static str {
        match self {
            Self::Always => {
                "appendfsync is always: every acknowledged write is on the server's disk"
            }
            Self::Waited => {
                "the store uses WAITAOF to wait until each write is on the server's disk, which \
                 takes up to a second; set appendfsync to always for faster commits"
            }
            Self::EverySecond => {
                "appendfsync is everysec: if the server's machine crashes, the votes and \
                 commits of the last second or two may be lost; set appendfsync to always, or \
                 use Redis 7.2 or later, which lets the store wait for the disk"
            }
            Self::System => {
                "appendfsync is no, or no-appendfsync-on-rewrite is yes: if the server's machine \
                 crashes, the votes and commits of roughly the last 30 seconds may be lost; set \
                 appendfsync to always and no-appendfsync-on-rewrite to no"
            }
            Self::Snapshots => {
                "appendonly is no: if the server stops, everything since its last snapshot may \
                 be lost, including votes and acknowledged commits; set appendonly to yes and \
                 appendfsync to always"
            }
            Self::Unknown => {
                "the append-only file is enabled, but appendfsync cannot be read (CONFIG is \
                 forbidden): votes and commits from just before a crash may be lost"
            }
        }
    }
}

/// The results of CONFIG GET, if the user is allowed to run it.
#[derive(Clone, Debug, Default)]
pub(super) struct ConfigValues {
    pub(super) append_fsync: Option<String>,
    pub(super) no_fsync_on_rewrite: Option<String>,
}

/// The result of the evaluation.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) durability: Durability,
    /// See [`objection`].
    pub(super) objection: Option<String>,
}

/// Parses the output of INFO into fields.
pub(super) fn fields(info: &str) -> HashMap<&str, &str> {
    info.lines().filter_map(|line| line.trim_end().split_once(':')).collect()
}

/// Returns the reason why this server cannot be used at all, if any.
pub(super) fn unusable(info: &HashMap<&str, &str>) -> Option<String> {
    if info.get("cluster_enabled") == Some(&"1") || info.get("redis_mode") == Some(&"cluster") {
        return Some(
            "the server is a node of a Redis Cluster, where a script cannot atomically change \
             keys in several slots; use a standalone server, with or without replicas"
                .to_owned(),
        );
    }
    if info.get("redis_mode") == Some(&"sentinel") {
        return Some("the server is a Sentinel; use the address of the primary".to_owned());
    }
    if info.get("role") == Some(&"slave") {
        let primary = info.get("master_host").map_or(String::new(), |host| {
            format!(" ({host}:{})", info.get("master_port").unwrap_or(&""))
        });
        return Some(format!(
            "the server is a read-only replica; use the address of the primary{primary}"
        ));
    }
    if version(info) < (6, 0) {
        let found = info.get("redis_version").unwrap_or(&"unknown");
        return Some(format!("the server's version is {found}; use Redis 6.0 or later"));
    }
    None
}

/// Evaluates a usable server. `waits` means that WAITAOF has been tested and works.
pub(super) fn evaluate(info: &HashMap<&str, &str>, values: &ConfigValues, waits: bool) -> Settings {
    Settings { durability: durability(info, values, waits), objection: objection(info) }
}

/// How the server can lose committed changes while its machine is running, and the remedy.
pub(super) fn objection(info: &HashMap<&str, &str>) -> Option<String> {
    let mut problems = Vec::new();
    if info.get("aof_enabled") == Some(&"0") {
        problems.push(
            "has `appendonly no`, so a crash would lose committed changes there, but not in the \
             other stores; set `appendonly yes` and `appendfsync always`"
                .to_owned(),
        );
    }
    // Decide by the policy alone, because a memory limit may be set later.
    if let Some(policy) = info.get("maxmemory_policy").filter(|it| it.starts_with("allkeys")) {
        problems.push(format!(
            "has `maxmemory-policy {policy}`, so it may evict prepared and committed changes; set \
             that to noeviction, or to a volatile policy, which evicts only keys with an expiry"
        ));
    }
    (!problems.is_empty()).then(|| problems.join("; it also "))
}

fn durability(info: &HashMap<&str, &str>, values: &ConfigValues, waits: bool) -> Durability {
    if info.get("aof_enabled") != Some(&"1") {
        return Durability::Snapshots;
    }
    let skips = values.no_fsync_on_rewrite.as_deref() == Some("yes");
    match values.append_fsync.as_deref() {
        Some("always") if !skips => Durability::Always,
        _ if waits => Durability::Waited,
        // The file is not synced at all while it is being rewritten.
        Some("always" | "everysec") if skips => Durability::System,
        Some("everysec") => Durability::EverySecond,
        Some("no") => Durability::System,
        _ => Durability::Unknown,
    }
}

/// Whether waiting for the disk is worth trying: it is needed, and the server supports the command.
pub(super) fn may_wait(info: &HashMap<&str, &str>, values: &ConfigValues) -> bool {
    let is_needed = !matches!(durability(info, values, false), Durability::Always);
    // With "no", the server never syncs, so WAITAOF would never return.
    let syncs = values.append_fsync.as_deref() != Some("no");
    is_needed && syncs && info.get("aof_enabled") == Some(&"1") && version(info) >= (7, 2)
}

fn version(info: &HashMap<&str, &str>) -> (u32, u32) {
    let mut parts = info.get("redis_version").unwrap_or(&"").split('.').map(str::parse::<u32>);
    let mut next = || parts.next().and_then(Result::ok).unwrap_or(0);
    (next(), next())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "# Server\r\nredis_version:7.0.15\r\nredis_mode:standalone\r\n\
                        role:master\r\naof_enabled:1\r\nmaxmemory:0\r\n\
                        maxmemory_policy:noeviction\r\ncluster_enabled:0\r\n";

    fn values(fsync: &str, on_rewrite: &str) -> ConfigValues {
        let word = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        ConfigValues { append_fsync: word(fsync), no_fsync_on_rewrite: word(on_rewrite) }
    }

    #[test]
    fn what_the_settings_promise_is_told() {
        let cases = [
            ("1", "always", "no", false, Durability::Always),
            ("1", "always", "yes", false, Durability::System),
            ("1", "always", "yes", true, Durability::Waited),
            ("1", "everysec", "no", false, Durability::EverySecond),
            ("1", "everysec", "yes", false, Durability::System),
            ("1", "everysec", "no", true, Durability::Waited),
            ("1", "no", "no", false, Durability::System),
            ("1", "", "", false, Durability::Unknown),
            ("0", "always", "no", false, Durability::Snapshots),
        ];
        for (aof, fsync, on_rewrite, waits, expected) in cases {
            let text = GOOD.replace("aof_enabled:1", &format!("aof_enabled:{aof}"));
            let settings = evaluate(&fields(&text), &values(fsync, on_rewrite), waits);
            assert_eq!(settings.durability, expected, "{aof} {fsync} {on_rewrite} {waits}");
            assert_eq!(settings.objection.is_some(), aof == "0");
        }
    }

    #[test]
    fn a_server_that_evicts_any_key_is_refused_and_one_that_evicts_expiring_ones_is_not() {
        for (policy, is_refused) in
            [("allkeys-lru", true), ("allkeys-random", true), ("volatile-lru", false)]
        {
            let text = GOOD.replace("noeviction", policy);
            let refusal = objection(&fields(&text));
            assert_eq!(refusal.is_some(), is_refused, "{policy}");
            assert!(refusal.is_none_or(|text| text.contains("noeviction")));
        }
    }

    #[test]
    fn a_replica_a_cluster_and_an_old_server_are_of_no_use() {
        for (from, to, part) in [
            ("role:master", "role:slave\r\nmaster_host:a\r\nmaster_port:1", "(a:1)"),
            ("cluster_enabled:0", "cluster_enabled:1", "Redis Cluster"),
            ("standalone", "sentinel", "Sentinel"),
            ("7.0.15", "5.0.1", "Redis 6.0"),
        ] {
            let text = GOOD.replace(from, to);
            let reason = unusable(&fields(&text)).expect("it is refused");
            assert!(reason.contains(part), "{reason}");
        }
        assert_eq!(unusable(&fields(GOOD)), None);
    }

    #[test]
    fn the_disk_is_waited_for_only_where_that_helps() {
        let new = GOOD.replace("7.0.15", "7.2.0");
        assert!(may_wait(&fields(&new), &values("everysec", "no")));
        assert!(may_wait(&fields(&new), &values("", "")));
        assert!(!may_wait(&fields(&new), &values("always", "no")));
        assert!(!may_wait(&fields(&new), &values("no", "no")));
        assert!(!may_wait(&fields(GOOD), &values("everysec", "no")));
    }
}
