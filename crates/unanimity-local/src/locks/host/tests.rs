//! Tests several managers that share one journal, as separate processes would.

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, channel};

use tokio::io::BufReader;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::unbounded_channel;

use super::directory::LockDirectory;
use super::messages::{ClientMessage, ServerMessage};
use super::*;
use crate::base::reply::Reply;
use crate::locks::local::LocalLockManager;
use crate::locks::{LockError, orphan_contract};
use crate::model::ids::CoordinationId;

const LONG: Duration = Duration::from_secs(30);

struct World {
    folder: tempfile::TempDir,
    runtime: Runtime,
}

impl World {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("j.db"), "x").unwrap();
        Self { folder, runtime: Runtime::new().unwrap() }
    }

    fn manager(&self) -> HostLockManager {
        let file = self.folder.path().join("j.db");
        HostLockManager::new(&file, true, self.runtime.handle().clone())
    }
}

fn lock_request(resource: &str, requester: &str, timeout: Duration) -> LockRequest {
    LockRequest {
        resource: ResourceId::new(resource).unwrap(),
        mode: LockMode::Exclusive,
        requester: RequesterId::new(requester).unwrap(),
        timeout: Some(timeout),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

type Granted = Receiver<Result<Vec<Grant>, LockError>>;

fn acquire(manager: &HostLockManager, requests: Vec<LockRequest>) -> (WaitId, Granted) {
    let (sender, answers) = channel();
    let reply = Reply::new(move |answer| drop(sender.send(answer)));
    (manager.acquire_many(requests, reply), answers)
}

fn held(manager: &HostLockManager, resource: &str, requester: &str) -> LockId {
    let (_, answer) = acquire(manager, vec![lock_request(resource, requester, LONG)]);
    answer.recv_timeout(LONG).unwrap().unwrap().remove(0).lock_id
}

fn is_free(manager: &HostLockManager, resource: &str) -> bool {
    let (_, answer) = acquire(manager, vec![lock_request(resource, "somebody", Duration::ZERO)]);
    match answer.recv_timeout(LONG).unwrap() {
        Ok(grants) => release(manager, &grants[0].lock_id, "somebody"),
        Err(LockError::Timeout { .. }) => false,
        Err(other) => panic!("{other}"),
    }
}

fn release(manager: &HostLockManager, lock_id: &LockId, requester: &str) -> bool {
    let (sender, answer) = channel();
    let reply = Reply::new(move |answer| drop(sender.send(answer)));
    manager.release(lock_id, &RequesterId::new(requester).unwrap(), reply);
    answer.recv_timeout(LONG).unwrap().unwrap()
}

#[test]
fn a_lock_excludes_all_other_processes_until_its_release() {
    let world = World::new();
    let (one, two, three) = (world.manager(), world.manager(), world.manager());
    let first = held(&one, "a", "x");
    assert!(!is_free(&two, "a") && !is_free(&three, "a"));
    let (_, waiting) =
        acquire(&two, vec![lock_request("a", "y", LONG), lock_request("b", "y", LONG)]);
    assert!(waiting.recv_timeout(Duration::from_millis(50)).is_err());
    assert!(release(&one, &first, "x"));
    let grants = waiting.recv_timeout(LONG).unwrap().unwrap();
    assert!(!is_free(&one, "b") && !is_free(&three, "a"));
    assert!(release(&two, &grants[0].lock_id, "y") && release(&two, &grants[1].lock_id, "y"));
    assert!(!release(&two, &grants[1].lock_id, "y"), "it is gone");
    assert!(is_free(&three, "b"));
}

#[test]
fn a_client_replaces_an_ended_server_and_all_processes_keep_their_locks() {
    let world = World::new();
    let (one, two, three) = (world.manager(), world.manager(), world.manager());
    let first = held(&one, "a", "x");
    let (second, third) = (held(&two, "b", "y"), held(&three, "c", "z"));
    assert!(!release(&two, &second, "x") && !release(&three, &third, "x"), "not its holder");
    let (wait, given_up) = acquire(&two, vec![lock_request("c", "v", LONG)]);
    let (_, waiting) = acquire(&three, vec![lock_request("a", "w", LONG)]);
    one.cancel(WaitId(7));
    assert!(release(&one, &first, "x"));
    waiting.recv_timeout(LONG).unwrap().unwrap();
    one.close();
    assert!(!is_free(&two, "c") && !is_free(&three, "b") && !is_free(&two, "a"));
    two.cancel(wait);
    assert!(matches!(given_up.recv_timeout(LONG).unwrap(), Err(LockError::Cancelled)));
    // Release the locks using the ids under which they were granted.
    assert!(release(&two, &second, "y") && release(&three, &third, "z"));
    assert!(is_free(&three, "b") && is_free(&two, "c"));
    let fourth = world.manager();
    assert!(!is_free(&fourth, "a"));
}

/// Reports the locks that are lost.
struct Losses(std::sync::mpsc::Sender<LockId>);

impl LockListener for Losses {
    fn lost(&self, lock_id: &LockId, _: &RequesterId, _: &str) {
        self.0.send(lock_id.clone()).unwrap();
    }

    fn deadlock(&self, _: &Deadlock) {}
}

#[test]
fn a_client_that_a_server_has_not_waited_for_loses_its_locks() {
    for has_server_ended in [false, true] {
        let world = World::new();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let file = world.folder.path().join("j.db");
        let (one, late) =
            (world.manager(), HostLockManager::new(&file, true, runtime.handle().clone()));
        let ((loses, losses), (blocks, blocked), (resume, resumed)) =
            (channel(), channel(), channel());
        late.listen(Arc::new(Losses(loses)));
        assert!(is_free(&one, "a"));
        let lock_id = held(&late, "a", "x");
        runtime.spawn(async move {
            blocks.send(()).unwrap();
            resumed.recv().unwrap_or(());
        });
        blocked.recv_timeout(LONG).unwrap();
        one.close();
        let two = world.manager();
        assert!(is_free(&two, "a"));
        if has_server_ended {
            two.close();
        }
        resume.send(()).unwrap();
        assert_eq!(losses.recv_timeout(LONG).unwrap(), lock_id);
    }
}

#[test]
fn a_lock_whose_release_got_no_response_is_not_reported_to_the_next_server() {
    let world = World::new();
    let directory = LockDirectory::of(&world.folder.path().join("j.db")).unwrap();
    let _lock = directory.try_lock().unwrap().unwrap();
    let listener = world.runtime.block_on(async { directory.listen() }).unwrap();
    let server = world.runtime.spawn(async move {
        let (table, mut text) = (LocalLockManager::new(), Vec::new());
        let mut stream = listener.accept().await.unwrap().0;
        let (read, write) = stream.split();
        let (mut from, (out, mut sent)) = (BufReader::new(read), unbounded_channel());
        let grant = table.try_acquire(&lock_request("a", "x", LONG)).unwrap();
        let answer = Ok(Output::Granted(vec![grant]));
        out.send(ServerMessage::Welcome { process: 1, held: Vec::new() }).unwrap();
        out.send(ServerMessage::Answer { number: 1, answer }).unwrap();
        drop(out);
        messages::write_messages(write, &mut sent).await;
        for _ in ["hello", "acquire", "release"] {
            messages::read_message::<ClientMessage>(&mut from, &mut text).await.unwrap();
        }
        drop(stream);
        let mut stream = listener.accept().await.unwrap().0;
        messages::read_message(&mut BufReader::new(stream.split().0), &mut text).await.unwrap()
    });
    let client = world.manager();
    let (lock_id, (sender, answer)) = (held(&client, "a", "x"), channel());
    let reply = Reply::new(move |answer| drop(sender.send(answer)));
    client.release(&lock_id, &RequesterId::new("x").unwrap(), reply);
    let hello = world.runtime.block_on(server).unwrap();
    assert!(matches!(&hello, ClientMessage::Hello { held, .. } if held.is_empty()), "{hello:?}");
    assert!(answer.recv_timeout(LONG).unwrap().unwrap());
}

#[test]
fn the_locks_of_a_coordination_stay_for_the_process_that_adopts_it() {
    let world = World::new();
    let (one, two) = (world.manager(), world.manager());
    assert!(is_free(&one, "a"));
    let id = CoordinationId::new("c-1").unwrap();
    let left = LockRequest { coordination: Some(id), ..lock_request("a", "c-1", LONG) };
    let (_, answer) = acquire(&two, vec![left.clone()]);
    answer.recv_timeout(LONG).unwrap().unwrap();
    let other = held(&two, "b", "y");
    two.close();
    let (_, freed) = acquire(&one, vec![lock_request("b", "z", LONG)]);
    freed.recv_timeout(LONG).unwrap().unwrap();
    assert!(!is_free(&one, "a"), "{other} is free, and this is not yet");
    let (_, taken_over) = acquire(&one, vec![left]);
    taken_over.recv_timeout(LONG).unwrap().unwrap();
}

/// A mock engine that is asked for the locks of open coordinations and notified of orphaned ones.
#[derive(Default)]
struct Engine(Mutex<Vec<RequesterId>>);

impl LockListener for Engine {
    fn lost(&self, _: &LockId, _: &RequesterId, _: &str) {}

    fn deadlock(&self, _: &Deadlock) {}

    fn left(&self, left: &crate::locks::OrphanedLocks) {
        *self.0.lock().unwrap() = left.keys().cloned().collect();
    }

    fn table_lost(&self) -> bool {
        true
    }
}

#[test]
fn a_new_server_grants_nothing_before_it_has_the_locks_of_open_coordinations() {
    let world = World::new();
    let (one, engine) = (world.manager(), Arc::new(Engine::default()));
    one.listen(engine.clone());
    let (_, waiting) = acquire(&one, vec![lock_request("a", "x", LONG)]);
    let (_, also) = acquire(&one, vec![lock_request("b", "y", LONG)]);
    assert!(also.recv_timeout(Duration::from_millis(50)).is_err(), "it has no locks yet");
    let id = CoordinationId::new("c-1").unwrap();
    let held = LockRequest { coordination: Some(id), ..lock_request("a", "c-1", LONG) };
    let held = LockRequest { is_protected: true, ..held };
    one.restore(vec![OpenLock { request: held.clone(), is_borrowed: false }]);
    also.recv_timeout(LONG).unwrap().unwrap();
    assert!(waiting.recv_timeout(Duration::from_millis(50)).is_err(), "c-1 is open");
    assert_eq!(*engine.0.lock().unwrap(), [RequesterId::new("c-1").unwrap()]);
    let (_, adopted) = acquire(&one, vec![held]);
    let adopted = adopted.recv_timeout(LONG).unwrap().unwrap();
    assert!(waiting.try_recv().is_err());
    assert!(release(&one, &adopted[0].lock_id, "c-1"));
    assert!(waiting.try_recv().is_err(), "a repeated request may release its grant");
    release_all(&one, "c-1");
    waiting.recv_timeout(LONG).unwrap().unwrap();
}

/// The locks of a coordination, as its recovery requests them.
fn locks_of(id: &str, resources: &[&str]) -> Vec<LockRequest> {
    let lock = |resource: &&str| LockRequest {
        coordination: Some(CoordinationId::new(id).unwrap()),
        is_protected: true,
        ..lock_request(resource, id, LONG)
    };
    resources.iter().map(lock).collect()
}

/// Restores the locks of coordinations, which are listed newest first.
fn restore(manager: &HostLockManager, open: &[(&str, &[&str])], borrowed: &str) {
    let locks = open
        .iter()
        .flat_map(|(id, resources)| locks_of(id, resources))
        .map(|request| OpenLock { is_borrowed: request.resource.as_str() == borrowed, request });
    manager.restore(locks.collect());
}

#[test]
fn coordinations_that_borrowed_the_same_lock_get_their_other_locks_back() {
    let world = World::new();
    let one = world.manager();
    one.listen(Arc::new(Engine::default()));
    let (_, started) = acquire(&one, vec![lock_request("other", "x", LONG)]);
    restore(&one, &[("newer", &["a", "b"]), ("older", &["a", "c"])], "a");
    started.recv_timeout(LONG).unwrap().unwrap();
    assert_eq!(["a", "b", "c"].map(|resource| is_free(&one, resource)), [false; 3]);
}

#[test]
fn a_coordination_that_has_released_its_locks_gets_none_of_them_back() {
    let world = World::new();
    let (one, engine) = (world.manager(), Arc::new(Engine::default()));
    one.listen(engine.clone());
    // One has finished and is releasing its locks. The other was recovered before the restore.
    for locks in [locks_of("ending", &["a"]), locks_of("oldest", &["e"])] {
        acquire(&one, locks).1.recv_timeout(LONG).unwrap().unwrap();
    }
    let open: [(&str, &[&str]); 4] = [
        ("newest", &["c", "e", "f"]),
        ("before-ending", &["a", "b"]),
        ("before-newest", &["c", "d"]),
        ("oldest", &["e"]),
    ];
    restore(&one, &open, "");
    let free = ["b", "c", "d", "f"].map(|resource| is_free(&one, resource));
    assert_eq!(free, [true, false, true, false]);
    assert_eq!(*engine.0.lock().unwrap(), [RequesterId::new("newest").unwrap()]);
}

#[test]
fn what_a_dead_process_left_is_free_once_the_engine_says_so() {
    let world = World::new();
    let (one, two) = (world.manager(), world.manager());
    assert!(is_free(&one, "a"));
    let id = CoordinationId::new("c-1").unwrap();
    let request = LockRequest { coordination: Some(id), ..lock_request("a", "c-1", LONG) };
    let (_, answer) = acquire(&two, vec![request]);
    answer.recv_timeout(LONG).unwrap().unwrap();
    two.close();
    let (_, waiting) = acquire(&one, vec![lock_request("a", "x", LONG)]);
    assert!(waiting.recv_timeout(Duration::from_millis(50)).is_err());
    one.release_orphaned(&RequesterId::new("c-1").unwrap(), crate::locks::Owner::Journal(1), None);
    waiting.recv_timeout(LONG).unwrap().unwrap();
}

#[test]
fn a_deadlock_between_two_processes_is_found_and_ends() {
    let world = World::new();
    let (one, two) = (world.manager(), world.manager());
    held(&one, "a", "x");
    held(&two, "b", "y");
    let (_, first) = acquire(&one, vec![lock_request("b", "x", LONG)]);
    let (_, second) = acquire(&two, vec![lock_request("a", "y", LONG)]);
    let youngest = second.recv_timeout(LONG).unwrap();
    assert!(matches!(youngest, Err(LockError::Deadlock(_))), "{youngest:?}");
    assert_eq!(two.deadlocks().len(), 1);
    release_all(&two, "y");
    first.recv_timeout(LONG).unwrap().unwrap();
}

fn release_all(manager: &HostLockManager, requester: &str) {
    let (sender, answer) = channel();
    let reply = Reply::new(move |answer| drop(sender.send(answer)));
    manager.release_all(&RequesterId::new(requester).unwrap(), reply);
    answer.recv_timeout(LONG).unwrap().unwrap();
}

#[test]
fn an_unusable_lock_file_is_named() {
    let world = World::new();
    let log = world.folder.path().join("j.db-log");
    std::fs::create_dir(&log).unwrap();
    std::os::unix::fs::symlink("/nowhere/else", log.join("locks")).unwrap();
    let (_, answer) = acquire(&world.manager(), vec![lock_request("a", "x", LONG)]);
    let refusal = answer.recv_timeout(LONG).unwrap().unwrap_err().to_string();
    assert!(refusal.contains("j.db-log/locks: it is a symbolic link"), "{refusal}");
}

/// Keeps a new server from granting locks until `restore` is called.
struct SlowEngine;

impl LockListener for SlowEngine {
    fn lost(&self, _: &LockId, _: &RequesterId, _: &str) {}

    fn deadlock(&self, _: &Deadlock) {}

    fn table_lost(&self) -> bool {
        true
    }
}

#[test]
fn a_request_that_arrives_while_the_server_opens_does_not_overtake_earlier_ones() {
    let world = World::new();
    let manager = Arc::new(world.manager());
    manager.listen(Arc::new(SlowEngine));
    let (sender, answers) = channel();
    let same_manager = Arc::clone(&manager);
    let request_third = Reply::new(move |first: Result<Vec<Grant>, LockError>| {
        let (_, third) = acquire(&same_manager, vec![lock_request("hot", "third", LONG)]);
        drop(sender.send((first, third)));
    });
    manager.acquire_many(vec![lock_request("hot", "first", LONG)], request_third);
    let (_, second) = acquire(&manager, vec![lock_request("hot", "second", LONG)]);
    assert!(answers.try_recv().is_err(), "the server is not open yet");

    manager.restore(Vec::new());
    let (first, third) = answers.recv_timeout(LONG).unwrap();
    assert!(release(&manager, &first.unwrap()[0].lock_id, "first"));
    assert!(third.try_recv().is_err(), "the third request has overtaken the second");
    let second = second.recv_timeout(LONG).unwrap().unwrap();
    assert!(release(&manager, &second[0].lock_id, "second"));
    assert!(third.recv_timeout(LONG).unwrap().is_ok());
}

#[test]
fn a_release_spares_the_orphaned_locks_that_it_does_not_list() {
    let world = World::new();
    let (server, dying) = (world.manager(), world.manager());
    assert!(is_free(&server, "other"));
    orphan_contract::check_listed((&dying, || dying.close()), &server, orphan_contract::receive);
}

#[test]
fn an_open_coordination_keeps_its_lock_if_its_request_is_repeated() {
    let world = World::new();
    let (server, dying) = (world.manager(), world.manager());
    assert!(is_free(&server, "other"));
    orphan_contract::check((&dying, || dying.close()), &server, || ());
}

#[test]
fn an_open_coordination_keeps_its_lock_if_the_server_changes_while_its_request_is_repeated() {
    let world = World::new();
    let (server, dying, survivor) = (world.manager(), world.manager(), world.manager());
    assert!(is_free(&server, "other"));
    orphan_contract::check((&dying, || dying.close()), &survivor, || {
        server.close();
        assert!(is_free(&survivor, "other"));
        let request = orphan_contract::open_request();
        survivor.restore(vec![OpenLock { request, is_borrowed: false }]);
    });
}
