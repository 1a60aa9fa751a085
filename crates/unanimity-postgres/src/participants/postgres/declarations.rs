//! Declares the type of a parameter where the inferred type would change the result.
//!
//! The server infers `text` when nothing implies another type, so `GREATEST($1, $2)` of 9 and 10
//! would be '9'. Otherwise it infers the type of another operand, so `count / $1` would be an
//! integer division even for 2.0, and `day < $1` would ignore the time of a datetime. In such cases
//! the value's own type is declared, as psycopg does. If the server rejects a declaration, as in
//! `lower($1)` with an int, the inferred type stays, unless a number would be ordered as text.
//! Invariants: a value that is written to a column or cast is otherwise never declared, so the
//! server still rejects 2.5 for an integer column; the types for one row of values do not depend on
//! the other rows.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use tokio_postgres::error::{DbError, ErrorPosition, SqlState};
use tokio_postgres::types::{Kind, Type};
use tokio_postgres::{Client, Error};

use crate::model::value::Value;
use crate::participants::sql::placeholders::{
    Placeholder, Syntax, Usage, placeholders, starts_with_ordering,
};

use super::descriptions::Description;
use super::values::{UNSPECIFIED, base};

/// Every integer up to this one is a `real`.
const REAL_EXACT_MAX: u64 = 1 << 24;

/// A description with declared types, or `None` if a row of values uses the inferred ones.
pub(super) type Declared = Option<Arc<Description>>;

/// What a value requires of its parameter's type.
#[derive(Debug, Eq, Hash, PartialEq)]
enum Need {
    /// It is valid for whichever type the declarations of the other parameters imply.
    Any,
    Inferred,
    Own(Type),
    /// A number that would otherwise be ordered as text, or rounded. The server's rejection is
    /// final.
    Number(Type),
}

/// The descriptions that have been fetched so far. It must not outlive the inferred descriptions.
#[derive(Default)]
pub(super) struct Declarations<'a>(HashMap<(&'a str, Vec<Need>), Declared>);

impl<'a> Declarations<'a> {
    /// Describes a statement for each row of values, in the current transaction. The result is
    /// empty if no value can need a declaration.
    pub(super) async fn describe(
        &mut self,
        client: &Client,
        text: &'a str,
        inferred: &Description,
        rows: &[&[Value]],
    ) -> Result<Vec<Declared>, Error> {
        if !inferred.declared.is_empty() {
            return Ok(vec![Some(Arc::new(inferred.clone())); rows.len()]);
        }
        let uses = Uses::of(text);
        let mut described = Vec::new();
        for row in rows.iter().filter(|_| !uses.free.is_empty() || !uses.fixed.is_empty()) {
            let key = (text, needs(&uses, inferred, row));
            if let Some(known) = self.0.get(&key) {
                described.push(known.clone());
                continue;
            }
            let declared = declare(client, text, inferred, &key.1).await?.map(Arc::new);
            described.push(declared.clone());
            self.0.insert(key, declared);
        }
        Ok(described)
    }
}

/// Describes a statement. If the server cannot infer its types, as in `$1 IS NULL`, declares those
/// of all values in expressions. This needs a savepoint, so it is only used after such a failure.
pub(super) async fn infer_or_declare(
    client: &Client,
    text: &str,
    values: &[Value],
) -> Result<Description, Error> {
    client.batch_execute("SAVEPOINT unanimity_types").await?;
    let description = match Description::fetch(client, text).await {
        Err(error) if is_inference_error(&error) => {
            let mut types = vec![UNSPECIFIED.clone(); values.len()];
            for Placeholder { index, .. } in Uses::of(text).free {
                if let Some(own) = values.get(index).and_then(own_type) {
                    types[index] = own;
                }
            }
            client.batch_execute("ROLLBACK TO unanimity_types").await?;
            Description { parsed: None, ..Description::fetch_declared(client, text, types).await? }
        }
        inferred => inferred?,
    };
    client.batch_execute("RELEASE unanimity_types").await?;
    Ok(description)
}

/// Whether the server found no type for a parameter, or chose one that does not fit.
pub(super) fn is_inference_error(error: &Error) -> bool {
    let codes = [
        SqlState::INDETERMINATE_DATATYPE,
        SqlState::AMBIGUOUS_PARAMETER,
        SqlState::AMBIGUOUS_FUNCTION,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::DATATYPE_MISMATCH,
    ];
    error.code().is_some_and(|code| codes.contains(code))
}

/// Whether a statement whose values are all numbers, booleans or NULL may need a declaration.
pub(super) fn may_be_needed(text: &str, values: &[Value]) -> bool {
    let uses = Uses::of(text);
    !uses.fixed.is_empty()
        || uses.free.iter().any(|placeholder| {
            let own = values.get(placeholder.index).and_then(own_type);
            let is_needed = |own: &Type, inferred| is_needed(own, inferred, placeholder.usage);
            own.is_some_and(|own| is_needed(&own, &Type::TEXT) || is_needed(&own, &Type::INT4))
        })
}

/// The types to declare for a statement that is not described. Without one, `document - $1` would
/// remove a key from a `jsonb` value for an int, instead of an element, `price / $1` would be the
/// ratio of two amounts of `money`, and `label > $1` would order it as text. Describing the
/// statement would cost every `count - $1` a round trip, so that happens only if the server rejects
/// the type.
pub(super) fn guess(text: &str, values: &[Value]) -> Vec<Type> {
    let mut types = Vec::new();
    if values.iter().any(|it| own_type(it).is_some_and(|own| is_number(&own))) {
        for Placeholder { index, span, usage, is_ordered, .. } in Uses::of(text).free {
            let Some(own) = values.get(index).and_then(own_type) else { continue };
            let is_operand = usage == Usage::ColumnOperand
                && text[..span.start].trim_end().ends_with(['-', '/']);
            if is_operand && own == Type::INT4 || is_ordered && is_number(&own) {
                types.resize(values.len(), UNSPECIFIED.clone());
                types[index] = own;
            }
        }
    }
    types
}

/// The placeholders of a statement that may need a declaration.
struct Uses {
    /// They are not just written to a column, and their parameter has no cast.
    free: Vec<Placeholder>,
    /// The others whose order matters. They are declared only to keep a number from being text.
    fixed: Vec<Placeholder>,
}

impl Uses {
    fn of(text: &str) -> Self {
        let all = placeholders(text, Syntax::Postgres);
        let cast: HashSet<_> =
            all.iter().filter(|it| it.usage == Usage::Cast).map(|it| it.index).collect();
        let is_free = |it: &Placeholder| it.usage != Usage::Converted && !cast.contains(&it.index);
        let (free, mut fixed): (Vec<_>, Vec<_>) = all.into_iter().partition(is_free);
        fixed.retain(|it| it.is_ordered);
        Self { free, fixed }
    }
}

/// The type that keeps a number, or the numbers of a list, from being taken for the inferred text.
fn instead_of_text(value: &Value, inferred: &Type) -> Option<Type> {
    match (base(inferred).kind(), value.plain()) {
        (Kind::Array(member), Value::List(items)) => {
            let is_mistaken =
                |it: &Value| instead_of_text(it, member).or_else(|| instead_of_text(it, inferred));
            items.iter().find_map(is_mistaken).map(|_| Type::NUMERIC_ARRAY)
        }
        (Kind::Array(_), _) => instead_of_text(&value.numbers()?.ok()?, inferred),
        _ => own_type(value).filter(|own| is_number(own) && is_text(base(inferred))),
    }
}

fn needs(uses: &Uses, inferred: &Description, row: &[Value]) -> Vec<Need> {
    let is_any = |value: &Value| {
        matches!(value, Value::Null | Value::Int(_))
            || own_type(value) == Some(Type::DATE)
            || value.as_text().is_some_and(|it| it.parse::<i32>().is_ok())
    };
    let need = |value| if is_any(value) { Need::Any } else { Need::Inferred };
    let mut needs: Vec<_> = row.iter().take(inferred.parameters.len()).map(need).collect();
    for Placeholder { index, usage, is_ordered, .. } in &uses.free {
        if let Some(need) = needs.get_mut(*index).filter(|it| !matches!(it, Need::Number(_)))
            && let Some(own) = own_type(&row[*index])
        {
            let inferred = base(&inferred.parameters[*index]);
            // `guess` declares this too, and both must give the same result.
            let is_rounded = *inferred == Type::FLOAT4
                && row[*index].as_int().is_some_and(|it| it.unsigned_abs() > REAL_EXACT_MAX);
            if *is_ordered && is_rounded {
                *need = Need::Number(own);
            } else if is_needed(&own, inferred, *usage) || is_mixed(&own, inferred, *usage) {
                *need = Need::Own(own);
            }
        }
    }
    for Placeholder { index, .. } in uses.free.iter().chain(&uses.fixed).filter(|it| it.is_ordered)
    {
        if let Some(need) = needs.get_mut(*index)
            && let Some(own) = instead_of_text(&row[*index], &inferred.parameters[*index])
        {
            *need = Need::Number(own);
        }
    }
    needs
}

/// Describes the statement with the declarations that the server accepts, if there are any.
async fn declare(
    client: &Client,
    text: &str,
    inferred: &Description,
    needs: &[Need],
) -> Result<Option<Description>, Error> {
    let wanted: Vec<_> = (0..needs.len()).filter(|at| matches!(needs[*at], Need::Own(_))).collect();
    let has_numbers = needs.iter().any(|it| matches!(it, Need::Number(_)));
    if (wanted.len() > 1 || has_numbers)
        && let Some(description) = attempt(client, text, inferred, needs, &wanted, false).await?
    {
        return Ok(Some(description));
    }
    let (mut accepted, mut described) = (Vec::new(), None);
    for index in wanted {
        accepted.push(index);
        let would_be_text = matches!(&needs[index], Need::Own(own) if is_number(own))
            && is_text(base(&inferred.parameters[index]));
        match attempt(client, text, inferred, needs, &accepted, would_be_text).await? {
            Some(description) => described = Some(description),
            None => accepted.truncate(accepted.len() - 1),
        }
    }
    if has_numbers && described.is_none() {
        let description = Description::fetch_declared(client, text, types_of(needs, &[])).await?;
        return Ok(Some(Description { parsed: None, ..description }));
    }
    Ok(described)
}

/// The types that declare the `chosen` parameters, and all that must be numbers.
fn types_of(needs: &[Need], chosen: &[usize]) -> Vec<Type> {
    let type_of = |(index, need): (usize, &Need)| match need {
        Need::Own(own) if chosen.binary_search(&index).is_ok() => own.clone(),
        Need::Number(own) => own.clone(),
        _ => UNSPECIFIED.clone(),
    };
    needs.iter().enumerate().map(type_of).collect()
}

/// Describes the statement in a savepoint, declaring the `chosen` parameters. Returns `None` if the
/// server rejects their types, or if they change the type of a value that needs the inferred one.
/// If the last of them is a number that `would_be_text`, the rejection of an ordering is final.
async fn attempt(
    client: &Client,
    text: &str,
    inferred: &Description,
    needs: &[Need],
    chosen: &[usize],
    would_be_text: bool,
) -> Result<Option<Description>, Error> {
    let types = types_of(needs, chosen);
    client.batch_execute("SAVEPOINT unanimity_types").await?;
    let description = match Description::fetch_declared(client, text, types).await {
        Ok(description) => Some(Description { parsed: None, ..description }),
        Err(error) if would_be_text && is_at_ordering(text, &error) => return Err(error),
        Err(error) if is_type_error(&error) => None,
        Err(error) => return Err(error),
    };
    // The first description has already locked the statement's tables.
    client.batch_execute("ROLLBACK TO unanimity_types;RELEASE unanimity_types").await?;
    Ok(description.filter(|description| {
        let types = inferred.parameters.iter().zip(&description.parameters);
        needs.iter().zip(types).all(|(need, (old, new))| *need != Need::Inferred || old == new)
    }))
}

/// Whether a value of type `own` would be treated differently as the `inferred` type.
fn is_needed(own: &Type, inferred: &Type, usage: Usage) -> bool {
    let is_integer = matches!(*inferred, Type::INT2 | Type::INT4 | Type::INT8);
    let is_with_column = matches!(usage, Usage::EqualsColumn | Usage::BoundsColumn);
    let is_free = !is_with_column && usage != Usage::ColumnOperand;
    match *own {
        _ if own == inferred => false,
        Type::FLOAT8 | Type::NUMERIC if is_integer => true,
        Type::TIMESTAMP | Type::TIMESTAMPTZ if *inferred == Type::DATE => true,
        Type::TIMESTAMP_ARRAY | Type::TIMESTAMPTZ_ARRAY => *inferred == Type::DATE_ARRAY,
        // Arithmetic on `numeric` is exact, and would not be with a declared float.
        Type::INT4 | Type::INT8 | Type::FLOAT8 if *inferred == Type::NUMERIC => false,
        Type::INT4 if is_integer => false,
        // `values` rejects this, because the server would drop the time zone.
        Type::TIMESTAMPTZ if *inferred == Type::TIMESTAMP => false,
        Type::INT8 | Type::FLOAT8 | Type::INTERVAL => !is_with_column,
        _ => is_free,
    }
}

fn is_number(own: &Type) -> bool {
    matches!(*own, Type::INT4 | Type::INT8 | Type::FLOAT8 | Type::NUMERIC)
}

fn is_text(inferred: &Type) -> bool {
    matches!(*inferred, Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME)
        || inferred.name() == "citext"
}

/// Whether an int in arithmetic with a column is not inferred to be a number, as in `day - $1`.
fn is_mixed(own: &Type, inferred: &Type, usage: Usage) -> bool {
    let numbers = [Type::INT2, Type::INT4, Type::INT8, Type::FLOAT4, Type::FLOAT8, Type::NUMERIC];
    *own == Type::INT4 && usage == Usage::ColumnOperand && !numbers.contains(inferred)
}

/// Returns the type of a value, unless it behaves the same as text.
fn own_type(value: &Value) -> Option<Type> {
    Some(match value {
        Value::Bool(_) => Type::BOOL,
        Value::Int(number) if i32::try_from(*number).is_ok() => Type::INT4,
        Value::Int(_) => Type::INT8,
        Value::Float(_) => Type::FLOAT8,
        Value::List(items) => match items.iter().find_map(own_type)? {
            Type::TIMESTAMP => Type::TIMESTAMP_ARRAY,
            Type::TIMESTAMPTZ => Type::TIMESTAMPTZ_ARRAY,
            _ => return None,
        },
        Value::Typed(typed) => match typed.name() {
            "decimal" | "int" => Type::NUMERIC,
            "datetime" if typed.moment().is_some() => Type::TIMESTAMPTZ,
            "datetime" => Type::TIMESTAMP,
            "date" => Type::DATE,
            "timedelta" => Type::INTERVAL,
            "uuid" => Type::UUID,
            _ => return own_type(&typed.value),
        },
        _ => return None,
    })
}

/// Whether the server found no operator, function or conversion for the declared types.
fn is_type_error(error: &Error) -> bool {
    error.code().is_some_and(|code| code.code().starts_with("42") || code.code().starts_with("22"))
}

/// Whether the server lacks an operator, and points at one that orders its operands.
fn is_at_ordering(text: &str, error: &Error) -> bool {
    let Some(&ErrorPosition::Original(position)) = error.as_db_error().and_then(DbError::position)
    else {
        return false;
    };
    // The server counts characters, beginning with 1.
    let part: String = text.chars().skip((position as usize).saturating_sub(1)).collect();
    error.code() == Some(&SqlState::UNDEFINED_FUNCTION) && starts_with_ordering(&part)
}
