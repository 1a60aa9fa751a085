//! Reads the two files that supply settings missing from an address: `~/.pgpass` and
//! `~/.pg_service.conf`.
//!
//! The password file is reread for each connection, so that password changes take effect.

use std::path::{Path, PathBuf};

use super::address::Environment;
use super::syntax::Setting;
use crate::base::system;

/// The values that a line of the password file must match.
pub(super) struct Login<'a> {
    pub(super) host: &'a str,
    pub(super) port: u16,
    pub(super) database: &'a str,
    pub(super) user: &'a str,
}

/// The password from the first matching line. As in libpq, a file that other users can read is
/// ignored.
pub(super) fn password(file: &Path, login: &Login<'_>) -> Option<String> {
    let facts = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file)?;
    if !system::is_owner_only(&facts) {
        let file = file.display();
        tracing::warn!(
            %file,
            "ignoring the password file because other users can read it; run chmod 0600 on it"
        );
        return None;
    }
    let text = std::fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| password_of(line, login))
}

/// Matches a line of the form `host:port:database:user:password`, where `*` matches anything.
fn password_of(line: &str, login: &Login<'_>) -> Option<String> {
    if line.starts_with('#') {
        return None;
    }
    let port = login.port.to_string();
    // `localhost` also matches Unix sockets.
    let host = if login.host.starts_with('/') { "localhost" } else { login.host };
    let mut rest = line;
    for wanted in [[host, login.host], [port.as_str(); 2], [login.database; 2], [login.user; 2]] {
        let (field, after) = field(rest)?;
        if field != "*" && !wanted.contains(&field.as_str()) {
            return None;
        }
        rest = after;
    }
    Some(unescaped(rest))
}

/// Splits off the field before the first unescaped colon.
fn field(text: &str) -> Option<(String, &str)> {
    let mut is_escaped = false;
    let end = text.find(|character| {
        let is_end = character == ':' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_end
    })?;
    Some((unescaped(&text[..end]), &text[end + 1..]))
}

fn unescaped(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let escaped = if character == '\\' { characters.next() } else { None };
        result.push(escaped.unwrap_or(character));
    }
    result
}

/// Looks up the settings of a service. The error lists the files that were searched.
pub(super) fn service(
    name: &str,
    file: Option<&str>,
    environment: &Environment<'_>,
) -> Result<Vec<Setting>, String> {
    let own = match file {
        Some(file) => Some(PathBuf::from(file)),
        None => environment.home().map(|home| home.join(".pg_service.conf")),
    };
    let shared = environment.variable("PGSYSCONFDIR").map_or_else(
        || ["/etc/postgresql-common", "/etc"].map(PathBuf::from).to_vec(),
        |folder| vec![PathBuf::from(folder)],
    );
    let shared = shared.into_iter().map(|folder| folder.join("pg_service.conf"));
    let files: Vec<PathBuf> = own.into_iter().chain(shared).collect();
    for file in &files {
        if let Some(pairs) = service_in(file, name)? {
            return Ok(pairs);
        }
    }
    let files: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    Err(format!("refers to the service '{name}', which was not found in {}", files.join(", ")))
}

/// Looks up a service in one file. An unreadable file is an error, because the next file may use
/// the same name for a different database.
fn service_in(file: &std::path::Path, name: &str) -> Result<Option<Vec<Setting>>, String> {
    use std::io::ErrorKind::{NotADirectory, NotFound};
    match std::fs::read(file) {
        Ok(bytes) => Ok(section(&String::from_utf8_lossy(&bytes), name)),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        Err(error) => Err(format!(
            "refers to the service '{name}', but the service file {} cannot be read: {error}",
            file.display()
        )),
    }
}

/// The settings in the section `[name]`.
fn section(text: &str, name: &str) -> Option<Vec<Setting>> {
    let mut lines = text.lines().map(str::trim);
    lines.find(|line| {
        line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) == Some(name)
    })?;
    let lines = lines.take_while(|line| !line.starts_with('['));
    let pairs = lines.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    Some(pairs.map(|(name, value)| Setting::new(name.trim(), value.trim())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_that_fits_gives_the_password() {
        let login = |host| Login { host, port: 5433, database: "shop", user: "ann" };
        let find = |text: &str, host| text.lines().find_map(|line| password_of(line, &login(host)));
        let text = "# db:5433:shop:ann:no\nother:5433:*:*:no\ndb:5432:*:*:no\n\
                    db:*:shop:ann:a\\:b\\\\c:d\ndb:*:*:*:late\nlocalhost:*:*:*:socket\n\
                    \\:\\:1:*:*:*:six";
        assert_eq!(find(text, "db").as_deref(), Some("a:b\\c:d"));
        assert_eq!(find(text, "/run/postgresql").as_deref(), Some("socket"));
        assert_eq!(find(text, "::1").as_deref(), Some("six"));
        assert_eq!(find(text, "elsewhere"), None);
    }

    #[test]
    fn a_service_has_the_lines_below_its_name() {
        let text = "[a]\nhost=x\n\n[shop]\n# comment\nhost = db\ndbname=shop\n[b]\nport=1";
        let pairs = section(text, "shop").unwrap();
        let pairs: Vec<_> = pairs.iter().map(|pair| (&*pair.name, &*pair.value)).collect();
        assert_eq!(pairs, [("host", "db"), ("dbname", "shop")]);
        assert!(section(text, "c").is_none());
    }

    #[test]
    fn only_a_missing_service_file_is_skipped() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("services");
        assert!(matches!(service_in(&file, "shop"), Ok(None)));
        std::fs::write(&file, b"# caf\xe9\n[shop]\nhost=db").unwrap();
        assert!(matches!(service_in(&file, "shop"), Ok(Some(settings)) if settings.len() == 1));
        assert!(service_in(folder.path(), "shop").err().unwrap().contains("cannot be read"));
    }
}
