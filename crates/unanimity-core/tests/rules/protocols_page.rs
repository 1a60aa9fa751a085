//! `transitions.md` is generated from the transition tables and must match them.
//!
//! `UPDATE_DOCS=1` writes the page. Details of the rules are in the module documentation of
//! `crates/unanimity-core/src/protocol`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use unanimity_core::model::lock::LockMode;
use unanimity_core::protocol::workflow::rules::{call, function, lifecycle, schedule, ticket};
use unanimity_core::protocol::{
    choreography, event_sourcing, eventual, lock_table, saga, two_phase,
};

use crate::lock_matrix::effective_matrix;

const HEAD: &str = "\
# Protocols

`make docs` prints this page from the transition tables in `unanimity-core`. Do not edit it by
hand.

Each protocol is a state machine. Its inputs are events, such as a vote or a timeout, and its
outputs are actions, such as a journal write or a call to a store. The machine does no I/O
itself.

## Two-phase commit

Each coordination has its own state machine. Actions that are listed after a record wait until
the record is as durable as the row says: *forced* is on disk, *accepted* has its place in the
log, *lazy* is not waited for. `same` means that the state does not change. A scenario in
`crates/unanimity-core/tests/scenarios/two_phase` or the simulation covers every row.

### States

";

const EVENTS: &str = "
## Event sourcing

One forced write, the begin record, checks the version of every stream, appends the events, and
is the decision. The order of the log determines each event's version and global position. Each
participating store has a projection that passes it every event in order. The machine waits
until these projections have applied the events of its request. Event sourcing takes no locks:
the expected version isolates the writers of a stream. A scenario in
`crates/unanimity-core/tests/scenarios/event_sourcing` covers every row.

### States

";

const CHOREOGRAPHY: &str = "
## Choreographed sagas

The saga travels as a message, its routing slip, over a durable event bus. Each process runs its
step as an orchestrated saga with one step. If the slip comes back, the process compensates the
step as an eventual coordination. Both are recorded in the process's own journal. This table is
for the process that started the saga: it records the start, sends the slip, and records the
end. The tests next to the machine cover every row.

### States

";

const SAGA: &str = "
## Orchestrated sagas

Steps run in the order of their dependencies. If a step fails permanently, the earlier steps are
compensated in reverse order. After the pivot, a saga only goes forward. Three things are on
disk before the next action: the intent before a step is called, the result before a dependent
step is called, and the decision to abort before the first compensation. One input can trigger
several rows, one after the other. Rows with the input `any` apply as soon as their condition is
true. A scenario in `crates/unanimity-core/tests/scenarios/saga` covers every row.

### States

";

const EVENTUAL: &str = "
## Eventual consistency

The begin record is the decision. Then each operation is delivered separately. Operations on the
same key are delivered in the order in which their coordinations were accepted. A scenario in
`crates/unanimity-core/tests/scenarios/eventual` covers every row.

### States

";

const RUNS: &str = "
## Workflow runs

A run is one coordination with a history and an inbox
([decision 0016](../../docs/internals/decisions/0016-workflows-as-a-state-machine.md)).
Every input changes its state,
and rows with the input `any` then apply as soon as their condition is true. Queues and schedules
have the same lifecycle, but never end. A scenario in
`crates/unanimity-core/tests/scenarios/workflow`
covers every row of this table and the next two.

### States

";

const FUNCTION: &str = "
## The function of a run

At most one activation is outstanding. The function may receive a result before that is on disk,
but an attempt starts only once its call, and everything that the function had received, is.

### States

";

const CALLS: &str = "
## The calls of a run

A call has at most one outstanding task. A new owner reopens it where the history has left it.

### States

";

const QUEUES: &str = "
## Queues

A run requests each slot with a ticket, and reports its stages with messages
([decision 0017](../../docs/internals/decisions/0017-queues-and-schedules-as-dispatchers.md)).
This table is for one
ticket. A notice is sent after its record, and again until it has arrived. A scenario in
`crates/unanimity-core/tests/scenarios/queue` covers every row.

### States

";

const SCHEDULES: &str = "
## Schedules

One record advances a schedule and chooses its run, whose id contains the time. A schedule that is
paused or deleted has no due time. A scenario in
`crates/unanimity-core/tests/scenarios/schedule` covers
every row.

### States

";

const LOCKS: &str = "
## The lock table

Each resource has its owners and one first-come queue. A lock request is granted when it is
compatible with every request ahead of it, held or waiting; requests of the same requester never
conflict. Compatible neighbours in the queue are granted together, and an upgrade goes to the
front. Each grant has a higher fencing token than all earlier grants of the resource. A deadlock
is detected when the wait that completes it begins. Its youngest requester that is neither
prepared nor decided is then refused. A scenario in `scenarios/lock_table` or a random
history covers every row of the second table.

### Compatible modes

These results come from the lock table itself. IS and IX on a store mean that some of its keys
are locked with S or X. SIX is S and IX held by the same requester.

| held by one | IS by another | IX | S | X |
| --- | --- | --- | --- | --- |
";

fn page() -> String {
    let mut page = HEAD.to_owned();
    chapter(&mut page, &two_phase_rows());
    page.push_str(SAGA);
    chapter(&mut page, &saga_rows());
    page.push_str(CHOREOGRAPHY);
    chapter(&mut page, &choreography_rows());
    page.push_str(EVENTUAL);
    chapter(&mut page, &eventual_rows());
    page.push_str(EVENTS);
    chapter(&mut page, &event_sourcing_rows());
    for (head, rows) in [
        (RUNS, lifecycle_rows()),
        (FUNCTION, function_rows()),
        (CALLS, call_rows()),
        (QUEUES, ticket_rows()),
        (SCHEDULES, schedule_rows()),
    ] {
        page.push_str(head);
        chapter(&mut page, &rows);
    }
    page.push_str(LOCKS);
    for row in effective_matrix().expect("the names are valid") {
        let held: Vec<&str> = row.held.iter().map(|mode| letters(*mode)).collect();
        let granted: Vec<&str> = row
            .granted
            .iter()
            .map(|is_granted| if *is_granted { "granted" } else { "waits" })
            .collect();
        let _ = writeln!(page, "| {} | {} |", held.join(" and "), granted.join(" | "));
    }
    page.push_str(
        "\n### Transitions of a lock request\n\n| rule | from | input | when | to | does |\n",
    );
    page.push_str("| --- | --- | --- | --- | --- | --- |\n");
    for row in lock_table::TRANSITIONS {
        let from: Vec<&str> = row.from.iter().map(|state| state.as_str()).collect();
        let to = row.to.map_or("same", |state| state.as_str());
        let lock_table::Transition { rule, on, when, does, .. } = row;
        let _ =
            writeln!(page, "| {rule:?} | {} | {on} | {when} | {to} | {does} |", from.join(", "));
    }
    page
}

fn letters(mode: LockMode) -> &'static str {
    match mode {
        LockMode::IntentShared => "IS",
        LockMode::IntentExclusive => "IX",
        LockMode::Shared => "S",
        LockMode::Exclusive => "X",
    }
}

#[test]
fn the_compatibility_matrix_is_the_one_of_gray() {
    let rows = effective_matrix().expect("the names are valid");
    let shown: Vec<String> = rows
        .iter()
        .map(|row| {
            row.granted.iter().map(|is_granted| if *is_granted { '+' } else { '-' }).collect()
        })
        .collect();
    assert_eq!(shown, ["+++-", "++--", "+-+-", "+---", "----"]);
}

/// A row of any coordination machine's table.
struct Row {
    rule: String,
    /// The states, each with its number in the enum and its name.
    from: Vec<(usize, &'static str)>,
    to: Option<(usize, &'static str)>,
    cells: [&'static str; 3],
}

/// The rows of one machine's table; the row types differ, but have the same fields.
macro_rules! rows {
    ($name:ident, $machine:ident) => {
        fn $name() -> Vec<Row> {
            let state = |state: $machine::State| (state as usize, state.as_str());
            let row = |row: &$machine::Transition| Row {
                rule: format!("{:?}", row.rule),
                from: row.from.iter().map(|from| state(*from)).collect(),
                to: row.to.map(state),
                cells: [row.on, row.when, row.does],
            };
            $machine::TRANSITIONS.iter().map(row).collect()
        }
    };
}

rows!(two_phase_rows, two_phase);
rows!(saga_rows, saga);
rows!(choreography_rows, choreography);
rows!(eventual_rows, eventual);
rows!(event_sourcing_rows, event_sourcing);
rows!(lifecycle_rows, lifecycle);
rows!(function_rows, function);
rows!(call_rows, call);
rows!(ticket_rows, ticket);
rows!(schedule_rows, schedule);

fn chapter(page: &mut String, rows: &[Row]) {
    page.push_str(&diagram(rows));
    page.push_str("\n### Transitions\n\n| rule | from | input | when | to | does |\n");
    page.push_str("| --- | --- | --- | --- | --- | --- |\n");
    for row in rows {
        let from: Vec<_> = row.from.iter().map(|(_, name)| *name).collect();
        let to = row.to.map_or("same", |(_, name)| name);
        let [on, when, does] = row.cells;
        let _ = writeln!(
            page,
            "| {} | {} | {on} | {when} | {to} | {does} |",
            row.rule,
            from.join(", ")
        );
    }
}

/// A diagram with one arrow for each pair of states, labelled with its rules.
fn diagram(rows: &[Row]) -> String {
    let mut arrows: BTreeMap<(usize, usize), (&str, &str, Vec<&str>)> = BTreeMap::new();
    for row in rows {
        let Some((to_number, to)) = row.to else { continue };
        for (from_number, from) in &row.from {
            let arrow = arrows.entry((*from_number, to_number)).or_insert((from, to, Vec::new()));
            arrow.2.push(&row.rule);
        }
    }
    let (first, _, _) = arrows.values().next().expect("a state changes");
    let mut text = format!("```mermaid\nstateDiagram-v2\n    [*] --> {first}\n");
    let has_end = arrows.values().any(|(_, to, _)| *to == "Ended");
    for (from, to, rules) in arrows.into_values() {
        let _ = writeln!(text, "    {from} --> {to}: {}", rules.join(", "));
    }
    text.push_str(if has_end { "    Ended --> [*]\n```\n" } else { "```\n" });
    text
}

#[test]
fn the_page_matches_the_tables() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("transitions.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&file, page()).expect("the page can be written");
    }
    let written = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(written == page(), "transitions.md differs from the tables; run `make docs`");
}
