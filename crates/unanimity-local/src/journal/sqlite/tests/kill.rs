//! Kills the journal in a child process at every file operation, then reopens it.
//!
//! The child is this test binary, and it receives a real SIGKILL at the point named by
//! `UNANIMITY_CRASH_AT`. It logs the responses that it received outside the journal.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};

use super::long_records::long_begin;
use super::*;
use crate::db::segments::SegmentSizes;

const FOLDER: &str = "UNANIMITY_TEST_JOURNAL";
const COORDINATIONS: i64 = 120;

/// Crash points and their occurrence counts: early on, and as segments are added and removed.
const POINTS: [&str; 13] = [
    "segment:headed",
    "segment:named",
    "segment:written",
    "segment:written#150",
    "segment:marked",
    "segment:marked#4",
    "segment:full#2",
    "segment:headed#4",
    "segment:named#4",
    "segment:removed",
    "segment:removed#3",
    "segment:renounced",
    "tables:written#3",
];

fn small() -> JournalOptions {
    JournalOptions {
        segments: SegmentSizes { first: 4 << 10, most: 16 << 10, total: None },
        projection_due: 20,
        projection_chunk: 15,
        ..JournalOptions::default()
    }
}

#[test]
#[ignore = "is the child of the test beside it"]
fn a_child_writes_until_it_dies() {
    let Some(folder) = std::env::var_os(FOLDER) else { return };
    let folder = Path::new(&folder);
    let mut told = fs::File::create(folder.join("told")).unwrap();
    // Use one write per line, because another thread may kill the process between writes.
    let mut tell = |line: String| told.write_all(line.as_bytes()).unwrap();
    let client = Client::with(folder.join("journal.db").to_str().unwrap(), small());
    for index in 0..COORDINATIONS {
        let name = format!("c{index}");
        // Long records get dedicated segments.
        let make = if index % crate::base::seed::sized(COORDINATIONS, 50) == 2 {
            long_begin
        } else {
            short_begin
        };
        client.put(forced(&name, index, make(&client, &name)));
        tell(format!("{name} begun\n"));
        client.put(forced(&name, index, decide(Decision::Commit)));
        tell(format!("{name} decided\n"));
        // Some stay open, so that their records outlive their segments.
        if index % 10 != 3 {
            client.put(forced(&name, index, end(Decision::Commit)));
            tell(format!("{name} ended\n"));
        }
    }
    client.journal.close();
}

fn short_begin(client: &Client, name: &str) -> Record {
    begin(&*client.journal, name)
}

fn die_at(point: &str, folder: &Path) {
    let name = "journal::sqlite::tests::kill::a_child_writes_until_it_dies";
    let status = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--ignored"])
        .env(FOLDER, folder)
        .env("UNANIMITY_CRASH_AT", point)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .unwrap();
    assert_eq!(status.signal(), Some(9), "it did not die at {point}");
}

#[test]
fn whatever_step_of_its_files_a_journal_dies_at_nothing_that_was_told_is_lost() {
    // The gate samples every third point.
    for point in POINTS.into_iter().step_by(crate::base::seed::sized(3, 1)) {
        let (folder, path) = folder();
        die_at(point, folder.path());
        let told = fs::read_to_string(folder.path().join("told")).unwrap_or_default();
        for again in [false, true] {
            let client = Client::with(&path, small());
            for line in told.lines() {
                let (name, what) = line.split_once(' ').unwrap();
                let stored = client.find(name).unwrap_or_else(|| panic!("{point}: {line} is lost"));
                let stands = match what {
                    "begun" => true,
                    "decided" => stored.decision == Some(Decision::Commit),
                    _ => stored.completed_at.is_some(),
                };
                assert!(stands, "{point}: {line} is lost");
            }
            let open = client.adopt();
            let listed = client.history(everything()).len();
            let begun = told.lines().filter(|line| line.ends_with("begun")).count();
            assert!((begun..=begun + 1).contains(&listed), "{point}: {listed} of {begun}");
            for one in open {
                let kinds: Vec<_> = one.records.iter().map(|(_, record)| record.kind()).collect();
                assert_eq!((kinds[0], kinds.last()), ("begin", Some(&"adopted")), "{point}");
                assert!(!again || kinds.len() >= 3, "{point}: adopted twice, {kinds:?}");
            }
        }
    }
}
