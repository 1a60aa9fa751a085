//! Parses and validates the statements of operations before anything is sent.
//!
//! The dialect decides which statements to reject. The SQLite store also parses its operations
//! here. Invariant: an error names the operation and says what to change.

use crate::model::failure::{Explanation, FailureKind};
use crate::model::operation::Operation;
use crate::model::sql::Syntax;
use crate::model::value::Value;

use crate::participants::{NAMED_PARAMETERS, PrepareCall, parameters};

use super::Dialect;
use super::habits;

/// The statement of an operation.
pub struct Statement<'a> {
    pub operation: &'a str,
    pub text: &'a str,
    pub parameters: &'a [Value],
    /// Whether each parameter is a list of values for one execution, if the operation specifies
    /// this.
    pub many: Option<bool>,
    /// The expected total number of affected rows, across all executions.
    pub expect_rows: Option<u64>,
    /// The transaction, unless this is a step.
    call: Option<&'a PrepareCall>,
}

impl<'a> Statement<'a> {
    /// Parses the statements of a store's operations.
    pub(super) fn read_all<D: Dialect>(call: &'a PrepareCall) -> Result<Vec<Self>, Explanation> {
        let read = |operation: &'a Operation| match Self::read::<D>(operation) {
            Ok(statement) => Ok(Self { call: Some(call), ..statement }),
            Err(text) => Err(Explanation::from(text).of_operation(&operation.id)),
        };
        call.operations().map(read).collect()
    }

    /// Parses an operation.
    pub(super) fn read<D: Dialect>(operation: &'a Operation) -> Result<Self, String> {
        Self::check(operation, D::refusal, D::SYNTAX).map_err(|it| refused(&operation.id, &it))
    }

    /// Like `read`, but errors do not name the operation. See [`Dialect::refusal`].
    pub fn check(
        operation: &'a Operation,
        refusal: fn(&str) -> Option<String>,
        syntax: Syntax,
    ) -> Result<Self, String> {
        if operation.kind != "execute" {
            return Err(format!(
                "has the unknown type '{}'; an SQL store only supports \"execute\"",
                operation.kind
            ));
        }
        let text = match operation.body.get("statement") {
            Some(Value::Text(text)) => text,
            Some(other) => {
                return Err(format!(
                    "has an invalid 'statement': expected str, got {}",
                    other.kind()
                ));
            }
            None => return Err("has no 'statement', which 'execute' requires".to_owned()),
        };
        if text.contains('\0') {
            return Err("has a NUL character in its statement".to_owned());
        }
        if let Some(refusal) = refusal(text) {
            return Err(refusal);
        }
        let values = match operation.body.entry("parameters") {
            None | Some(Value::Null) => &[],
            Some(given) => given.as_sequence().ok_or_else(|| {
                let advice = if matches!(given, Value::Map(_)) { NAMED_PARAMETERS } else { "" };
                format!("has invalid 'parameters': expected list, got {}{advice}", given.kind())
            })?,
        };
        let many = parameters::many(&operation.body)?;
        if many == Some(true) {
            parameters::check_rows(values)?;
        }
        parameters::check_count(values)?;
        if let Some(refusal) = habits::refusal(text, values, many, syntax) {
            return Err(refusal);
        }
        let expect_rows = match operation.body.get("expect_rows") {
            None | Some(Value::Null) => None,
            Some(Value::Int(rows)) if *rows >= 0 => Some(rows.unsigned_abs()),
            Some(other) => {
                return Err(format!(
                    "has an invalid 'expect_rows': expected a non-negative integer, got {}",
                    other.to_json()
                ));
            }
        };
        Ok(Self {
            operation: &operation.id,
            text,
            parameters: values,
            many,
            expect_rows,
            call: None,
        })
    }

    /// Returns the values for each execution, if all parameters are lists.
    pub fn rows(&self) -> Option<Vec<&'a [Value]>> {
        parameters::rows(self.parameters)
    }

    /// Whether the operation sets `many` and has no rows, so that it is not executed at all.
    pub fn is_empty_batch(&self) -> bool {
        self.many == Some(true) && self.parameters.is_empty()
    }

    /// Returns an error message if `rows` differs from the expected number of affected rows.
    pub fn mismatch(&self, rows: u64) -> Option<Explanation> {
        let expected = self.expect_rows.filter(|expected| *expected != rows)?;
        self.call.inspect(|call| call.report_failed_check(self.operation));
        let reason = format!("affected {rows} rows, but expect_rows is {expected}");
        Some(self.failed(Explanation::new(reason, FailureKind::Condition)))
    }

    /// Names the operation in the reason for its failure.
    pub fn failed(&self, reason: impl Into<Explanation>) -> Explanation {
        reason.into().map(|text| refused(self.operation, &text)).of_operation(self.operation)
    }
}

/// Whether a statement may have a RETURNING clause.
pub fn has_returning(statement: &str) -> bool {
    const WORD: &[u8] = b"returning";
    statement.as_bytes().windows(WORD.len()).any(|part| part.eq_ignore_ascii_case(WORD))
}

/// Builds the error message for a statement that cannot be part of a coordination, quoting its
/// start.
pub fn reject_statement(statement: &str, reason: &str) -> String {
    let begin: String = statement.trim().chars().take(60).collect();
    format!("is invalid: the statement {begin:?} {reason}")
}

/// Prefixes a reason with the operation's name.
pub fn refused(operation: &str, reason: &str) -> String {
    format!("operation '{operation}' {reason}")
}
