//! The queries that list and count workflow runs, for both SQL journals.
//!
//! Invariant: it reads only as much of an index as it returns. Each state therefore gets a separate
//! SELECT, and the adapter merges their results.

use super::runs::RunFilter;
use crate::model::time::Timestamp;
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunState;

/// The value of a placeholder.
#[derive(Clone, Copy, Debug)]
pub enum Argument<'a> {
    Text(&'a str),
    Time(Timestamp),
}

/// Builds the SELECTs of the columns `at` and `id`, and their arguments. `mark` starts a numbered
/// placeholder.
pub fn selects(filter: &RunFilter, mark: char) -> (Vec<String>, Vec<Argument<'_>>) {
    // A label is usually the most selective condition, and SQLite keeps the order of a CROSS JOIN.
    let (tables, first) = match filter.labels.first() {
        Some(_) => ("workflow_labels l CROSS JOIN workflow_runs r WHERE r.run_id = l.run_id", "l"),
        None => ("workflow_runs r WHERE true", "r"),
    };
    let mut parts =
        vec![format!("SELECT {first}.created_at AS at, {first}.run_id AS id FROM {tables}")];
    let mut arguments = Vec::new();
    let mut bind = |argument| {
        arguments.push(argument);
        format!("{mark}{}", arguments.len())
    };
    for (index, (name, value)) in filter.labels.iter().enumerate() {
        let (name, value) = (bind(Argument::Text(name)), bind(Argument::Text(value)));
        parts.push(match index {
            0 => format!("l.name = {name} AND l.value = {value}"),
            _ => format!(
                "EXISTS (SELECT 1 FROM workflow_labels o \
                 WHERE o.run_id = r.run_id AND o.name = {name} AND o.value = {value})"
            ),
        });
    }
    if let Some(workflow) = &filter.workflow {
        parts.push(format!("r.workflow = {}", bind(Argument::Text(workflow.as_str()))));
    }
    if let Some((at, id)) = &filter.before {
        let (at, id) = (bind(Argument::Time(*at)), bind(Argument::Text(id.as_str())));
        parts.push(format!("({first}.created_at, {first}.run_id) < ({at}, {id})"));
    }
    let select = parts.join(" AND ");
    // The index of a workflow's runs is ordered by state.
    if filter.states.is_empty() && (filter.workflow.is_none() || !filter.labels.is_empty()) {
        return (vec![select], arguments);
    }
    let states = RunState::ALL.into_iter();
    let states = states.filter(|it| filter.states.is_empty() || filter.states.contains(it));
    (states.map(|it| format!("{select} AND r.state = '{}'", it.as_str())).collect(), arguments)
}

/// Selects the workflows that have runs. It visits one entry of the index per workflow.
pub const WORKFLOWS: &str = "WITH RECURSIVE names(workflow) AS (\
         SELECT min(workflow) FROM workflow_runs UNION ALL \
         SELECT (SELECT min(r.workflow) FROM workflow_runs r WHERE r.workflow > names.workflow) \
         FROM names WHERE names.workflow IS NOT NULL) \
     SELECT workflow FROM names WHERE workflow IS NOT NULL";

/// Selects the state, the owner, the number and the oldest start of one workflow's runs. `workflow`
/// is an SQL expression. `None` if the query has no states.
pub fn counts(query: &CensusQuery, workflow: &str) -> Option<String> {
    use RunState::{Retrying, Running, Undoing, Waiting};
    const OWNER: &str =
        "(SELECT t.owner FROM coordination_transactions t WHERE t.coordination_id = c.run_id)";
    let select = |state: &RunState| {
        let (owner, groups) = match state {
            Running | Waiting | Retrying | Undoing => (OWNER, "GROUP BY 2"),
            _ => ("''", "HAVING count(*) > 0"),
        };
        let (state, limit) = (state.as_str(), query.limit);
        format!(
            "SELECT '{state}', {owner}, count(*), min(c.created_at) \
             FROM (SELECT r.run_id, r.created_at FROM workflow_runs r \
                 WHERE r.workflow = {workflow} AND r.state = '{state}' \
                 ORDER BY r.workflow, r.created_at LIMIT {limit}) AS c {groups}"
        )
    };
    query.states.iter().map(select).reduce(|all, next| format!("{all} UNION ALL {next}"))
}
