//! Tests the change to a view of operations, and that the view equals the table.

use rusqlite::types::Value as SqlValue;

use super::*;
use crate::journal::sqlite::make_operations_view;
use crate::journal::sqlite::tables::operation_table;

/// Options with which the second record of a burst overloads the tables.
fn overloaded() -> JournalOptions {
    let never = Duration::from_secs(3_600);
    JournalOptions {
        projection_idle: never,
        projection_interval: never,
        projection_backlog_max: 6,
        ..JournalOptions::default()
    }
}

fn has_view(client: &Client, path: &str) -> bool {
    complete_tables(client);
    operation_table::is_view(&Connection::open(path).unwrap()).unwrap()
}

fn write(client: &Client, numbers: impl IntoIterator<Item = i64>) {
    for number in numbers {
        let decision = if number % 4 == 0 { Decision::Abort } else { Decision::Commit };
        client.whole(&format!("c{number:03}"), number, decision);
        if number % 3 == 0 {
            complete_tables(client);
        }
    }
}

fn operations(path: &str) -> (Vec<String>, Vec<Vec<SqlValue>>) {
    let connection = Connection::open(path).unwrap();
    // A view of the user's own must keep working too.
    let own = "CREATE VIEW IF NOT EXISTS own AS SELECT * FROM coordination_operations";
    connection.execute_batch(own).unwrap();
    let mut select = connection.prepare("SELECT * FROM own ORDER BY 2, 1").unwrap();
    let names: Vec<String> = select.column_names().map(str::to_owned).collect();
    let cells = |row: &rusqlite::Row<'_>| (0..names.len()).map(|at| row.get(at)).collect();
    let rows = select.query_map([], cells).unwrap().map(Result::unwrap).collect();
    (names, rows)
}

#[test]
fn only_an_operator_upgrades_the_schema() {
    let (_folder, path) = folder();
    let client = Client::with(&path, overloaded());
    write(&client, (30..60).rev());
    assert!(!has_view(&client, &path));
    make_operations_view(path.as_ref()).unwrap();
    write(&client, (0..30).rev());
    assert!(has_view(&client, &path));
    assert_eq!(operations(&path).1.len(), 120);
}

#[test]
fn the_view_returns_the_rows_of_the_table() {
    let rows_after_each_step = |is_converted: bool| {
        let (_folder, path) = folder();
        let (client, mut seen) = (Client::open(&path), Vec::new());
        let mut look = || {
            complete_tables(&client);
            seen.push(operations(&path));
        };
        write(&client, 0..8);
        for name in ["open", "ends later"] {
            client.put(forced(name, 9, begin(&*client.journal, name)));
        }
        look();
        if is_converted {
            assert!(operation_table::convert(&mut Connection::open(&path).unwrap()).unwrap());
        }
        look();
        for record in [decide(Decision::Commit), end(Decision::Commit)] {
            client.put(forced("ends later", 10, record));
            look();
        }
        write(&client, 11..19);
        look();
        wait(|reply| client.journal.retain_some(Duration::ZERO, Removable::All, u64::MAX, reply))
            .unwrap();
        look();
        seen
    };
    let expected = rows_after_each_step(false);
    assert_eq!(expected.iter().map(|it| it.1.len()).collect::<Vec<_>>(), [20, 20, 20, 20, 36, 2]);
    assert_eq!(rows_after_each_step(true), expected);
}

#[test]
fn the_view_finds_the_operations_of_a_coordination_through_an_index() {
    let (_folder, path) = folder();
    Client::open(&path).journal.close();
    let mut connection = Connection::open(&path).unwrap();
    operation_table::convert(&mut connection).unwrap();
    let sql =
        "EXPLAIN QUERY PLAN SELECT * FROM coordination_operations WHERE coordination_id = 'a'";
    let mut plan = connection.prepare(sql).unwrap();
    for step in plan.query_map([], |row| row.get::<_, String>(3)).unwrap().map(Result::unwrap) {
        assert!(!["SCAN t", "SCAN e"].iter().any(|scan| step.starts_with(scan)), "{step}");
    }
}
