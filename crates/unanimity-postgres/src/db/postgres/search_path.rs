//! The `search_path` that an address names.
//!
//! On a direct connection, that path is the session's default. A pooler logs in without it, so the
//! default is the role's, and each transaction must name the address's schemas itself.

/// Gives the rest of a transaction the default `search_path`, whatever another client of a pooler
/// has left in the session. It takes no snapshot.
pub const DEFAULT_PATH: &str = "SET LOCAL search_path TO DEFAULT";

/// The schemas that an address names, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchPath(pub Vec<String>);

impl SearchPath {
    /// Finds the last `search_path` in the `options` of an address, as the server does.
    pub(super) fn in_options(options: &str) -> Option<Self> {
        let (mut words, mut found) = (words(options).into_iter(), None);
        while let Some(word) = words.next() {
            let setting = match word.strip_prefix("-c").or_else(|| word.strip_prefix("--")) {
                Some("") => words.next().unwrap_or_default(),
                setting => setting.unwrap_or_default().to_owned(),
            };
            if let Some((name, value)) = setting.split_once('=')
                && name.replace('-', "_").eq_ignore_ascii_case("search_path")
            {
                found = Some(Self(identifiers(value)));
            }
        }
        found
    }

    /// The value of the setting.
    pub fn list(&self) -> String {
        let quoted = |name: &String| format!("\"{}\"", name.replace('"', "\"\""));
        let names: Vec<_> = self.0.iter().map(quoted).collect();
        // Every path includes this schema.
        if names.is_empty() { "pg_catalog".to_owned() } else { names.join(", ") }
    }

    /// Like [`DEFAULT_PATH`], for this path.
    pub fn set_local(&self) -> String {
        format!("SET LOCAL search_path TO {}", self.list())
    }

    /// Explains why `table` is not created in this path, if only the role's path has it.
    pub fn describe_earlier_table(&self, table: &str, schema: &str) -> String {
        let path = self.list();
        format!(
            "the address names the schema {path}, but the table {table} exists only in the schema \
             {schema}, which version 0.4.0 has used instead behind a pooler; to keep using that \
             table, remove the schema from the address; to use {path}, start the service once with \
             the address of the server itself, which creates its tables there"
        )
    }
}

/// A query for the schema in which the current path finds `table`. It returns no row if none.
pub fn schema_of_sql(table: &str) -> String {
    format!(
        "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('{table}')"
    )
}

/// Splits options at spaces. A backslash escapes the next character.
fn words(options: &str) -> Vec<String> {
    let (mut words, mut word, mut characters) = (Vec::new(), String::new(), options.chars());
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.extend(characters.next()),
            it if it.is_ascii_whitespace() => words.push(std::mem::take(&mut word)),
            it => word.push(it),
        }
    }
    words.into_iter().chain([word]).filter(|word| !word.is_empty()).collect()
}

/// Splits a list of identifiers, and converts those without quotes to lower case.
fn identifiers(list: &str) -> Vec<String> {
    let (mut names, mut name, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = list.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => name.push('"'),
            '"' => is_quoted = !is_quoted,
            it if is_quoted => name.push(it),
            ',' => names.push(std::mem::take(&mut name)),
            it if it.is_ascii_whitespace() => {}
            it => name.push(it.to_ascii_lowercase()),
        }
    }
    names.into_iter().chain([name]).filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_read_in_every_form_that_the_server_accepts() {
        for (options, expected) in [
            ("-cwork_mem=1MB", None),
            ("-csearch_path=Shop", Some(r#""shop""#)),
            ("-c  search_path=a,\\ b -cjit=off", Some(r#""a", "b""#)),
            ("-csearch_path=a --Search-Path=$user", Some(r#""$user""#)),
            (r#"-csearch_path="A,\ ""b",c"#, Some(r#""A, ""b", "c""#)),
            ("-csearch_path=", Some("pg_catalog")),
        ] {
            let found = SearchPath::in_options(options).map(|path| path.list());
            assert_eq!(found.as_deref(), expected, "{options}");
        }
    }
}
