//! Chains of records, and the tails of queues, in a PostgreSQL journal.

use unanimity::model::workflow::run::RunState;

use super::postgres::backend;
use super::*;

const QUEUE: &str = "unanimity.queue/work";

fn start(client: &Client, name: &str) {
    client.runs();
    client.write(name, 1, begin_run(&*client.journal, (name, "left"), &[]));
    client.write(name, 2, history_batch(0, RunState::Waiting, name));
}

/// Appends one chain, and returns the responses.
fn chain(client: &Client, records: Vec<(&str, Record)>) -> String {
    let mut appends: Vec<_> = records.into_iter().map(|(name, it)| forced(name, 5, it)).collect();
    let positions: Vec<usize> = (0..appends.len()).collect();
    client.runs().append_chains(&mut appends, &positions[1..]);
    let answers = positions.iter().map(|_| format!("{:?}", client.answer().1));
    answers.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_chain_ends_at_a_rejected_record_but_not_at_a_rejected_message() {
    let backend = backend();
    let options = JournalOptions { batch_size_max: 1, ..JournalOptions::default() };
    let (owner, other) = (backend.client_with(options), backend.client());
    start(&owner, QUEUE);
    start(&owner, "run");
    other.runs();
    other.write("run", 3, message("unread"));
    let finish = |seen| {
        let seal = Record::Sealed { seen, outcome: Decision::Commit };
        let messages = [("unknown", message("lost")), (QUEUE, message("release"))];
        let records = [("run", seal)].into_iter().chain(messages);
        chain(&owner, records.chain([("run", end(Decision::Commit))]).collect())
    };
    assert_eq!(finish(0), "Outdated Skipped Skipped Skipped");
    assert_eq!(other.run_log(QUEUE).unwrap().messages.len(), 0);
    assert_eq!(finish(1), "Recorded Closed Recorded Recorded");
    assert_eq!(other.run_log(QUEUE).unwrap().messages.len(), 1);
}

#[test]
fn a_queue_is_neither_suspended_with_an_unread_tail_nor_written_by_a_replaced_owner() {
    let backend = backend();
    let (owner, other) = (backend.client(), backend.client());
    start(&owner, QUEUE);
    start(&other, "run");
    for (at, sender) in (3..).zip([&other, &owner, &other]) {
        sender.write(QUEUE, at, message("report"));
    }
    owner.write(QUEUE, 6, history_batch(1, RunState::Waiting, "in the tail"));
    assert_eq!(chain(&owner, vec![(QUEUE, suspend(2, None))]), "Outdated");

    let adopted = Record::Adopted { owner: other.journal.instance().clone(), epoch: 2 };
    other.write(QUEUE, 7, adopted);
    let grant = history_batch(2, RunState::Waiting, "late");
    assert_eq!(chain(&owner, vec![(QUEUE, grant), ("run", message("notice"))]), "Deposed Skipped");
    let log = other.run_log(QUEUE).unwrap();
    assert_eq!((log.batches.len(), log.messages.len()), (2, 3));
    assert_eq!(other.run_log("run").unwrap().messages.len(), 0);
}
