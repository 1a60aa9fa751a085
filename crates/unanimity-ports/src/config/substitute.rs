//! Substitutes environment variables for `${NAME}` and `${NAME:-default}`. `$${` is an escaped
//! `${`.
//!
//! Substitution is applied to each scalar after the file has been parsed, so a variable's value can
//! never inject another setting. Invariant: no error contains a variable's value.

use std::collections::BTreeMap;

/// Replaces every reference, or returns `None` if there are none. `Err` holds the problem and a
/// hint for fixing it.
pub fn substitute(
    text: &str,
    environment: &BTreeMap<String, String>,
) -> Result<Option<String>, (String, String)> {
    if !text.contains("${") {
        return Ok(None);
    }
    let (mut replaced, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(at) = rest.find("${") {
        let (before, reference) = rest.split_at(at);
        if let Some(escaped) = before.strip_suffix('$') {
            replaced.push_str(escaped);
            replaced.push_str("${");
            rest = &reference[2..];
            continue;
        }
        replaced.push_str(before);
        let Some(end) = reference.find('}') else {
            let hint = "use ${NAME} or ${NAME:-default}, or $${ for a literal ${";
            return Err(("has a ${ without a closing }".to_owned(), hint.to_owned()));
        };
        replaced.push_str(value_of(&reference[2..end], environment)?);
        rest = &reference[end + 1..];
    }
    replaced.push_str(rest);
    Ok(Some(replaced))
}

fn value_of<'a>(
    inside: &'a str,
    environment: &'a BTreeMap<String, String>,
) -> Result<&'a str, (String, String)> {
    let (name, default) =
        inside.split_once(":-").map_or((inside, None), |(name, default)| (name, Some(default)));
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if name.is_empty()
        || name.starts_with(|c: char| c.is_ascii_digit())
        || !name.chars().all(is_word)
    {
        let message = format!("contains ${{{inside}}}, which is not a valid variable name");
        let hint = "use ${NAME} or ${NAME:-default}, or $${ for a literal ${";
        return Err((message, hint.to_owned()));
    }
    // As in a shell, the default also applies to an empty variable.
    let given = environment.get(name).map(String::as_str);
    match (given, default) {
        (Some(value), None) => Ok(value),
        (Some(value), Some(_)) if !value.is_empty() => Ok(value),
        (_, Some(default)) => Ok(default),
        (None, None) => {
            let message = format!("refers to the environment variable {name}, which is not set");
            Err((message, format!("set it, or add a default with ${{{name}:-default}}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Result<Option<String>, (String, String)> {
        let entry = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        substitute(text, &BTreeMap::from([entry("HOST", "db"), entry("EMPTY", "")]))
    }

    #[test]
    fn variables_defaults_and_escapes_are_replaced() {
        let replaced = |text: &str| of(text).unwrap().unwrap();
        assert_eq!(replaced("a${HOST}b${HOST}"), "adbbdb");
        assert_eq!(replaced("${MISSING:-x:-y}"), "x:-y");
        assert_eq!(replaced("${EMPTY:-x}"), "x");
        assert_eq!(replaced("${EMPTY}"), "");
        assert_eq!(replaced("$${HOST} $$${HOST}"), "${HOST} $${HOST}");
        assert_eq!(of("cost: $5 $HOST"), Ok(None));
    }

    #[test]
    fn what_cannot_be_replaced_names_the_variable() {
        assert!(of("${MISSING}").unwrap_err().0.contains("MISSING"));
        assert!(of("${HOST").unwrap_err().0.contains("without a closing }"));
        assert!(of("${1A}").unwrap_err().0.contains("is not a valid variable name"));
        assert!(of("${}").unwrap_err().0.contains("is not a valid variable name"));
        assert!(of("${A-B}").unwrap_err().0.contains("is not a valid variable name"));
    }
}
