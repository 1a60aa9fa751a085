//! Kept locks on a real PostgreSQL server: what they cost, and what its failures leave.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use unanimity::locks::LockMode::Exclusive;
use unanimity::locks::postgres::{PostgresLockManager, PostgresLockOptions};
use unanimity::locks::{Grant, LockError, LockManager, LockRequest, Owner, Terms};
use unanimity::protocol::kept_locks::Periods;

use super::{
    Engine, HOUR, Server, TIMELESS, begin, finish, hold, holders, journal,
    kept_locks_go_to_the_open_transactions, locks, reuse, warm,
};
use crate::support::lock_caller::{self, call, eventually, immediate_request, request, requester};
use crate::support::postgres::PostgresCluster;
use crate::support::proxy::Proxy;

type Caller = lock_caller::Caller<PostgresLockManager>;

const KEPT: &str = "distributed_locks WHERE holder_id LIKE 'unanimity.kept.%'";

struct Database(String);

fn caller_at(dsn: &str, options: PostgresLockOptions) -> Caller {
    Caller::of(|handle| PostgresLockManager::new(dsn, options, handle).unwrap())
}

fn options(periods: Periods) -> PostgresLockOptions {
    PostgresLockOptions { periods, ..PostgresLockOptions::default() }
}

impl Server for Database {
    type Manager = PostgresLockManager;

    fn open() -> Self {
        Self(PostgresCluster::shared().create_database())
    }

    fn caller(&self, periods: Periods) -> Caller {
        caller_at(&PostgresCluster::shared().dsn(&self.0), options(periods))
    }

    fn is_empty(&self) -> bool {
        self.count("distributed_locks") + self.count("lock_wait_queue") == 0
    }

    fn is_closed(manager: &Self::Manager) -> bool {
        manager.shutdown_signal().is_complete()
    }
}

super::contract!(Database);

impl Database {
    fn run(&self, text: &str) -> Vec<String> {
        PostgresCluster::shared().run(&self.0, text).into_iter().flatten().flatten().collect()
    }

    fn count(&self, from: &str) -> usize {
        self.run(&format!("SELECT count(*) FROM {from}"))[0].parse().unwrap()
    }

    fn wait_for(&self, from: &str, count: usize) {
        eventually(from, || (self.count(from) == count).then_some(()));
    }

    /// A lender with a short session, which the proxy can cut off.
    fn mortal(&self) -> (Caller, Proxy) {
        let cluster = PostgresCluster::shared();
        let proxy = Proxy::before(cluster.port());
        let dsn =
            cluster.dsn(&self.0).replace(&cluster.port().to_string(), &proxy.port.to_string());
        let session_timeout = Duration::from_secs(4);
        (warm(caller_at(&dsn, PostgresLockOptions { session_timeout, ..options(TIMELESS) })), proxy)
    }

    /// Logs the transaction of each change to the locks, and of each reservation of tokens.
    fn log_commits(&self) {
        self.run(
            "CREATE TABLE commits (id bigint); \
             CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS $$ \
             BEGIN INSERT INTO commits VALUES (txid_current()); RETURN NULL; END $$; \
             CREATE TRIGGER log AFTER INSERT OR UPDATE OR DELETE ON distributed_locks \
             FOR EACH ROW EXECUTE FUNCTION log(); \
             CREATE TRIGGER log AFTER INSERT ON lock_sessions FOR EACH ROW EXECUTE FUNCTION log()",
        );
    }

    fn commits(&self) -> usize {
        self.count("(SELECT DISTINCT id FROM commits) AS c")
    }

    /// Makes the statements that change a resource wait, or lets them continue.
    fn stall(&self, resource: &str, is_stalled: bool) {
        if is_stalled {
            self.run(&format!(
                "CREATE TABLE stalled (); INSERT INTO stalled DEFAULT VALUES; \
                 CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                 WHILE EXISTS (SELECT FROM stalled) LOOP PERFORM pg_sleep(0.005); END LOOP; \
                 RETURN NEW; END $$; \
                 CREATE TRIGGER stall BEFORE INSERT ON distributed_locks FOR EACH ROW \
                 WHEN (NEW.resource_id = '{resource}') EXECUTE FUNCTION stall()"
            ));
        } else {
            self.run("DELETE FROM stalled");
        }
    }

    fn wait_until_stalled(&self) {
        let sleeping =
            "pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        eventually("a statement is stalled", || (self.count(sleeping) > 0).then_some(()));
    }
}

/// Releases locks as an engine does.
fn release(caller: &Caller, grants: &[Grant], id: &str) {
    for grant in grants {
        assert_eq!(caller.release(&grant.lock_id, id), Ok(true));
    }
}

#[test]
fn new_keys_have_one_row_each_and_share_a_commit_and_an_intent_lock() {
    let database = Database::open();
    let dsn = PostgresCluster::shared().dsn(&database.0);
    let caller = warm(caller_at(&dsn, PostgresLockOptions { connections: 1, ..options(TIMELESS) }));
    hold(&caller, "open", "open");
    database.log_commits();
    database.stall("s/slow", true);
    let slow = begin(&caller, "slow", "slow");
    database.wait_until_stalled();
    let waits: Vec<_> =
        (0..40).map(|it| begin(&caller, &it.to_string(), &it.to_string())).collect();
    database.stall("s/slow", false);
    waits.iter().chain([&slow]).for_each(|wait| drop(wait.wait().unwrap()));
    assert_eq!(database.commits(), 2);
    assert_eq!((database.count(KEPT), database.count("distributed_locks")), (43, 43));
    (0..40).for_each(|it| finish(&caller, &it.to_string()));
    database.wait_for("distributed_locks", 3);
}

#[test]
fn a_hot_key_is_handed_on_in_order_with_one_commit_for_many_tokens() {
    let database = Database::open();
    let (caller, other) = (database.lender(TIMELESS), database.caller(TIMELESS));
    let mut last = reuse(&caller, "hot");
    let rows = "SELECT lock_id FROM distributed_locks ORDER BY 1";
    let before = database.run(rows);
    database.log_commits();
    let waits: Vec<_> = (0..320).map(|it| begin(&caller, "hot", &it.to_string())).collect();
    for (number, wait) in waits.iter().enumerate() {
        let grants = wait.wait().unwrap().grants;
        assert!(grants[1].fencing_token > last.fencing_token);
        assert!(caller.manager.is_held(&grants[1].lock_id));
        assert!(waits[number + 1..].iter().all(|later| later.now().is_none()));
        release(&caller, &grants, &number.to_string());
        last = grants[1].clone();
    }
    assert_eq!(database.run(rows), before);
    // Each draws 32 tokens, except that the first ones may precede most of the requests.
    assert!((10..=14).contains(&database.commits()), "{}", database.commits());
    assert_eq!(holders(&caller, "s/hot"), [""; 0]);
    let next = other.take(request("s/hot", Exclusive, "next")).unwrap();
    assert!(next.fencing_token > last.fencing_token);
}

#[test]
fn a_request_without_time_queues_only_behind_kept_locks() {
    let database = Database::open();
    let (caller, other) = (database.lender(TIMELESS), database.lender(TIMELESS));
    let queued =
        || database.run("SELECT last_value, is_called FROM lock_wait_queue_position_in_queue_seq");
    let before = queued();
    caller.take(request("own", Exclusive, "holder")).unwrap();
    let refused = other.take(immediate_request("own", Exclusive, "other"));
    assert!(matches!(refused, Err(LockError::Timeout { .. })) && queued() == before);
    hold(&caller, "k", "holder 2");
    let refused = other.take(immediate_request("s/k", Exclusive, "other"));
    assert!(matches!(refused, Err(LockError::Timeout { waited_ms: 500.., .. })), "{refused:?}");
}

#[test]
fn a_request_without_time_causes_no_deadlock() {
    let database = Database::open();
    let (caller, other) = (database.lender(TIMELESS), database.lender(TIMELESS));
    other.take(request("b", Exclusive, "trying")).unwrap();
    caller.take(request("a", Exclusive, "victim")).unwrap();
    // The row of a request that was prolonged just before an ordinary holder took the lock.
    database.run(
        "INSERT INTO lock_wait_queue SELECT 'x:1', 'a', 'exclusive', 'trying', NULL, \
         now() + '1 h', now() + '1 h 500 ms', 0, NULL, session_id, NULL, now(), true, NULL \
         FROM distributed_locks WHERE holder_id = 'trying'",
    );
    let timeout = Some(Duration::from_secs(3));
    let refused = caller.take(LockRequest { timeout, ..request("b", Exclusive, "victim") });
    assert!(matches!(refused, Err(LockError::Timeout { .. })), "{refused:?}");
}

#[test]
fn a_short_timeout_outlasts_an_idle_lock() {
    let database = Database::open();
    let (caller, other) = (database.lender(TIMELESS), database.lender(TIMELESS));
    let timeout = Some(Duration::from_millis(50));
    let mut requests = locks("k", "other");
    for request in &mut requests {
        request.timeout = timeout;
    }
    // A starved process can miss the 500 ms.
    eventually("it is granted", || {
        reuse(&caller, "k");
        let waiting = other.begin_many(requests.clone(), Terms::default());
        let is_prolonged = "lock_wait_queue WHERE timeout_at > requested_at + '400 ms'";
        let refused = eventually("it is prolonged", || match waiting.now() {
            None => (database.count(is_prolonged) == 1).then_some(false),
            Some(_) => Some(true),
        });
        caller.status(None);
        (!refused && waiting.wait().is_ok()).then_some(())
    });
}

#[test]
fn the_kept_locks_of_an_ended_session_go_to_the_open_transactions() {
    let database = Database::open();
    let (dying, proxy) = database.mortal();
    kept_locks_go_to_the_open_transactions(&dying, &database.caller(TIMELESS), || proxy.close());
}

#[test]
fn each_open_transaction_that_may_have_borrowed_a_lock_keeps_others_out() {
    let database = Database::open();
    let (dying, proxy) = database.mortal();
    hold(&dying, "k", "new");
    proxy.close();
    let survivor = database.caller(TIMELESS);
    let next = survivor.begin(request("s/k", Exclusive, "next"));
    survivor.wait_for_waiters("s/k", 1);
    let open = ["new", "old", "oldest"].iter().flat_map(|id| locks("k", id)).collect();
    let engine = Arc::new(Engine { open, ..Engine::default() });
    survivor.manager.listen(engine.clone());
    database.wait_for(KEPT, 0);
    let names = survivor.status(Some("s/k")).into_iter().map(|it| it.requester.to_string());
    assert_eq!(names.collect::<Vec<_>>(), ["new", "old", "oldest", "next"]);

    // The order of the journal may be wrong, so the adopter of a waiting one must not be stuck.
    let protected = |it: LockRequest| LockRequest { is_protected: true, ..it };
    let adopter = locks("k", "old").into_iter().map(protected).collect();
    let adopter = survivor.begin_many(adopter, Terms::default());
    eventually("the adopter may pass", || engine.behind_kept.lock().unwrap().pop());
    survivor.manager.cancel(adopter.1);
    assert!(matches!(adopter.wait(), Err(LockError::Cancelled)));

    let owner = Owner::of_journal(&journal());
    // An inherited place that is not listed stays.
    survivor.manager.release_orphaned(&requester("oldest"), owner, Some(&[]));
    survivor.manager.release_orphaned(&requester("old"), owner, None);
    survivor.manager.release_orphaned(&requester("new"), owner, None);
    assert_eq!(holders(&survivor, "s/k"), ["oldest"]);
    assert!(next.now().is_none());
    survivor.manager.release_orphaned(&requester("oldest"), owner, None);
    next.wait().unwrap();
}

#[test]
fn a_loan_that_is_left_behind_is_orphaned() {
    let database = Database::open();
    let caller = database.lender(TIMELESS);
    let left = hold(&caller, "k", "left");
    caller.manager.leave_behind(&left.lock_id, &requester("left"));
    database.wait_for("distributed_locks WHERE session_id = 0 AND holder_id = 'left'", 1);
    assert_eq!(holders(&caller, "s/k"), ["left"]);
}

#[test]
fn releasing_a_requester_ends_its_wait_for_a_loan() {
    let database = Database::open();
    let caller = database.lender(TIMELESS);
    hold(&caller, "k", "holder");
    let waiting = begin(&caller, "k", "waiting");
    assert_eq!(caller.release_all("waiting"), Ok(0));
    assert!(matches!(waiting.wait(), Err(LockError::Cancelled)));
}

#[test]
fn a_take_that_is_cancelled_before_it_is_sent_leaves_no_row() {
    let database = Database::open();
    let dsn = PostgresCluster::shared().dsn(&database.0);
    // No reconciliation removes the row.
    let slow = PostgresLockOptions { connections: 1, session_timeout: HOUR, ..options(TIMELESS) };
    let caller = warm(caller_at(&dsn, slow));
    database.stall("s/slow", true);
    let slow = begin(&caller, "slow", "slow");
    database.wait_until_stalled();
    let cancelled = begin(&caller, "k", "cancelled");
    caller.manager.cancel(cancelled.1);
    assert!(matches!(cancelled.wait(), Err(LockError::Cancelled)));
    database.stall("s/slow", false);
    slow.wait().unwrap();
    call(|reply| caller.manager.reach(HOUR, reply)).unwrap();
    assert_eq!(database.count("distributed_locks WHERE resource_id = 's/k'"), 0);
}

#[test]
fn a_loan_is_lost_if_its_kept_row_is_gone_and_a_stray_row_is_released() {
    let database = Database::open();
    let (caller, _proxy) = database.mortal();
    let (safe, lost) = (hold(&caller, "safe", "safe"), hold(&caller, "k", "lost"));
    // As after a failover that has lost the take of one lock, and the release of another.
    database.run(
        "UPDATE distributed_locks SET lock_id = 's/x:exclusive:1', resource_id = 's/x' \
         WHERE resource_id = 's/k'",
    );
    database.wait_for("distributed_locks WHERE resource_id = 's/x'", 0);
    assert_eq!(holders(&caller, "s/k"), [""; 0]);
    assert_eq!(caller.listener.first_loss().0, lost.lock_id);
    assert!(caller.manager.is_held(&safe.lock_id));
    assert_eq!(caller.listener.lost.lock().unwrap().len(), 1);
}

#[test]
fn a_lost_response_neither_doubles_a_row_nor_leaves_one() {
    let database = Database::open();
    let (caller, proxy) = database.mortal();
    database.stall("s/k", true);
    let waiting = begin(&caller, "k", "holder");
    database.wait_until_stalled();
    proxy.cut();
    database.stall("s/k", false);
    let grants = waiting.wait().unwrap().grants;
    assert_eq!(holders(&caller, "s/k"), ["holder"]);
    release(&caller, &grants, "holder");
    eventually("nothing is left", || caller.status(None).is_empty().then_some(()));
    assert!(caller.listener.lost.lock().unwrap().is_empty());
}

#[test]
fn tokens_keep_rising_after_a_crash_of_the_server() {
    let mut cluster = PostgresCluster::start(0);
    // Nothing but a commit brings the log to the disk.
    cluster.run("postgres", "ALTER SYSTEM SET wal_writer_delay = '10s'");
    cluster.run("postgres", "SELECT pg_reload_conf()");
    let dsn = cluster.dsn("postgres");
    let calm = PostgresLockOptions { session_timeout: HOUR, ..options(TIMELESS) };
    let caller = warm(caller_at(&dsn, calm));
    reuse(&caller, "k");
    let mut tokens = BTreeSet::new();
    for _ in 0..110 {
        let grants = begin(&caller, "k", "t").wait().unwrap().grants;
        tokens.insert(grants[1].fencing_token);
        release(&caller, &grants, "t");
    }
    cluster.crash();
    cluster.resume();
    let next = caller_at(&dsn, calm).take(request("other", Exclusive, "next")).unwrap();
    assert!(tokens.len() == 110 && tokens.last() < Some(&next.fencing_token));
    assert!(Some(&hold(&caller, "k", "later").fencing_token) > tokens.last());
}

#[test]
fn a_reservation_waits_for_the_log_even_if_the_sequence_writes_nothing() {
    let database = Database::open();
    let _caller = database.lender(TIMELESS);
    // The sequence is logged 32 values ahead, so at least one of them does not log it.
    let reserve = "BEGIN; SELECT FROM lock_sessions s, unanimity_lock_keep(s.session_id, '', '{}', \
         '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', 1); \
         SELECT txid_current_if_assigned() IS NOT NULL, current_setting('synchronous_commit'); \
         COMMIT";
    for _ in 0..2 {
        assert_eq!(database.run(reserve), ["t", "on"]);
    }
}

#[test]
fn the_functions_of_the_previous_revision_are_replaced_and_their_locks_still_count() {
    let database = Database::open();
    let old = database.caller(TIMELESS);
    let held = hold(&old, "k", "old");
    old.manager.close();
    database.run(
        "DROP FUNCTION unanimity_lock_keep, unanimity_lock_bequeath; \
         CREATE OR REPLACE FUNCTION unanimity_lock_revision() RETURNS integer \
         LANGUAGE sql IMMUTABLE AS $$ SELECT 10 $$",
    );
    let caller = database.lender(TIMELESS);
    let waiting = begin(&caller, "k", "new");
    database.wait_for("lock_wait_queue", 1);
    caller.manager.release_orphaned(&requester("old"), Owner::of_journal(&journal()), None);
    assert!(waiting.wait().unwrap().grants[1].fencing_token > held.fencing_token);
    hold(&caller, "free", "borrower");
    assert_eq!(database.count(&format!("{KEPT} AND resource_id = 's/free'")), 1);
}
