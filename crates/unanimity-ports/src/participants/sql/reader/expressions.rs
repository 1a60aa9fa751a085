//! Reads expressions, by the precedence of their operators.

use crate::model::sql::Kind;

use super::{Operand, Reader, Relation, Row, Source, is_among};

/// The infix operators, beginning with those that bind least.
const LEVELS: [&str; 7] = [
    "or xor :=",
    "and &&",
    "= == <> != <=> < <= > >= is in between not like regexp rlike glob match member sounds escape \
     isnull notnull",
    "& | << >>",
    "+ -",
    "* / % div mod ^",
    "|| -> ->> collate",
];
const COMPARISON: usize = 2;
/// The functions that return one of their arguments.
const CHOICES: &str =
    "coalesce ifnull nvl likely unlikely lag lead first_value last_value nth_value";
/// MySQL's functions whose result is not in the time zone of their arguments.
const MEASURES: &str =
    "timestampdiff datediff timediff unix_timestamp convert_tz count exists isnull";
/// The functions that need no parentheses.
const CLOCKS: &str = "current_timestamp current_date current_time localtime localtimestamp \
    utc_timestamp utc_date utc_time";

impl<T: Copy + Default + Ord> Reader<'_, T> {
    /// Reads an expression whose operators have at least this level. Only a row has several values.
    pub(super) fn expression(&mut self, lowest: usize) -> Row<T> {
        self.depth += 1;
        let start = self.peek(0).start;
        let mut left = if self.has_more() { self.operand() } else { Vec::new() };
        loop {
            if let ([only], Some(last)) = (&mut left[..], self.tokens.get(self.at.wrapping_sub(1)))
            {
                only.span = start..last.end();
            }
            let is_or = self.is_mysql && self.is(0, "||");
            match LEVELS.iter().position(|it| is_or || self.is(0, it)) {
                Some(level) if level >= lowest => left = self.infix(left, level),
                _ => break,
            }
        }
        self.depth -= 1;
        left
    }

    fn infix(&mut self, left: Row<T>, level: usize) -> Row<T> {
        self.eat("not");
        let operator = self.name();
        while is_among(&operator, "is member sounds") && self.eat("not distinct from of like") {}
        let (relation, others) = match operator.as_str() {
            "collate" => {
                self.at += 1;
                return left;
            }
            "null" | "isnull" | "notnull" => (Relation::Equal, Vec::new()),
            "in" if self.is(0, "(") && left.len() == 1 => (Relation::Listed, self.list()),
            "in" if self.is(0, "(") => (Relation::Matched, self.list()),
            "between" => {
                let lower = self.expression(level + 1);
                self.eat("and");
                (Relation::Ordered, vec![lower, self.expression(level + 1)])
            }
            "<" | "<=" | ">" | ">=" => (Relation::Ordered, vec![self.expression(level + 1)]),
            it if is_among(it, "= == <> != <=> is") => {
                (Relation::Equal, vec![self.expression(level + 1)])
            }
            _ => {
                let operands = [left, self.expression(level + 1)].concat();
                let operands = if level < COMPARISON { Vec::new() } else { operands };
                return vec![self.call(operator, operands)];
            }
        };
        for other in others {
            self.pair(&relation, &left, &other);
        }
        vec![Operand::of(Source::Number)]
    }

    fn operand(&mut self) -> Row<T> {
        if self.is(0, "(") || self.is(1, "(") && self.eat("row any some all") {
            let mut row = self.list().concat();
            if let [only] = &mut row[..] {
                only.is_bare = false;
            }
            return row;
        }
        let (token, mut name) = (self.peek(0), self.name());
        let is = |words| is_among(token.text, words);
        let is_prefix = is("x b n date time timestamp") || name.starts_with('_');
        let source = match token.kind {
            Kind::Placeholder => {
                Source::Parameter(self.placeholders.partition_point(|it| *it < token.start))
            }
            Kind::String if self.peek(0).kind == Kind::String => {
                return self.expression(LEVELS.len());
            }
            Kind::String => Source::Text,
            _ if is("next previous")
                && self.is(1, "for")
                && self.eat("value")
                && self.eat("for") =>
            {
                return self.expression(LEVELS.len());
            }
            _ if is(". @") || is_prefix && self.peek(0).kind == Kind::String => {
                return self.expression(LEVELS.len());
            }
            _ if is("case") => return vec![self.case()],
            _ if is("null default") && !self.is(0, "(") => return vec![Operand::default()],
            _ if is("+") => return vec![Operand::any_of(self.expression(LEVELS.len()))],
            _ if is("- ~ !") || self.is_mysql && is("binary") => {
                let operands = self.expression(LEVELS.len());
                return vec![self.call(name, operands)];
            }
            _ if is("not") || self.is_mysql && is("interval") => {
                let has_unit = self.expression(COMPARISON).len() == 1 && !is("not");
                self.at += usize::from(has_unit);
                Source::Number
            }
            _ => {
                let mut table = None;
                while self.eat(".") {
                    table = Some(std::mem::replace(&mut name, self.name()));
                }
                match self.column(table.as_deref(), &name) {
                    _ if self.is(0, "(") || is(CLOCKS) => return vec![self.function(name)],
                    Some(column) if token.kind != Kind::Number => return vec![column],
                    _ if is("true false") || token.text.starts_with(char::is_numeric) => {
                        Source::Number
                    }
                    _ => Source::Unknown,
                }
            }
        };
        vec![Operand::of(source)]
    }

    fn case(&mut self) -> Operand<T> {
        let subject = (!self.is(0, "when")).then(|| self.expression(0));
        let mut results = Vec::new();
        while self.is(0, "when then else") {
            match (self.name() == "when", self.expression(0), &subject) {
                (true, value, Some(subject)) => self.pair(&Relation::Equal, subject, &value),
                (true, ..) => {}
                (false, value, _) => results.extend(value),
            }
        }
        self.eat("end");
        self.choice(results)
    }

    /// Reads the items in parentheses, if there are any. A subquery is one item.
    pub(super) fn list(&mut self) -> Vec<Row<T>> {
        if self.opens_query() {
            return vec![
                self.subquery(None).into_iter().map(|it| Operand::any_of([it.1])).collect(),
            ];
        }
        let mut items = Vec::new();
        if self.eat("(") {
            while self.has_more() {
                if self.is(0, "as using") {
                    self.at += self.find(0, "");
                } else if self.is(1, "by") {
                    self.keys(&[]);
                } else if !self.eat(", distinct all from for where") {
                    items.push(self.expression(0));
                }
            }
            self.at += 1;
        }
        items
    }

    fn function(&mut self, name: String) -> Operand<T> {
        let is_text = name == "cast" && self.is(self.find(1, "as") + 1, "text char varchar");
        let mut operands = self.list().concat();
        while self.is(1, "(") && self.eat("filter over against") {
            self.list();
        }
        self.at += 2 * usize::from(self.is(0, "over"));
        // Units, types and conditions are not values of the function.
        if is_among(&name, "extract timestampadd timestampdiff if iif nvl2") && !operands.is_empty()
        {
            operands.remove(0);
        } else if is_among(&name, "convert convert_tz") {
            operands.truncate(1);
        }
        if name == "nullif" {
            self.note(Relation::Matched, &operands);
            Operand::any_of(operands.into_iter().take(1))
        } else if is_among(&name, CHOICES) || is_among(&name, "if iif nvl2") {
            self.choice(operands)
        } else {
            self.call(if is_text { "concat".to_owned() } else { name }, operands)
        }
    }

    pub(super) fn choice(&mut self, operands: Row<T>) -> Operand<T> {
        self.note(Relation::Alternatives, &operands);
        Operand::any_of(operands)
    }

    fn call(&mut self, name: String, operands: Row<T>) -> Operand<T> {
        self.note(Relation::Arguments(name.clone()), &operands);
        let keeps_type = if self.is_mysql {
            !is_among(&name, MEASURES)
        } else {
            is_among(&name, "+ - * % abs sum min max ->") || name.starts_with("json")
        };
        let inputs = operands.iter().filter(|_| keeps_type).flat_map(Operand::origins);
        Operand { inputs: inputs.cloned().collect(), ..Operand::of(Source::Result(name)) }
    }
}
