//! Tests that backups and moves keep workflow runs: their records, their index and their wake-ups.

use unanimity::journal::moving::Move;
use unanimity::journal::postgres::{PostgresArrival, restore};
use unanimity::journal::runs::RunFilter;
use unanimity::journal::sqlite::{Departure, revive};
use unanimity::model::workflow::run::{Kept, RunLog, RunState};

use super::*;

const NAMES: [&str; 5] = ["open", "asleep", "due", "woken", "ended"];

/// The records of each run, and the states of the runs that a label finds.
type Content = ([Option<RunLog>; 5], Vec<(String, RunState)>);

fn content(client: &Client) -> Content {
    let labels = vec![("region".to_owned(), "eu".to_owned())];
    let filter = RunFilter { labels, limit: 9, ..RunFilter::default() };
    let listed = wait(|reply| client.runs().list_runs(filter, reply)).unwrap();
    let states = listed.iter().map(|run| (run.request.id.to_string(), run.run_state()));
    (NAMES.map(|name| client.run_log(name)), states.collect())
}

/// Writes a run in each stage. Two have dropped their first records.
fn fill(client: &Client) -> Content {
    client.runs();
    for name in NAMES {
        client.write(name, 1, begin_run(&*client.journal, (name, "left"), &[("region", "eu")]));
        client.write(name, 2, history_batch(0, RunState::Waiting, name));
        client.write(name, 3, message("first"));
    }
    for name in ["open", "woken"] {
        let kept = Kept { first_batch: 1, first_message: 1, first_call: 3 };
        client.write(name, 3, publishing_batch(1, kept));
    }
    client.write("asleep", 4, suspend(1, Some(now() + Duration::from_secs(3_600))));
    client.write("due", 4, suspend(1, Some(Timestamp(5))));
    client.write("woken", 4, suspend(1, None));
    client.write("woken", 5, message("second"));
    client.write("ended", 4, Record::Sealed { seen: 1, outcome: Decision::Commit });
    client.write("ended", 5, end(Decision::Commit));
    let content = content(client);
    assert_eq!(content.1.len(), NAMES.len());
    content
}

fn assert_continues(copy: &Backend, expected: &Content) {
    let client = copy.client();
    assert_eq!(content(&client), *expected);
    let adopted = || {
        let mut names: Vec<_> = client.adopt().iter().map(|run| run.id.to_string()).collect();
        names.sort();
        names
    };
    assert_eq!(adopted(), ["due", "open", "woken"]);
    client.write("asleep", 6, message("later"));
    assert_eq!(adopted(), ["asleep"]);
    assert_eq!(client.run_log("asleep").unwrap().messages.len(), 2);
    client.write("open", 6, message("later"));
    let log = client.run_log("open").unwrap();
    assert_eq!((log.batches.len(), log.messages.len(), log.summary.messages), (1, 1, 2));
    assert!(matches!(client.put(forced("ended", 6, message("late"))), Answer::Closed));
}

#[test]
fn runs_continue_from_the_backup_of_a_file() {
    let (original, copy) = (Backend::file(), Backend::file());
    let client = original.client();
    let expected = fill(&client);
    wait(|reply| client.journal.backup(copy.location.as_str().into(), reply)).unwrap();
    revive(copy.location.as_ref()).unwrap();
    assert_continues(&copy, &expected);
}

#[test]
fn runs_continue_from_the_backup_of_a_database() {
    let (client, folder) = (postgres::backend().client(), tempfile::tempdir().unwrap());
    let (expected, file) = (fill(&client), folder.path().join("backup"));
    wait(|reply| client.journal.backup(file.clone(), reply)).unwrap();
    drop(client);
    let copy = postgres::backend();
    restore(&copy.location, &file).unwrap();
    assert_continues(&copy, &expected);
}

#[test]
fn runs_continue_after_a_move_from_a_file_to_a_database() {
    let (original, copy) = (Backend::file(), postgres::backend());
    let expected = fill(&original.client());
    let departure = Departure::open(original.location.as_ref()).unwrap();
    let mut moving =
        Move::begin(departure, |id| Ok(Box::new(PostgresArrival::open(&copy.location, id)?)))
            .unwrap();
    while moving.copy().unwrap() > 0 {}
    moving.end_old(false).unwrap();
    moving.hand_over(Vec::new()).unwrap();
    drop(moving);
    assert_continues(&copy, &expected);
}
