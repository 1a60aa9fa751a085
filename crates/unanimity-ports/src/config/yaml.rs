//! Reads the settings of a YAML file into a tree with line numbers, subject to size limits.
//!
//! Invariants: a duplicate key is reported, and the first occurrence wins; aliases are expanded to
//! copies, whose total size is limited; an application's own sections are only parsed, unless an
//! alias brings them into ours.
//!
//! Resolves the type of a plain scalar according to the YAML core schema (YAML 1.2.2, section
//! 10.3.2). A scalar that matches no other type is a string.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::yaml_document::{Item, Shape, Unreadable, parse};
use crate::model::value::Value;

/// The top-level key, which contains all sections.
const ROOT: &str = "coordination_service";
/// The key whose value is merged into its section.
const MERGE: &str = "<<";
/// The maximum size of a file.
const BYTES_MAX: usize = 16 << 20;
/// The maximum number of nodes in the settings, including expanded aliases.
const NODES_MAX: usize = 10_000;
/// The maximum nesting depth of the settings.
const DEPTH_MAX: usize = 32;

/// The line number (or 0), the key's full path (or an empty string), the problem, and a hint for
/// fixing it.
pub type Problem = (usize, String, String, String);

/// A problem for which the entire file is rejected.
fn fatal(line: usize, message: impl Into<String>, hint: impl Into<String>) -> Problem {
    (line, String::new(), message.into(), hint.into())
}

/// A value with its line number.
#[derive(Clone, Debug)]
pub struct Node {
    /// The value.
    pub content: Content,
    /// The line number, starting at 1. For an entry of a section, this is the line of its key.
    pub line: usize,
}

/// The content of a node.
#[derive(Clone, Debug)]
pub enum Content {
    /// A scalar. Its text is kept, so that it can be interpreted according to its key's type.
    Scalar {
        /// The value according to YAML.
        value: Value,
        /// The text, without quotes.
        text: String,
    },
    /// A list.
    List(Vec<Node>),
    /// A section.
    Map(Vec<(String, Node)>),
}

/// Reads a file. Returns the tree, unless the entire file is rejected, and all problems found.
/// The application's own sections are empty in the tree.
pub fn read_file(path: &Path) -> (Option<Node>, Vec<Problem>) {
    let mut problems = Vec::new();
    let root = text_of(path).and_then(|text| {
        let items = parse(&text).map_err(|error| unreadable(&text, error))?;
        Tree { items: &items, problems: &mut problems, open: Vec::new(), nodes: 0 }.root()
    });
    (root.map_err(|problem| problems.push(problem)).ok(), problems)
}

fn text_of(path: &Path) -> Result<String, Problem> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|it| it.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    if let Err(error) = read {
        let hint = "specify the path of a YAML file that this process can read";
        return Err(fatal(0, format!("cannot be read: {error}"), hint));
    }
    if bytes.len() > BYTES_MAX {
        let message = format!("is larger than {BYTES_MAX} bytes");
        return Err(fatal(0, message, "the file should contain only the configuration"));
    }
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed {
        let line = text.lines().position(|it| it.contains(char::REPLACEMENT_CHARACTER));
        return Err(fatal(line.map_or(0, |it| it + 1), "is not valid UTF-8", "save it as UTF-8"));
    }
    Ok(text.into_owned())
}

fn unreadable(text: &str, error: Unreadable) -> Problem {
    match error {
        Unreadable::SecondDocument(line) => {
            fatal(line, "contains more than one document", "use one document per file")
        }
        Unreadable::TooDeep(line) => too_deep(line),
        Unreadable::Syntax(line, problem) => {
            fatal(line, format!("is not valid YAML: {problem}"), syntax_hint(text, line))
        }
    }
}

fn too_deep(line: usize) -> Problem {
    let message = format!("is nested more than {DEPTH_MAX} levels deep");
    fatal(line, message, "no setting is nested that deeply")
}

/// Names the whitespace that an editor shows as a space, but that YAML does not treat as one.
fn syntax_hint(text: &str, line: usize) -> String {
    // The parser may only notice the mistake on the following line.
    let near = (1..).zip(text.lines()).skip(line.saturating_sub(2)).take(2);
    for (number, content) in near {
        if content.contains('\u{a0}') {
            return format!("use spaces instead of the no-break space (U+00A0) on line {number}");
        }
        if content.trim_start_matches(' ').starts_with('\t') {
            return "use spaces: YAML does not allow tabs for indentation".to_owned();
        }
    }
    "check the quotes on this line, and the indentation of this and the preceding lines".to_owned()
}

/// A key of a section, and the index of its value.
struct Entry<'a> {
    /// `None` if the key is not a scalar.
    name: Option<&'a str>,
    line: usize,
    value: usize,
}

/// Expands a document into a tree.
struct Tree<'a> {
    items: &'a [Item],
    problems: &'a mut Vec<Problem>,
    /// The items that are being expanded.
    open: Vec<usize>,
    nodes: usize,
}

impl<'a> Tree<'a> {
    fn root(&mut self) -> Result<Node, Problem> {
        let hint = format!("start with {ROOT}: and put the sections below it");
        let empty = fatal(0, "is empty", hint);
        let line = self.items.first().ok_or_else(|| empty.clone())?.line;
        let entries = self.entries(0, "")?;
        if entries.iter().all(|it| it.name != Some(ROOT)) {
            let root = self.node(0, line, "")?;
            let is_null = matches!(root.content, Content::Scalar { value: Value::Null, .. });
            return if is_null { Err(empty) } else { Ok(root) };
        }
        self.problems.retain(|(_, path, ..)| path == ROOT);
        let mut sections = Vec::new();
        for Entry { name, line, value } in entries {
            let node = match name {
                Some(ROOT) => self.node(value, line, "")?,
                _ => Node { content: Content::Map(Vec::new()), line },
            };
            sections.extend(name.map(|name| (name.to_owned(), node)));
        }
        Ok(Node { content: Content::Map(sections), line })
    }

    fn report(&mut self, line: usize, path: &str, message: String, hint: &str) {
        let problem = (line, path.to_owned(), message, hint.to_owned());
        if !self.problems.contains(&problem) && self.problems.len() < NODES_MAX {
            self.problems.push(problem);
        }
    }

    /// Begins the expansion of an item, within the limits. The caller pops `open` afterwards.
    fn enter(&mut self, index: usize, line: usize) -> Result<(), Problem> {
        self.nodes += 1;
        if self.nodes > NODES_MAX {
            let message = format!("has more than {NODES_MAX} values, including expanded aliases");
            return Err(fatal(line, message, "include only the settings that you need"));
        }
        if self.open.contains(&index) {
            let message = "has an alias that refers to a value containing it";
            return Err(fatal(line, message, "write out the settings in full"));
        }
        self.open.push(index);
        if self.open.len() > DEPTH_MAX { Err(too_deep(line)) } else { Ok(()) }
    }

    fn node(&mut self, index: usize, line: usize, path: &str) -> Result<Node, Problem> {
        self.enter(index, line)?;
        let Item { shape, tag, .. } = &self.items[index];
        let (content, usual_tag) = match shape {
            Shape::Scalar { text, is_plain } => {
                let is_text = !is_plain || tag.is_some();
                let value = if is_text { Value::Text(text.as_str().into()) } else { resolve(text) };
                (Content::Scalar { value, text: text.clone() }, "tag:yaml.org,2002:str")
            }
            Shape::List(all) => {
                let nodes = all.iter().map(|it| self.node(*it, self.items[*it].line, path));
                (Content::List(nodes.collect::<Result<_, _>>()?), "tag:yaml.org,2002:seq")
            }
            Shape::Map(_) => (self.section(index, path)?, "tag:yaml.org,2002:map"),
        };
        if let Some(tag) = tag.as_ref().filter(|it| *it != usual_tag) {
            // A local tag may be a password that lacks its quotes.
            let (message, hint) = if tag.starts_with('!') {
                (
                    "has a tag".to_owned(),
                    "remove it, or put quotes around a string that starts with !",
                )
            } else {
                (format!("has the tag {tag}"), "remove the tag")
            };
            self.report(line, path, message, hint);
        }
        self.open.pop();
        Ok(Node { content, line })
    }

    fn section(&mut self, index: usize, path: &str) -> Result<Content, Problem> {
        let mut nodes = Vec::new();
        for Entry { name, line, value } in self.entries(index, path)? {
            let Some(name) = name else {
                let message = "has a list or a section where a key is expected";
                let hint = "put quotes around a string that starts with [ or {";
                return Err(fatal(line, message, hint));
            };
            nodes.push((name.to_owned(), self.node(value, line, &joined(path, name))?));
        }
        Ok(Content::Map(nodes))
    }

    /// The entries of a section, with the merge key applied. A section's own keys win, and then
    /// those of the earlier source.
    fn entries(&mut self, index: usize, path: &str) -> Result<Vec<Entry<'a>>, Problem> {
        let items = self.items;
        let Shape::Map(all) = &items[index].shape else { return Ok(Vec::new()) };
        let (mut entries, mut lines, mut merge) = (Vec::new(), HashMap::new(), None);
        for &[key, value] in all.as_chunks().0 {
            let line = items[key].line;
            let Shape::Scalar { text: name, .. } = &items[key].shape else {
                entries.push(Entry { name: None, line, value });
                continue;
            };
            if let Some(first) = lines.get(name.as_str()) {
                let message = format!("is defined twice, first on line {first}");
                self.report(line, &joined(path, name), message, "remove one of them");
                continue;
            }
            lines.insert(name.as_str(), line);
            if name == MERGE {
                merge = Some((value, line));
            } else {
                entries.push(Entry { name: Some(name), line, value });
            }
        }
        let Some((merged, line)) = merge else { return Ok(entries) };
        let only = [merged];
        let sources = if let Shape::List(all) = &items[merged].shape { &all[..] } else { &only };
        for &source in sources {
            if !matches!(items[source].shape, Shape::Map(_)) {
                let hint = "give << the alias of a section, or a list of such aliases";
                self.report(line, path, "merges something other than a section".to_owned(), hint);
            }
            self.enter(source, line)?;
            let more = self.entries(source, path)?.into_iter();
            entries.extend(
                more.filter(|it| it.name.is_none_or(|name| lines.insert(name, line).is_none())),
            );
            self.open.pop();
        }
        Ok(entries)
    }
}

fn joined(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Returns the value of a plain scalar.
pub fn resolve(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Value::Float(f64::INFINITY),
        "-.inf" | "-.Inf" | "-.INF" => Value::Float(f64::NEG_INFINITY),
        ".nan" | ".NaN" | ".NAN" => Value::Float(f64::NAN),
        text => number(text).unwrap_or_else(|| Value::Text(text.into())),
    }
}

fn number(text: &str) -> Option<Value> {
    for (prefix, radix) in [("0o", 8), ("0x", 16)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            let is_unsigned = digits.starts_with(|first: char| first.is_digit(radix));
            let number = i64::from_str_radix(digits, radix).ok().filter(|_| is_unsigned);
            return number.map(Value::Int);
        }
    }
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if unsigned.starts_with(|first: char| first.is_ascii_digit())
        && let Ok(number) = text.parse()
    {
        return Some(Value::Int(number));
    }
    // Check the characters, because Rust's parser also accepts words such as "infinity".
    let first = unsigned.strip_prefix('.').unwrap_or(unsigned).chars().next()?;
    let is_number = first.is_ascii_digit()
        && unsigned.chars().all(|c| c.is_ascii_digit() || matches!(c, '.' | 'e' | 'E' | '-' | '+'));
    text.parse().ok().filter(|_| is_number).map(Value::Float)
}
