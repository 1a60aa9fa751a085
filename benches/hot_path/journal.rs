//! The journal in a file: records appended, written, synced and answered, by the caller's thread.
//!
//! That thread takes the writer's place, as a single caller does; the writer's own thread
//! sleeps, and the tables stay behind the log, because they are another thread's. What the kernel
//! does is not counted. Invariant: every record is answered before the next group is appended.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use unanimity::db::segments::SegmentSizes;
use unanimity::journal::{
    Answer, AnswerSink, Append, Durability, Journal, JournalError, JournalOptions, SqliteJournal,
};
use unanimity::model::ids::CoordinationId;
use unanimity::model::time::Timestamp;

use super::Ready;
use super::records::begin;

/// Longer than anything here: the writer's thread has no reason to wake.
const NEVER: Duration = Duration::from_secs(3_600);
const GROUP: u64 = 64;
/// Records before the first that is measured.
const WARM_UP: u64 = 1 << 40;

#[derive(Default)]
struct Answers(AtomicU64);

impl AnswerSink for Answers {
    fn answered(&self, answers: Vec<(u64, Answer)>) {
        assert!(answers.iter().all(|(_, answer)| matches!(answer, Answer::Recorded)));
        self.0.fetch_add(answers.len() as u64, Ordering::Relaxed);
    }

    fn health_changed(&self, trouble: Option<JournalError>) {
        panic!("{trouble:?}");
    }
}

fn append(number: u64) -> Append {
    let id = format!("0190a5f2-c3d4-7e8f-9a0b-{number:012}");
    Append {
        token: number,
        id: CoordinationId::new(&id).expect("a short id"),
        epoch: 1,
        at: Timestamp(1_700_000_000_000_000),
        record: begin(number),
        durability: Durability::Forced,
        begun_at: None,
    }
}

fn opened(path: &str) -> SqliteJournal {
    let options = JournalOptions {
        lazy_wait_max: NEVER,
        projection_idle: NEVER,
        projection_interval: NEVER,
        // Large enough for all records, so that the next one is never made in between.
        segments: SegmentSizes { first: 64 << 20, most: 64 << 20, total: None },
        ..JournalOptions::default()
    };
    SqliteJournal::open(path, options).expect("a journal in a fresh folder")
}

/// Appends one record after the other until the writer's thread sleeps and lets this one work.
fn settle(journal: &SqliteJournal, answers: &Answers) {
    let until = Instant::now() + Duration::from_secs(60);
    let (mut appended, mut in_a_row) = (0, 0);
    while in_a_row < 32 {
        assert!(Instant::now() < until, "the writer's thread does not come to rest");
        let is_own = journal.append_inline(&mut vec![append(WARM_UP + appended)], true);
        appended += 1;
        in_a_row = if is_own { in_a_row + 1 } else { 0 };
        if is_own {
            journal.write_inline(true);
        }
        while answers.0.load(Ordering::Relaxed) < appended {
            thread::yield_now();
        }
    }
    answers.0.store(0, Ordering::Relaxed);
}

fn groups(count: u64, size: u64) -> Ready {
    let folder = tempfile::tempdir().expect("a folder");
    let journal = opened(folder.path().join("journal.db").to_str().expect("UTF-8"));
    let answers = Arc::new(Answers::default());
    journal.attach(answers.clone());
    settle(&journal, &answers);
    let group = |first: u64| (first..first + size).map(append).collect();
    let groups: Vec<Vec<Append>> = (0..count / size).map(|number| group(number * size)).collect();
    Box::new(move || {
        for mut group in groups {
            let appended = group.len() as u64;
            let before = answers.0.load(Ordering::Relaxed);
            assert!(journal.append_inline(&mut group, true), "the writer's thread sleeps");
            journal.write_inline(true);
            assert_eq!(answers.0.load(Ordering::Relaxed), before + appended, "all are answered");
        }
        // The journal first: closing it brings everything into the tables.
        Box::new((journal, folder))
    })
}

/// One record, one sync.
pub(crate) fn alone(count: u64) -> Ready {
    groups(count, 1)
}

/// One sync for all of a group; told for each record.
pub(crate) fn in_group(count: u64) -> Ready {
    groups(count, GROUP)
}
