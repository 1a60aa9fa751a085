//! Who writes the rows of `coordination_operations` that a begin has left out.

use std::time::{Duration, Instant};

use unanimity::journal::{PostgresJournal, PostgresJournalOptions};

use super::*;
use crate::support::postgres::PostgresCluster;

/// The rows of an open coordination wait at least as long as a lazy record.
const NEVER: Duration = Duration::from_secs(3_600);

struct Database(String);

impl Database {
    fn new() -> Self {
        Self(PostgresCluster::shared().create_database())
    }

    fn client(&self, lazy_wait_max: Duration) -> Client {
        let options = PostgresJournalOptions { lazy_wait_max, ..Default::default() };
        let dsn = PostgresCluster::shared().dsn(&self.0);
        Client::over(Arc::new(PostgresJournal::open(&dsn, options).unwrap()))
    }

    /// Leaves an open coordination without an owner, and without rows.
    fn with_orphan() -> Self {
        let database = Self::new();
        let client = database.client(NEVER);
        client.put(forced("a", 1, begin(&*client.journal, "a")));
        client.journal.close();
        assert_eq!(database.states(), [""; 0]);
        database
    }

    fn states(&self) -> Vec<String> {
        let sql = "SELECT state FROM coordination_operations";
        PostgresCluster::shared().query(&self.0, sql).into_iter().flatten().flatten().collect()
    }
}

fn all_in(state: &str) -> Vec<&str> {
    vec![state; request("a").operations.len()]
}

#[test]
fn an_adopter_writes_the_missing_rows_of_open_work() {
    let database = Database::with_orphan();
    let heir = database.client(Duration::ZERO);
    assert_eq!(heir.adopt().len(), 1);
    let until = Instant::now() + PATIENCE;
    while database.states() != all_in("pending") {
        assert!(Instant::now() < until, "{:?}", database.states());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn the_end_of_an_adopter_has_the_missing_rows() {
    let database = Database::with_orphan();
    let heir = database.client(NEVER);
    let epoch = heir.adopt()[0].epoch;
    for (at, record) in [(2, decide(Decision::Commit)), (3, end(Decision::Commit))] {
        assert!(matches!(heir.put(Append { epoch, ..forced("a", at, record) }), Answer::Recorded));
    }
    assert_eq!(database.states(), all_in("completed"));
}

#[test]
fn work_that_is_handed_over_has_its_rows() {
    let database = Database::new();
    let client = database.client(NEVER);
    client.put(forced("a", 1, begin(&*client.journal, "a")));
    client.put(forced("a", 2, Record::Adopted { owner: InstanceId::nobody(), epoch: 2 }));
    assert_eq!(database.states(), all_in("pending"));
}

#[test]
fn a_replaced_owner_writes_no_rows() {
    let database = Database::new();
    let (cluster, client) = (PostgresCluster::shared(), database.client(Duration::ZERO));
    client.whole("first", 1, Decision::Commit);
    // Another process takes "a" over in the commit of its begin.
    cluster.run(
        &database.0,
        "DELETE FROM coordination_operations; \
         CREATE FUNCTION taken() RETURNS trigger LANGUAGE plpgsql AS \
         $$ BEGIN NEW.version := 2; RETURN NEW; END $$; \
         CREATE TRIGGER taken BEFORE INSERT ON coordination_transactions FOR EACH ROW \
         WHEN (NEW.coordination_id = 'a') EXECUTE FUNCTION taken()",
    );
    client.put(forced("a", 2, begin(&*client.journal, "a")));
    client.put(forced("b", 3, begin(&*client.journal, "b")));
    let (until, sql) = (
        Instant::now() + PATIENCE,
        "SELECT DISTINCT coordination_id FROM coordination_operations ORDER BY 1",
    );
    let ids = || cluster.query(&database.0, sql).concat();
    while !ids().contains(&Some("b".to_owned())) {
        assert!(Instant::now() < until, "no rows were written");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(ids().len(), 1);
}
