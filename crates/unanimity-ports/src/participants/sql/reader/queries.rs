//! Reads the clauses of a statement, and resolves the names of tables and columns.

use std::mem::take;

use crate::model::sql::{Kind, Syntax};

use super::{Operand, Reader, Relation, Row, Source};

/// The words before a table or a select list: in all databases, and only in MySQL.
const MODIFIERS: &str = "all distinct into";
const OPTIONS: &str = "distinctrow low_priority high_priority delayed ignore lateral straight_join \
    sql_calc_found_rows sql_no_cache sql_cache sql_buffer_result sql_small_result sql_big_result";
/// The words after a table or a select item that are not its alias.
const KEYWORDS: &str = "from where group having order limit window union intersect except into for \
    lock on using set returning join straight_join inner left right full cross natural use force \
    ignore indexed not select values value with default";

pub(super) type Columns<T> = Vec<(String, Operand<T>)>;
/// The name of a table that `WITH` is defining, and the names that it gives to the columns.
type Definition<'d> = Option<(&'d str, &'d [String])>;

/// A column that an expression can refer to.
#[derive(Clone)]
pub(super) struct Field<T> {
    table: String,
    name: String,
    value: Operand<T>,
}

impl<T: Copy + Default + Ord> Reader<'_, T> {
    pub(super) fn column(&self, table: Option<&str>, name: &str) -> Option<Operand<T>> {
        self.outer.iter().chain([&self.scope]).rev().find_map(|scope| {
            let found = scope
                .iter()
                .filter(|it| it.name == name && table.is_none_or(|own| own == it.table));
            let found: Row<T> = found.map(|it| it.value.clone()).collect();
            (!found.is_empty()).then(|| merged(found))
        })
    }

    fn add(&mut self, table: &str, columns: Columns<T>) {
        let field = |(name, value)| Field { table: table.to_owned(), name, value };
        self.scope.extend(columns.into_iter().map(field));
    }

    pub(super) fn opens_query(&self) -> bool {
        let is_union = self.is(1, "(") && self.is(self.find(2, "") + 1, "union intersect except");
        self.is(0, "(")
            && (is_union || self.is(1, "select with") || self.is(1, "values") && !self.is_upsert)
    }

    pub(super) fn subquery(&mut self, own: Definition<'_>) -> Columns<T> {
        let defined = self.defined.len();
        self.outer.push(take(&mut self.scope));
        (self.at, self.depth) = (self.at + 1, self.depth + 1);
        let columns = self.query(own);
        (self.at, self.depth) = (self.at + 1, self.depth - 1);
        self.scope = self.outer.pop().unwrap_or_default();
        self.defined.truncate(defined);
        columns
    }

    /// Reads a statement or a subquery, and returns the columns of its result.
    pub(super) fn query(&mut self, own: Definition<'_>) -> Columns<T> {
        let (mut rows, mut is_distinct) = (Vec::<Columns<T>>::new(), false);
        // The columns that the statement may write, and those that an INSERT lists.
        let (mut targets, mut inserted) = (Vec::new(), None);
        while self.has_more() {
            if self.opens_query() {
                rows.push(self.subquery(None));
            } else if rows.is_empty() && self.eat("with") {
                self.definitions();
            } else if rows.is_empty() && self.eat("insert replace") {
                self.table(true);
                let all = self.scope.iter().map(|it| it.value.clone()).collect();
                let is_listed = self.is(0, "(") && !self.opens_query();
                inserted = Some(if is_listed { self.list().concat() } else { all });
                targets.clone_from(&self.scope);
            } else if rows.is_empty() && inserted.is_none() && self.eat("update") {
                self.tables();
                targets.clone_from(&self.scope);
            } else if self.eat("select") {
                is_distinct |= self.is(0, "distinct");
                self.scope.clear();
                rows.push(self.with_tables(Self::items));
            } else if self.eat("values value") {
                while self.eat(", row") || self.is(0, "(") {
                    let row = self.list().concat().into_iter().zip(1..);
                    rows.push(row.map(|(it, n)| (format!("column{n}"), it)).collect());
                }
                rows.retain(|it| !it.is_empty());
            } else if self.eat("union intersect except") {
                is_distinct |= !self.eat("all");
                if let Some((name, names)) = own {
                    self.defined.push((name.to_owned(), renamed(united(&rows), names)));
                }
            } else if inserted.is_some() && self.is(0, "as duplicate conflict") {
                self.is_upsert = self.is_mysql;
                let table = if self.name() == "as" { self.name() } else { "excluded".to_owned() };
                self.scope.retain(|it| self.is_mysql && !it.table.is_empty());
                self.scope.extend(targets.iter().cloned());
                self.scope
                    .extend(targets.iter().map(|it| Field { table: table.clone(), ..it.clone() }));
            } else if self.eat("set") || self.is_upsert && self.eat("update") {
                self.with_tables(|it| it.assignments(&targets));
            } else if self.eat("from using") {
                self.tables();
            } else if self.is(1, "by") || self.is_mysql && self.is(0, "having") {
                let columns = if self.is(0, "order") {
                    united(&rows)
                } else {
                    rows.last().cloned().unwrap_or_default()
                };
                self.add("", columns.clone());
                self.keys(&columns);
            } else if self.eat("where having limit offset returning ,")
                || self.at == 0 && self.eat("call do")
            {
                self.expression(0);
            } else if self.peek(0).kind == Kind::Word {
                self.at += 1;
            } else {
                let unexpected = self.expression(0);
                self.pair(&Relation::Matched, &[], &unexpected);
            }
        }
        for (row, inserted) in rows.iter().zip(inserted.iter().cycle()) {
            let row: Row<T> = row.iter().map(|it| it.1.clone()).collect();
            self.pair(&Relation::Assigned, inserted, &row);
            let columns = inserted.iter().cloned().chain(std::iter::repeat_with(Operand::default));
            self.reading.inserted.extend(row.into_iter().map(|it| it.span).zip(columns));
        }
        let columns = united(&rows);
        for (_, value) in &columns {
            let relation = if is_distinct { Relation::Matched } else { Relation::Alternatives };
            self.note(relation, std::slice::from_ref(value));
        }
        columns
    }

    fn definitions(&mut self) {
        self.eat("recursive");
        self.each(|it| {
            let (name, names) = (it.name(), it.names());
            while it.eat("as not materialized") {}
            let columns = renamed(it.subquery(Some((&name, &names))), &names);
            it.defined.push((name, columns));
        });
    }

    /// Reads items that are separated by commas.
    fn each(&mut self, mut read: impl FnMut(&mut Self)) {
        read(self);
        while self.eat(",") {
            read(self);
        }
    }

    fn names(&mut self) -> Vec<String> {
        let mut names = Vec::new();
        if self.eat("(") {
            self.each(|it| names.push(it.name()));
            self.eat(")");
        }
        names
    }

    fn alias(&mut self) -> Option<String> {
        let is_name = matches!(self.peek(0).kind, Kind::Word | Kind::QuotedName | Kind::String);
        (self.eat("as") || is_name && !self.is(0, KEYWORDS)).then(|| self.name())
    }

    /// Reads a clause whose names refer to the `FROM` clause after it.
    fn with_tables<R>(&mut self, read: impl FnOnce(&mut Self) -> R) -> R {
        let start = self.at;
        self.at += self.find(0, "from union intersect except");
        let from = self.at;
        if self.eat("from") {
            self.tables();
        }
        let end = std::mem::replace(&mut self.at, start);
        let result = read(self);
        if self.at == from {
            self.at = end;
        }
        result
    }

    fn items(&mut self) -> Columns<T> {
        while self.eat(MODIFIERS) || self.is_mysql && self.eat(OPTIONS) {}
        let mut columns = Columns::new();
        self.each(|it| {
            let table = (it.is(1, ".") && it.is(2, "*")).then(|| (it.name(), it.name()).0);
            if it.eat("*") {
                let all =
                    it.scope.iter().filter(|it| table.as_ref().is_none_or(|own| *own == it.table));
                return columns
                    .extend(all.map(|it| (it.name.clone(), merged(vec![it.value.clone()]))));
            }
            let (start, value) = (it.at, it.expression(0).pop().unwrap_or_default());
            let name = match it.tokens.get(start..it.at) {
                Some([last]) => last.unquoted(),
                Some([_, dot, last] | [_, _, _, dot, last]) if dot.text == "." => last.unquoted(),
                _ => "",
            };
            columns.push((it.alias().unwrap_or_else(|| name.to_lowercase()), value));
        });
        // SQLite accepts an alias in any clause, unless a column has its name.
        let is_new = |name: &str| !self.is_mysql && self.scope.iter().all(|it| it.name != name);
        let aliases = columns.iter().filter(|it| is_new(&it.0)).cloned().collect();
        self.add("", aliases);
        columns
    }

    fn assignments(&mut self, targets: &[Field<T>]) {
        self.each(|it| {
            let scope = std::mem::replace(&mut it.scope, targets.to_vec());
            let columns = it.expression(usize::MAX);
            (it.scope, it.at) = (scope, it.at + 1);
            let values = it.expression(0);
            it.pair(&Relation::Assigned, &columns, &values);
        });
    }

    /// Reads a clause such as `ORDER BY`, in which a number stands for a column of the result.
    pub(super) fn keys(&mut self, columns: &[(String, Operand<T>)]) {
        let relation = if self.name() == "order" { Relation::Sorted } else { Relation::Matched };
        self.eat("by");
        self.each(|it| {
            let (number, start) = (it.peek(0).text.parse::<usize>().ok(), it.at);
            let key = it.expression(0);
            let column =
                number.filter(|_| it.at == start + 1).and_then(|n| columns.get(n.wrapping_sub(1)));
            it.note(relation.clone(), &column.map_or(key, |it| vec![it.1.clone()]));
            while it.eat("asc desc nulls first last") {}
        });
    }

    fn tables(&mut self) {
        self.depth += 1;
        self.table(false);
        let mut is_natural = false;
        while self.has_more() {
            let mut shared = Vec::new();
            is_natural |= self.eat("natural");
            if self.eat(", join straight_join") {
                self.table(false);
                if take(&mut is_natural) {
                    shared.extend(self.scope.iter().map(|it| it.name.clone()));
                }
            } else if !self.is(1, "duplicate conflict") && self.eat("on") {
                self.expression(0);
            } else if self.is(1, "(") && self.eat("using") {
                shared = self.names();
            } else if self.eat("use force ignore") {
                while self.eat("index key for join order group by") {}
                self.list();
            } else if self.eat("by") {
                self.at += 1;
            } else if !self.eat("inner left right full outer cross not indexed") {
                break;
            }
            for name in shared {
                self.note(Relation::Matched, self.column(None, &name).as_slice());
            }
        }
        self.depth -= 1;
    }

    fn table(&mut self, is_inserted: bool) {
        self.at += 2 * usize::from(self.is(0, "or"));
        while self.eat(MODIFIERS) || self.is_mysql && self.eat(OPTIONS) {}
        let (name, columns) = if self.opens_query() {
            (String::new(), self.subquery(None))
        } else if self.has_more() && self.eat("(") {
            let first = self.scope.len();
            self.tables();
            self.eat(")");
            let joined = self.scope[first..].iter().map(|it| (it.name.clone(), it.value.clone()));
            let (columns, Some(alias)) = (joined.collect(), self.alias()) else { return };
            self.scope.truncate(first);
            (alias, columns)
        } else {
            self.named_table()
        };
        if self.eat("partition") || !is_inserted {
            let arguments = self.list().concat();
            if !self.is_mysql {
                self.note(Relation::Arguments(name.clone()), &arguments);
            }
        }
        if self.is(1, "system_time portion") && self.eat("for") {
            // The bounds of a period are compared with some of the table's columns.
            let is_system = self.name() == "system_time";
            let all = Operand::any_of(columns.iter().map(|it| it.1.clone()));
            let period = [if is_system { Operand::of(Source::Result("now".into())) } else { all }];
            self.eat("as all");
            while self.eat("of from to between and") {
                self.eat("timestamp");
                let bound = self.expression(3);
                self.pair(&Relation::Ordered, &period, &bound);
            }
        }
        let alias = self.alias().unwrap_or(name);
        let names = if is_inserted { Vec::new() } else { self.names() };
        self.add(&alias, renamed(columns, &names));
    }

    fn named_table(&mut self) -> (String, Columns<T>) {
        let (mut parts, mut name) = (Vec::new(), String::new());
        while parts.is_empty() || self.eat(".") {
            parts.push(format!("`{}`", self.peek(0).content(Syntax::Sqlite).replace('`', "``")));
            name = self.name();
        }
        if let Some(defined) = self.defined.iter().rfind(|it| it.0 == name && parts.len() == 1) {
            return defined.clone();
        }
        let table = parts.join(".");
        let columns = self.catalog.and_then(|it| it.get(&table)).into_iter().flatten();
        let columns = columns.map(|it| (it.0.clone(), Operand::of(Source::Column(it.1)))).collect();
        if !self.reading.tables.contains(&table) {
            self.reading.tables.push(table);
        }
        (name, columns)
    }
}

/// Returns the value of a name that stands for any of these operands.
fn merged<T: Copy + Default + Ord>(operands: Row<T>) -> Operand<T> {
    let are_columns = operands.iter().all(|it| matches!(it.bare(), Some(Source::Column(_))));
    let any = Operand::any_of(operands);
    Operand { is_bare: are_columns && any.sources.len() == 1, ..any }
}

/// Returns the columns of several rows, or of the queries in a union.
fn united<T: Copy + Default + Ord>(rows: &[Columns<T>]) -> Columns<T> {
    let values = |at: usize| rows.iter().filter_map(|row| Some(row.get(at)?.1.clone())).collect();
    let first = rows.first().into_iter().flatten().enumerate();
    first.map(|(at, (name, _))| (name.clone(), merged(values(at)))).collect()
}

fn renamed<T>(mut columns: Columns<T>, names: &[String]) -> Columns<T> {
    columns.iter_mut().zip(names).for_each(|(column, name)| column.0.clone_from(name));
    columns
}
