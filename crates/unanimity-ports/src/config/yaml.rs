//! Reads a YAML file into a tree with line numbers, subject to size limits.
//!
//! `saphyr-parser` parses YAML 1.2 into events. This module builds the tree without recursion, so
//! that deep nesting cannot overflow the stack. Invariants: a duplicate key is reported, and the
//! first occurrence wins; aliases are expanded to copies, whose total size is limited; anything
//! other than a single document with plain keys is rejected, with its line number; a problem in an
//! application's own section is reported only if an alias brings it into ours.
//!
//! Resolves the type of a plain scalar according to the YAML core schema (YAML 1.2.2, section
//! 10.3.2). A scalar that matches no other type is a string.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::Path;

use saphyr_parser::{Event, Parser, ScalarStyle, Tag};

use super::encoding::decode;
use super::substitute::substitute;
use crate::model::value::Value;

/// The top-level key, which contains all sections.
const ROOT: &str = "coordination_service";
/// The key whose value is merged into its section.
const MERGE: &str = "<<";
/// The maximum size of a file.
const BYTES_MAX: usize = 256 << 10;
/// The maximum number of nodes in a tree, including expanded aliases.
const NODES_MAX: usize = 10_000;
/// The maximum nesting depth.
const DEPTH_MAX: usize = 32;

/// The line number, the problem, and a hint for fixing it.
type FatalProblem = (usize, String, String);

fn fatal(line: usize, message: impl Into<String>, hint: impl Into<String>) -> FatalProblem {
    (line, message.into(), hint.into())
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
        /// The text, after the substitution of environment variables.
        text: String,
        /// Whether it refers to environment variables.
        is_substituted: bool,
    },
    /// A list.
    List(Vec<Node>),
    /// A section.
    Map(Vec<(String, Node)>),
    /// An invalid value, whose problem has already been reported.
    Invalid,
}

impl Node {
    /// The number of nodes in the tree.
    fn count(&self) -> usize {
        1 + match &self.content {
            Content::Scalar { .. } | Content::Invalid => 0,
            Content::List(nodes) => nodes.iter().map(Self::count).sum(),
            Content::Map(entries) => entries.iter().map(|(_, node)| node.count()).sum(),
        }
    }
}

/// The line number (or 0), the key's full path (or an empty string), the problem, and a hint for
/// fixing it.
pub type Problem = (usize, String, String, String);

/// Reads a file and substitutes environment variables. Returns the tree, unless the entire file is
/// rejected, and all problems found.
pub fn read_file(
    path: &Path,
    environment: &BTreeMap<String, String>,
) -> (Option<Node>, Vec<Problem>) {
    let mut tree = Tree {
        environment,
        problems: Vec::new(),
        open: Vec::new(),
        anchors: BTreeMap::new(),
        nodes: 0,
        root: None,
        has_root_key: false,
    };
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    let root = match read {
        Err(error) => Err((
            0,
            format!("cannot be read: {error}"),
            "specify the path of a YAML file that this process can read".to_owned(),
        )),
        Ok(_) => text_of(&bytes).and_then(|text| tree.parse(&text)),
    };
    let mut problems = Vec::new();
    for (section, problem) in tree.problems {
        let is_foreign = tree.has_root_key && section.is_some_and(|it| it != ROOT);
        if !is_foreign && !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    let report = |(line, message, hint)| problems.push((line, String::new(), message, hint));
    (root.map_err(report).ok(), problems)
}

fn text_of(bytes: &[u8]) -> Result<String, FatalProblem> {
    if bytes.len() > BYTES_MAX {
        let message = format!("is larger than {BYTES_MAX} bytes");
        return Err(fatal(0, message, "the file should contain only the configuration"));
    }
    decode(bytes).map_err(|line| fatal(line, "is not valid UTF-8", "save it as UTF-8"))
}

fn syntax_hint(text: &str, line: usize) -> String {
    // The parser may only notice the mistake on the following line.
    let near = text.lines().skip(line.saturating_sub(2)).take(2);
    let is_indented_by_tab =
        |line: &str| line.chars().take_while(|c| c.is_whitespace()).any(|c| c == '\t');
    if near.into_iter().any(is_indented_by_tab) {
        "use spaces: YAML does not allow tabs for indentation".to_owned()
    } else {
        "check the quotes on this line, and the indentation of this and the preceding lines"
            .to_owned()
    }
}

/// A list or section that has not been closed yet.
struct Open {
    anchor: usize,
    line: usize,
    /// The number of problems that were found before it.
    problems: usize,
    parts: Parts,
}

enum Parts {
    List(Vec<Node>),
    /// The entries so far, and the key for the next value.
    Map(Vec<(String, Node)>, Option<(String, usize)>),
}

/// The tree that is being built.
struct Tree<'a> {
    environment: &'a BTreeMap<String, String>,
    /// Each with the top-level key below which it was found.
    problems: Vec<(Option<String>, Problem)>,
    open: Vec<Open>,
    /// Each with its range in `problems`.
    anchors: BTreeMap<usize, (Node, Range<usize>)>,
    nodes: usize,
    root: Option<Node>,
    has_root_key: bool,
}

impl Tree<'_> {
    fn parse(&mut self, text: &str) -> Result<Node, FatalProblem> {
        for event in Parser::new_from_str(text) {
            let (event, span) = event.map_err(|error| {
                let line = error.marker().line().max(1);
                (line, format!("is not valid YAML: {}", error.info()), syntax_hint(text, line))
            })?;
            self.take(event, span.start.line().max(1))?;
        }
        let root = self
            .root
            .take()
            .filter(|root| !matches!(root.content, Content::Scalar { value: Value::Null, .. }));
        let hint = format!("start with {ROOT}: and put the sections below it");
        root.ok_or_else(|| fatal(0, "is empty", hint))
    }

    fn take(&mut self, event: Event<'_>, line: usize) -> Result<(), FatalProblem> {
        match event {
            Event::DocumentStart(_) if self.root.is_some() => {
                let message = "contains more than one document";
                Err(fatal(line, message, "use one document per file"))
            }
            Event::Scalar(text, style, anchor, tag) => {
                if self.expects_key() {
                    self.take_key(&text, line);
                    return Ok(());
                }
                let problems = self.problems.len();
                let node = self.scalar(&text, style, tag.as_deref(), line);
                self.add(node, anchor, problems)
            }
            Event::SequenceStart(anchor, tag) => {
                self.begin(anchor, line, tag.as_deref(), Parts::List(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                self.begin(anchor, line, tag.as_deref(), Parts::Map(Vec::new(), None))
            }
            Event::SequenceEnd | Event::MappingEnd => self.end(),
            Event::Alias(anchor) => self.copy(anchor, line),
            _ => Ok(()),
        }
    }

    fn expects_key(&self) -> bool {
        matches!(self.open.last(), Some(Open { parts: Parts::Map(_, None), .. }))
    }

    fn take_key(&mut self, name: &str, line: usize) {
        self.has_root_key |= self.open.len() == 1 && name == ROOT;
        if let Some(Open { parts: Parts::Map(_, pending), .. }) = self.open.last_mut() {
            *pending = Some((name.to_owned(), line));
        }
    }

    fn report(&mut self, problem: Problem) {
        let section = match self.open.first().map(|open| &open.parts) {
            // What is merged into the top level may be our section.
            Some(Parts::Map(_, Some((name, _)))) if name != MERGE => Some(name.clone()),
            _ => None,
        };
        self.problems.push((section, problem));
    }

    /// Returns the full path of the current value.
    fn path(&self) -> String {
        let names = self.open.iter().filter_map(|open| match &open.parts {
            Parts::Map(_, Some((name, _))) if name != ROOT && name != MERGE => Some(name.as_str()),
            _ => None,
        });
        names.collect::<Vec<_>>().join(".")
    }

    fn report_tag(&mut self, tag: Option<&Tag>, line: usize) {
        if let Some(tag) = tag {
            let message = format!("has the tag {}{}", tag.handle, tag.suffix);
            self.report((line, self.path(), message, "remove the tag".to_owned()));
        }
    }

    fn scalar(&mut self, text: &str, style: ScalarStyle, tag: Option<&Tag>, line: usize) -> Node {
        let is_text = tag.is_some_and(|tag| tag.is_yaml_core_schema() && tag.suffix == "str");
        self.report_tag(tag.filter(|_| !is_text), line);
        let is_plain = style == ScalarStyle::Plain && !is_text;
        let content = match substitute(text, self.environment) {
            Ok(substituted) => {
                let is_substituted = substituted.is_some();
                let text = substituted.unwrap_or_else(|| text.to_owned());
                let value =
                    if is_plain { resolve(&text) } else { Value::Text(text.as_str().into()) };
                Content::Scalar { value, text, is_substituted }
            }
            Err((message, hint)) => {
                self.report((line, self.path(), message, hint));
                Content::Invalid
            }
        };
        Node { content, line }
    }

    fn begin(
        &mut self,
        anchor: usize,
        line: usize,
        tag: Option<&Tag>,
        parts: Parts,
    ) -> Result<(), FatalProblem> {
        if self.expects_key() {
            let message = "has a list or a section where a key is expected";
            return Err(fatal(line, message, "put quotes around a string that starts with [ or {"));
        }
        if self.open.len() >= DEPTH_MAX {
            let message = format!("is nested more than {DEPTH_MAX} levels deep");
            return Err(fatal(line, message, "no setting is nested that deeply"));
        }
        let problems = self.problems.len();
        self.report_tag(tag, line);
        self.open.push(Open { anchor, line, problems, parts });
        Ok(())
    }

    fn end(&mut self) -> Result<(), FatalProblem> {
        let Some(Open { anchor, line, problems, parts }) = self.open.pop() else { return Ok(()) };
        let content = match parts {
            Parts::List(nodes) => Content::List(nodes),
            Parts::Map(entries, _) => Content::Map(self.merged(entries)),
        };
        self.add(Node { content, line }, anchor, problems)
    }

    /// Applies the merge key. A section's own keys win, and then those of the earlier source.
    fn merged(&mut self, mut entries: Vec<(String, Node)>) -> Vec<(String, Node)> {
        let Some(at) = entries.iter().position(|(name, _)| name == MERGE) else { return entries };
        let (_, merge) = entries.remove(at);
        let line = merge.line;
        let sources = if let Content::List(nodes) = merge.content { nodes } else { vec![merge] };
        for source in sources {
            let Content::Map(more) = source.content else {
                let message = "merges something other than a section".to_owned();
                let hint = "give << the alias of a section, or a list of such aliases".to_owned();
                self.report((line, self.path(), message, hint));
                continue;
            };
            for (name, node) in more {
                if entries.iter().all(|(known, _)| *known != name) {
                    entries.push((name, node));
                }
            }
        }
        entries
    }

    fn copy(&mut self, anchor: usize, line: usize) -> Result<(), FatalProblem> {
        if self.expects_key() {
            let message = "has an alias where a key is expected";
            return Err(fatal(line, message, "write out the key"));
        }
        let Some((node, _)) = self.anchors.get(&anchor) else {
            let message = "has an alias that refers to a value containing it";
            return Err(fatal(line, message, "write out the settings in full"));
        };
        // Check the limit before copying, because the copy uses memory.
        self.count(node.count() - 1, line)?;
        let Some((node, problems)) = self.anchors.get(&anchor).cloned() else { return Ok(()) };
        self.count(problems.len(), line)?;
        for at in problems {
            self.report(self.problems[at].1.clone());
        }
        self.add(node, 0, 0)
    }

    fn count(&mut self, more: usize, line: usize) -> Result<(), FatalProblem> {
        self.nodes += more;
        if self.nodes > NODES_MAX {
            let message = format!("has more than {NODES_MAX} values, including expanded aliases");
            return Err(fatal(line, message, "include only the settings that you need"));
        }
        Ok(())
    }

    /// Adds a node. Its problems begin at the index `problems`.
    fn add(&mut self, node: Node, anchor: usize, problems: usize) -> Result<(), FatalProblem> {
        self.count(1, node.line)?;
        if anchor > 0 {
            // The anchor keeps a copy, which also counts toward the limit.
            self.count(node.count(), node.line)?;
            self.anchors.insert(anchor, (node.clone(), problems..self.problems.len()));
        }
        match self.open.last_mut().map(|open| &mut open.parts) {
            None => self.root = Some(node),
            Some(Parts::List(nodes)) => nodes.push(node),
            Some(Parts::Map(entries, pending)) => {
                let Some((name, line)) = pending.take() else { return Ok(()) };
                if let Some((_, first)) = entries.iter().find(|(known, _)| *known == name) {
                    let message = format!("is defined twice, first on line {}", first.line);
                    let path = match self.path() {
                        outer if outer.is_empty() => name,
                        outer => format!("{outer}.{name}"),
                    };
                    self.report((line, path, message, "remove one of them".to_owned()));
                } else {
                    entries.push((name, Node { line, ..node }));
                }
            }
        }
        Ok(())
    }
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
