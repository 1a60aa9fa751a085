//! Finds the values that each parameter of a MySQL or SQLite statement is combined with.
//!
//! Neither database reports this. The reader resolves names with the columns that the database
//! lists, and follows values through expressions, aliases and subqueries. It does not validate the
//! statement. Invariant: a name or a clause that it cannot resolve is [`Source::Unknown`].

mod expressions;
mod queries;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use crate::model::sql::{Kind, Syntax, Token, tokens};

/// Limits the recursion.
const DEPTH_MAX: usize = 150;
const LONG_OPERATORS: &str = "<=> ->> <= >= <> != == << >> || && -> := */";

/// The lowercase names and the types of the columns of each table in [`Reading::tables`].
pub type Catalog<T> = HashMap<String, Vec<(String, T)>>;

/// Where a value comes from.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source<T> {
    /// The placeholder with this index, in the order of the text.
    Parameter(usize),
    Column(T),
    /// The result of the operator or the function with this lowercase name.
    Result(String),
    Text,
    Number,
    Unknown,
}

/// The value of an expression.
#[derive(Clone, Default)]
pub struct Operand<T> {
    /// It is one of these, unchanged.
    pub sources: BTreeSet<Source<T>>,
    /// The values from which it is computed, if they affect its type.
    pub inputs: BTreeSet<Source<T>>,
    pub span: Range<usize>,
    /// Whether it is just a placeholder, a column or a column's alias.
    pub is_bare: bool,
}

impl<T: Copy + Default + Ord> Operand<T> {
    fn of(source: Source<T>) -> Self {
        let is_bare = matches!(source, Source::Parameter(_) | Source::Column(_));
        Self { sources: [source].into(), is_bare, ..Self::default() }
    }

    fn any_of(operands: impl IntoIterator<Item = Self>) -> Self {
        operands.into_iter().fold(Self::default(), |mut all, it| {
            all.sources.extend(it.sources);
            all.inputs.extend(it.inputs);
            Self { span: it.span, ..all }
        })
    }

    /// Returns its source, if it is bare.
    pub fn bare(&self) -> Option<&Source<T>> {
        self.sources.first().filter(|_| self.is_bare)
    }

    pub fn origins(&self) -> impl Iterator<Item = &Source<T>> {
        self.sources.iter().chain(&self.inputs)
    }
}

/// How operands are combined.
#[derive(Clone, PartialEq)]
pub enum Relation {
    /// The second is written to the first.
    Assigned,
    Equal,
    Ordered,
    /// The second is an item of `IN`.
    Listed,
    /// Any other test for equality, as in `NULLIF`. A single operand is compared between rows.
    Matched,
    /// The only operand is a sort key.
    Sorted,
    /// One of them is chosen, as in `COALESCE`.
    Alternatives,
    Arguments(String),
}

/// What a statement does with its parameters.
#[derive(Default)]
pub struct Reading<T> {
    /// The quoted names of its tables, beginning with the one that it writes.
    pub tables: Vec<String>,
    pub uses: Vec<(Relation, Row<T>)>,
    /// The extent of each value in the rows of an `INSERT`, and its column.
    pub inserted: Vec<(Range<usize>, Operand<T>)>,
    /// Whether the statement is nested too deeply, so that tables and uses are missing.
    pub is_partial: bool,
}

/// Reads a statement. An empty catalog is enough to find its tables.
pub fn read<T: Copy + Default + Ord>(
    statement: &str,
    syntax: Syntax,
    catalog: &Catalog<T>,
) -> Reading<T> {
    let is_mysql = syntax == Syntax::Mysql;
    let mut reader = Reader { catalog: Some(catalog), is_mysql, ..Reader::default() };
    let mut start = 0;
    for token in tokens(statement, syntax) {
        start = token.start.max(start);
        reader.placeholders.extend((token.kind == Kind::Placeholder).then_some(start));
        // The tokenizer splits `<=` for MySQL, and does not split `<-` for SQLite.
        while start < token.end() {
            let rest = &statement[start..];
            let long = LONG_OPERATORS.split(' ').find(|it| rest.starts_with(it));
            let text = long.unwrap_or_else(|| {
                if token.kind == Kind::Operator { &rest[..1] } else { token.text }
            });
            reader.tokens.extend((text != "*/").then_some(Token { text, start, ..token }));
            start += text.len();
        }
    }
    reader.query(None);
    reader.reading
}

type Row<T> = Vec<Operand<T>>;

#[derive(Default)]
struct Reader<'a, T> {
    catalog: Option<&'a Catalog<T>>,
    is_mysql: bool,
    tokens: Vec<Token<'a>>,
    placeholders: Vec<usize>,
    at: usize,
    depth: usize,
    /// Whether `ON DUPLICATE KEY` has been read, after which `VALUES` is a function.
    is_upsert: bool,
    /// The columns of the current query, and of those around it.
    scope: Vec<queries::Field<T>>,
    outer: Vec<Vec<queries::Field<T>>>,
    /// The tables that `WITH` has defined.
    defined: Vec<(String, queries::Columns<T>)>,
    reading: Reading<T>,
}

/// Whether a word is in a list that is separated by spaces.
pub fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|it| it.eq_ignore_ascii_case(word))
}

impl<'a, T: Copy + Default + Ord> Reader<'a, T> {
    fn peek(&self, offset: usize) -> Token<'a> {
        self.tokens.get(self.at + offset).copied().unwrap_or(Token::EDGE)
    }

    fn is(&self, offset: usize, words: &str) -> bool {
        is_among(self.peek(offset).text, words)
    }

    fn eat(&mut self, words: &str) -> bool {
        self.is(0, words).then(|| self.at += 1).is_some()
    }

    /// Consumes a token, and returns it in lowercase without its quotes.
    fn name(&mut self) -> String {
        let name = self.peek(0).content(Syntax::Sqlite).to_lowercase();
        self.at += 1;
        name
    }

    /// Whether the current parentheses, or the statement, have more tokens.
    fn has_more(&mut self) -> bool {
        self.reading.is_partial |= self.depth > DEPTH_MAX;
        !self.reading.is_partial && self.at < self.tokens.len() && self.peek(0).text != ")"
    }

    /// Returns the offset of the next of these keywords in the current parentheses, or their end.
    fn find(&self, from: usize, words: &str) -> usize {
        let (mut depth, end) = (0, self.tokens.len().saturating_sub(self.at));
        let found = (from..end).find(|&it| {
            depth += i32::from(self.peek(it).text == "(") - i32::from(self.peek(it).text == ")");
            depth < 0
                || depth == 0 && self.is(it, words) && (it == 0 || !self.is(it - 1, ". distinct"))
        });
        found.unwrap_or(end)
    }

    fn note(&mut self, relation: Relation, operands: &[Operand<T>]) {
        if operands.iter().flat_map(Operand::origins).any(|it| matches!(it, Source::Parameter(_))) {
            self.reading.uses.push((relation, operands.to_vec()));
        }
    }

    /// Relates the operands of two rows by their position.
    fn pair(&mut self, relation: &Relation, left: &[Operand<T>], right: &[Operand<T>]) {
        let unknown = Operand::of(Source::Unknown);
        let pairs: Vec<_> = if left.len() == right.len() {
            left.iter().zip(right).collect()
        } else {
            left.iter().chain(right).map(|it| (&unknown, it)).collect()
        };
        for (left, right) in pairs {
            self.note(relation.clone(), &[left.clone(), right.clone()]);
        }
    }
}
