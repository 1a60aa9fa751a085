//! Splits a connection string into settings. Accepts a URL, or libpq's `name=value` pairs.
//!
//! `address` interprets the settings. Invariant: an error message never quotes anything that could
//! be part of a password.

use percent_encoding::percent_decode_str;

/// The format that error messages recommend.
pub const FORM: &str = "postgresql://user:password@host:5432/database";

/// The error for a host that cannot be parsed.
pub const MANY_COLONS: &str = "has a host with more than one colon; write an IPv6 address \
    as [::1]:5432, and percent-encode any special characters in the password";

/// A setting, as the user wrote it.
pub struct Setting {
    pub name: String,
    pub value: String,
    /// Whether the name could be part of an unquoted password.
    pub may_be_password: bool,
}

impl Setting {
    pub fn new(name: impl Into<String>, value: impl Into<String>) -> Self {
        Self { name: name.into(), value: value.into(), may_be_password: false }
    }
}

fn mark_possible_password_parts(pairs: &mut [Setting]) {
    let password = pairs.iter().position(|pair| pair.name == "password");
    let after = password.map_or(pairs.len(), |at| at + 1);
    pairs[after..].iter_mut().for_each(|pair| pair.may_be_password = true);
}

/// Whether a string is a PostgreSQL URL: either libpq's form, or the `SQLAlchemy` form that
/// includes a driver name.
pub fn is_url(text: &str) -> bool {
    after_scheme(text.trim_start()).is_some()
}

fn after_scheme(text: &str) -> Option<&str> {
    let (scheme, rest) = text.split_once("://")?;
    let (name, driver) = scheme.split_once('+').unwrap_or((scheme, ""));
    let is_driver = driver.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    (matches!(name, "postgresql" | "postgres") && is_driver).then_some(rest)
}

/// Parses a connection string into its settings, in order.
pub fn pairs(text: &str) -> Result<Vec<Setting>, String> {
    let text = text.trim();
    if let Some(rest) = after_scheme(text) {
        return url(rest);
    }
    if let Some((scheme, _)) = text.split_once("://")
        && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+_-.:".contains(&byte))
    {
        return Err(format!(
            "starts with {scheme}://, which is not a PostgreSQL scheme; use the form {FORM}"
        ));
    }
    list(text)
}

/// Parses the part after the scheme: `user:password@host:port,host:port/database?name=value&...`.
fn url(rest: &str) -> Result<Vec<Setting>, String> {
    let mut pairs = Vec::new();
    let (user, rest) = user_info(rest);
    if let Some(user) = user {
        let (user, password) = user.split_once(':').unwrap_or((user, ""));
        pairs.push(Setting::new("user", decoded(user)));
        pairs.push(Setting::new("password", decoded(password)));
    }
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
    if database.contains('@') || database.contains("://") {
        return Err(
            "has another address in place of the database name; percent-encode any special \
             characters in the password, and list multiple hosts as \
             postgresql://user:password@one:5432,two:5432/database"
                .to_owned(),
        );
    }
    if hosts.split(',').any(|host| !host.starts_with('[') && host.matches(':').count() > 1) {
        return Err(MANY_COLONS.to_owned());
    }
    pairs.push(Setting::new("host", decoded(hosts)));
    pairs.push(Setting::new("dbname", decoded(database)));
    let before_query = pairs.len();
    for setting in query.split('&').filter(|setting| !setting.is_empty()) {
        let Some((name, value)) = setting.split_once('=') else {
            return Err(
                "has a query parameter without a value; use name=value&name=value, and write a \
                 '&' in a value as %26"
                    .to_owned(),
            );
        };
        let (name, value) = (decoded(name), decoded(value));
        let mut known = pairs[before_query..].iter_mut();
        match known.find(|pair| name == "host" && pair.name == name) {
            // This is how SQLAlchemy lists multiple hosts.
            Some(hosts) => hosts.value.extend([",", value.as_str()]),
            None => pairs.push(Setting::new(name, value)),
        }
    }
    mark_possible_password_parts(&mut pairs[before_query..]);
    let ports = ports(hosts);
    if ports.contains(|one| one != ',') && pairs[before_query..].iter().any(|it| it.name == "host")
    {
        // A host in the query string overrides only the host, not the port.
        pairs.insert(before_query, Setting::new("port", ports));
    }
    Ok(pairs)
}

/// The ports of a URL's hosts, in order.
fn ports(hosts: &str) -> String {
    let port = |host: &str| match host.rsplit_once(':') {
        Some((_, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => port.to_owned(),
        _ => String::new(),
    };
    hosts.split(',').map(port).collect::<Vec<_>>().join(",")
}

/// Splits off the user and password. An unescaped password may contain `@` or `/`.
fn user_info(rest: &str) -> (Option<&str>, &str) {
    let hosts = rest.find('/').unwrap_or(rest.len());
    let before_query = rest.find('?').unwrap_or(rest.len());
    // An `@` can only follow a `/` if that `/` is part of the password.
    let of_password = rest[..before_query]
        .rfind('@')
        .filter(|at| *at > hosts && rest[..hosts].contains(':') && !rest[..*at].contains("://"));
    let at = of_password.or_else(|| rest[..hosts].rfind('@'));
    at.map_or((None, rest), |at| (Some(&rest[..at]), &rest[at + 1..]))
}

/// Decodes percent escapes such as `%40`. A `%` that does not start a valid escape is kept.
fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Parses the form `name=value name='a value'`.
fn list(text: &str) -> Result<Vec<Setting>, String> {
    let mut pairs = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=').unwrap_or((rest, ""));
        let name = name.trim_end();
        if name.len() == rest.len() || name.is_empty() || name.contains(char::is_whitespace) {
            return Err(format!(
                "cannot be parsed; use the form {FORM}, or name=value pairs with single quotes \
                 around values that contain spaces"
            ));
        }
        let (value, after) = value(after.trim_start())?;
        pairs.push(Setting::new(name, value));
        rest = after.trim_start();
    }
    mark_possible_password_parts(&mut pairs);
    Ok(pairs)
}

/// Parses one value, and returns it with the remaining text.
fn value(text: &str) -> Result<(String, &str), String> {
    let inner = text.strip_prefix('\'');
    let text = inner.unwrap_or(text);
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => value.extend(characters.next().map(|(_, escaped)| escaped)),
            '\'' if inner.is_some() => return Ok((value, &text[at + 1..])),
            _ if inner.is_none() && character.is_whitespace() => return Ok((value, &text[at..])),
            _ => value.push(character),
        }
    }
    if inner.is_some() {
        return Err(format!(
            "has an unclosed single quote; escape a quote in a value as \\', or use the form {FORM}"
        ));
    }
    Ok((value, ""))
}
