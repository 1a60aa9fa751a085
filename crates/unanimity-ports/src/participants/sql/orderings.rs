//! Follows the value of a placeholder to its consumer, to tell whether its order matters.
//!
//! A value passes unchanged through parentheses, rows, arrays, subqueries, `CASE`, `COALESCE` and
//! `NULLIF`. Any other function, operator or cast makes a new value of it. If it becomes a column
//! of a subquery, it is taken for every column with that name.

use std::collections::HashSet;

use crate::model::sql::{Kind, Token};

pub(super) const ORDERINGS: &[&str] = &["<", "<=", ">", ">=", "~<~", "~<=~", "~>~", "~>=~"];
const ORDERING_FUNCTIONS: &[&str] = &["greatest", "least", "max", "min"];
/// Their result is one of their items, or consists of them.
const WRAPPERS: &[&str] = &["all", "any", "array", "coalesce", "row", "some", "values"];
/// A parenthesis after one of these is not a function call.
const BEFORE_OPERAND: &str = "and asymmetric between by distinct else having not on or returning \
    select symmetric then when where";
const BEFORE_ITEM: &[&str] = &["(", "[", ",", "by", "distinct", "else", "select", "then"];
/// These consume the operand before them, as an operator does.
const PREDICATES: &[&str] =
    &["and", "at", "ilike", "in", "is", "isnull", "like", "not", "notnull", "or", "similar"];

/// Where a token stands. `CASE` and `END` count as brackets.
#[derive(Clone, Copy, Default)]
struct Place {
    /// The position of the enclosing bracket.
    opener: Option<usize>,
    is_in_order_by: bool,
    /// It follows `BETWEEN`, no later than its `AND`.
    is_in_between: bool,
    /// The number of earlier items in its list.
    item: usize,
}

/// The structure of a statement.
pub(super) struct Orderings<'t, 'a> {
    tokens: &'t [Token<'a>],
    places: Vec<Place>,
    /// For each opening bracket, the position of the closing one.
    closers: Vec<usize>,
    /// The names of the columns whose order matters, if the statement has a subquery.
    columns: HashSet<String>,
}

impl<'t, 'a> Orderings<'t, 'a> {
    pub(super) fn of(tokens: &'t [Token<'a>]) -> Self {
        let (mut places, mut closers) = (Vec::new(), vec![tokens.len(); tokens.len()]);
        let mut place = Place::default();
        for (at, token) in tokens.iter().enumerate() {
            places.push(place);
            if token.is(&["(", "[", "case"]) {
                place = Place { opener: Some(at), ..Place::default() };
            } else if let Some(opener) = place.opener.filter(|_| token.is(&[")", "]", "end"])) {
                (closers[opener], place) = (at, places[opener]);
            } else if token.is(&["between", "and"]) {
                place.is_in_between = token.is(&["between"]);
            } else if token.is(&["order", "on", "returning"]) {
                place.is_in_order_by = token.is(&["order"]);
            } else if token.is(&[",", "select"]) {
                place.item = if token.is(&[","]) { place.item + 1 } else { 0 };
            }
        }
        let mut made = Self { tokens, places, closers, columns: HashSet::new() };
        // Each round follows the columns through one more subquery.
        while (0..tokens.len()).any(|at| made.opens_query(at)) {
            let ordered = (0..tokens.len()).filter(|at| made.is_name(*at) && made.include(*at));
            let columns: HashSet<_> = ordered.map(|at| made.name(at)).collect();
            if columns.len() == made.columns.len() {
                break;
            }
            made.columns = columns;
        }
        made
    }

    fn opens_query(&self, at: usize) -> bool {
        self.tokens[at].is(&["("]) && self.token(Some(at + 1)).is(&["select", "values", "with"])
    }

    /// Whether a token can be the name of a column.
    fn is_name(&self, at: usize) -> bool {
        let token = self.token(Some(at));
        matches!(token.kind, Kind::Word | Kind::QuotedName)
            && !token.is(&["case", "end", "from"])
            && !self.token(Some(at + 1)).is(&["(", "."])
    }

    fn name(&self, at: usize) -> String {
        self.tokens[at].text.trim_matches('"').to_lowercase()
    }

    /// Whether the order of a subquery's column matters. Its expression ends at `last`.
    fn is_ordered_column(&self, (opener, last): (usize, usize), column: usize) -> bool {
        let after_as = |at: usize| at + usize::from(self.token(Some(at)).is(&["as"]));
        let is_ordered = |at| self.is_name(at) && self.columns.contains(&self.name(at));
        // The list of columns follows the alias, or precedes `AS` in `WITH`.
        let before = &self.tokens[..opener];
        let before = before.iter().rposition(|it| !it.is(&["as", "materialized", "not"]));
        let closer = before.filter(|at| at + 1 < opener && self.tokens[*at].is(&[")"]));
        let list = closer.and_then(|at| self.places[at].opener);
        let list = list.unwrap_or_else(|| after_as(self.closers[opener] + 1) + 1);
        is_ordered(after_as(last + 1))
            || self.token(Some(list)).is(&["("]) && is_ordered(list + 1 + 2 * column)
            || self.columns.contains(&format!("column{}", column + 1))
    }

    fn token(&self, at: Option<usize>) -> Token<'a> {
        at.and_then(|at| self.tokens.get(at)).copied().unwrap_or(Token::EDGE)
    }

    /// Whether the order of the value at this position matters.
    pub(super) fn include(&self, position: usize) -> bool {
        let (mut first, mut last, mut in_row) = (position, position, 0);
        while first >= 2 && self.tokens[first - 1].is(&["."]) {
            first -= 2;
        }
        loop {
            if self.token(Some(last + 1)).is(&["collate"]) {
                last += 2;
            }
            let (before, after) = (self.token(first.checked_sub(1)), self.token(Some(last + 1)));
            if [before, after].iter().any(|it| it.kind == Kind::Operator && !it.is(ORDERINGS)) {
                return false;
            }
            let place = self.places[first];
            if before.is(ORDERINGS)
                || first > 0 && self.places[first - 1].is_in_between && before.is(&["and"])
                || place.is_in_between
                || starts_with_ordering(self.tokens.iter().skip(last + 1).copied())
            {
                return true;
            }
            if !before.is(BEFORE_ITEM) || after.is(PREDICATES) {
                return false;
            }
            let Some(opener) = place.opener.filter(|_| !place.is_in_order_by) else {
                return place.is_in_order_by;
            };
            let is_row = self.token(Some(opener + 1)).is(&["values"]);
            let column = if is_row { in_row } else { place.item };
            if self.opens_query(opener) && self.is_ordered_column((opener, last), column) {
                return true;
            }
            in_row = place.item;
            let name = self.token(opener.checked_sub(1));
            let is_call = self.tokens[opener].is(&["("])
                && matches!(name.kind, Kind::Word | Kind::QuotedName)
                && !BEFORE_OPERAND.split(' ').any(|it| name.is(&[it]));
            let is_wrapped = name.is(WRAPPERS) || name.is(&["nullif"]) && first == opener + 1;
            if is_call && !is_wrapped {
                return name.is(ORDERING_FUNCTIONS);
            }
            (first, last) = (opener - usize::from(is_wrapped), self.closers[opener]);
        }
    }
}

/// Whether these tokens begin with an operator that orders its operands.
pub(super) fn starts_with_ordering<'a>(mut tokens: impl Iterator<Item = Token<'a>>) -> bool {
    tokens.find(|it| !it.is(&["not"])).is_some_and(|it| it.is(ORDERINGS) || it.is(&["between"]))
}
