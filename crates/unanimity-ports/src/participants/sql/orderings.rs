//! Follows the value of a placeholder to its consumer, to tell whether its order matters.
//!
//! A value passes unchanged through parentheses, rows, arrays, subqueries, `CASE`, `COALESCE` and
//! `NULLIF`. Any other function, operator or cast makes a new value of it. It is not followed
//! through the name of a column, as in `WITH`.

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
}

/// The structure of a statement.
pub(super) struct Orderings<'t, 'a> {
    tokens: &'t [Token<'a>],
    places: Vec<Place>,
    /// For each opening bracket, the position of the closing one.
    closers: Vec<usize>,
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
            }
        }
        Self { tokens, places, closers }
    }

    fn token(&self, at: Option<usize>) -> Token<'a> {
        at.and_then(|at| self.tokens.get(at)).copied().unwrap_or(Token::EDGE)
    }

    /// Whether the order of the value at this position matters.
    pub(super) fn include(&self, position: usize) -> bool {
        let (mut first, mut last) = (position, position);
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
