//! Random histories of transactions over three stores, with crashes, unreachable stores, removals
//! that skip the stores, reused ids, and a journal that goes back in time.
//!
//! No attempt may be committed in one store and rolled back in another, and no store may apply an
//! id twice unless it was removed in between. Without a rewind, nothing may be reported, held or
//! rejected. [`Fault`] lists the bugs that the simulation must detect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::*;
use crate::model::ids::StoreName;

const STORES: usize = 3;
const SEEDS: u64 = 2_000;
const PERIOD: Duration = Duration::from_secs(86_400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    ForgetsMarkers,
    CommitsOnAnyMarker,
    DoesNotWait,
    RepeatRollsBack,
    RemovesSilently,
}

#[derive(Clone, Debug)]
struct Row {
    attempt: Attempt,
    stores: Vec<usize>,
    commits: Option<bool>,
    has_ended: bool,
}

#[derive(Clone, Default)]
struct Journal {
    rows: BTreeMap<CoordinationId, Row>,
    notes: BTreeMap<String, String>,
}

#[derive(Default)]
struct Store {
    prepared: BTreeMap<CoordinationId, Attempt>,
    markers: BTreeMap<CoordinationId, Attempt>,
    /// The ids that it has applied since they were last removed.
    applied: BTreeSet<CoordinationId>,
}

struct World {
    fault: Fault,
    random: u64,
    now: Timestamp,
    journal: Journal,
    backups: Vec<Journal>,
    stores: [Store; STORES],
    /// The stores that have voted for each coordination that a live process drives.
    votes: BTreeMap<CoordinationId, Vec<usize>>,
    /// The attempts that the journal has ever decided to commit.
    decided: BTreeSet<Attempt>,
    outcomes: BTreeMap<Attempt, bool>,
    was_rewound: bool,
}

type Checked = Result<(), &'static str>;

fn require(holds: bool, what: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(what) }
}

impl World {
    fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(self.random >> 33).unwrap() % limit
    }

    fn notes(&self) -> Notes {
        Notes::parse(&self.journal.notes.clone().into_iter().collect::<Vec<_>>())
    }

    fn note(&mut self, change: NoteChange) {
        self.journal.notes.retain(|key, _| !change.delete.contains(key));
        self.journal.notes.extend(change.put);
    }

    fn marker(&self, store: usize, id: &CoordinationId) -> Option<Marker> {
        self.stores[store].markers.get(id).map(|it| Marker::new(id.clone(), it.time()))
    }

    fn verdict(&mut self, id: &CoordinationId, recorded: Option<Attempt>) -> Verdict {
        let (away, notes) = (self.below(3 * STORES), self.notes());
        let markers = (0..STORES).filter(|it| *it != away).filter_map(|it| self.marker(it, id));
        let evidence = Evidence {
            markers: markers.collect(),
            is_incomplete: away < STORES,
            may_have_unmarked_commit: false,
        };
        let decided = self.journal.rows.get(id).filter(|it| it.commits.is_some());
        let evidence = evidence.without(decided.map(|it| it.attempt));
        let is_suspect = notes.is_suspect(self.now, PERIOD) && self.fault != Fault::DoesNotWait;
        match evidence.verdict(recorded, notes.freed, is_suspect) {
            Verdict::Hold if self.fault == Fault::CommitsOnAnyMarker => Verdict::Commit,
            verdict => verdict,
        }
    }

    fn finish(&mut self, store: usize, id: &CoordinationId, commits: bool) -> Checked {
        let store = &mut self.stores[store];
        let Some(attempt) = store.prepared.remove(id) else { return Ok(()) };
        require(*self.outcomes.entry(attempt).or_insert(commits) == commits, "half")?;
        if commits {
            require(self.decided.contains(&attempt), "undecided")?;
            require(store.applied.insert(id.clone()), "twice")?;
            store.markers.insert(id.clone(), attempt);
        }
        Ok(())
    }

    fn prepare(&mut self, id: &CoordinationId, row: &Row, store: usize) -> Checked {
        let freed = self.notes().freed;
        let is_repeat =
            self.marker(store, id).is_some_and(|it| it.owner(None, freed) != Owner::Removed);
        require(self.was_rewound || !is_repeat, "a free id is rejected")?;
        if is_repeat || self.stores[store].prepared.contains_key(id) || self.below(10) == 0 {
            self.decide(id, false);
        } else {
            self.stores[store].markers.remove(id);
            self.stores[store].prepared.insert(id.clone(), row.attempt);
            self.votes.entry(id.clone()).or_default().push(store);
        }
        Ok(())
    }

    fn decide(&mut self, id: &CoordinationId, commits: bool) {
        self.journal.rows.entry(id.clone()).and_modify(|it| it.commits = Some(commits));
    }

    /// Takes one step of a coordination, in the process that began it or in recovery.
    fn advance(&mut self, id: &CoordinationId, mut row: Row) -> Checked {
        let votes = self.votes.get(id).cloned();
        let Some(commits) = row.commits else {
            match votes.map(|it| row.stores.get(it.len()).copied()) {
                Some(Some(store)) => return self.prepare(id, &row, store),
                Some(None) => {
                    self.decided.insert(row.attempt);
                    self.decide(id, true);
                }
                None => match self.verdict(id, Some(row.attempt)) {
                    Verdict::Commit => self.decide(id, true),
                    Verdict::RollBack => self.decide(id, false),
                    Verdict::Hold | Verdict::Wait => require(self.was_rewound, "recovery waits")?,
                },
            }
            return Ok(());
        };
        // Deliveries are not recorded, so this finds the next store by looking.
        let is_left = |it: &usize| self.stores[*it].prepared.contains_key(id);
        if let Some(store) = row.stores.iter().copied().find(is_left) {
            let is_own = votes.is_some_and(|it| it.contains(&store));
            if commits || is_own || self.fault == Fault::RepeatRollsBack {
                return self.finish(store, id, commits);
            }
            match self.verdict(id, Some(row.attempt)) {
                Verdict::Wait => return Ok(()),
                Verdict::Hold => require(self.was_rewound, "an abort is held")?,
                _ => return self.finish(store, id, false),
            }
        }
        if self.fault == Fault::ForgetsMarkers {
            self.stores.iter_mut().for_each(|it| _ = it.markers.remove(id));
        }
        row.has_ended = true;
        self.journal.rows.insert(id.clone(), row);
        self.votes.remove(id);
        Ok(())
    }

    /// Compares one store with the journal, and settles its orphan, with an operator who knows.
    fn sweep(&mut self, store: usize, id: &CoordinationId) -> Checked {
        let (row, notes) = (self.journal.rows.get(id).cloned(), self.notes());
        let recorded = row.as_ref().map(|it| it.attempt);
        if self.marker(store, id).is_some_and(|it| it.owner(recorded, notes.freed) == Owner::Lost) {
            require(self.was_rewound, "false alarm")?;
            self.note(NoteChange::default().loss(notes.next_loss(self.now), "markers"));
        }
        let Some(attempt) = self.stores[store].prepared.get(id).copied() else { return Ok(()) };
        if row.is_some_and(|it| !it.has_ended) {
            return Ok(());
        }
        match self.verdict(id, recorded) {
            Verdict::RollBack => self.finish(store, id, false),
            Verdict::Commit => self.finish(store, id, true),
            Verdict::Wait => require(self.was_rewound, "an orphan waits"),
            Verdict::Hold if self.below(3) > 0 => require(self.was_rewound, "an orphan is held"),
            Verdict::Hold => self.finish(store, id, self.outcomes.get(&attempt) == Some(&true)),
        }
    }

    /// Removes all finished coordinations from the journal alone.
    fn remove(&mut self) {
        self.journal.rows.retain(|_, it| !it.has_ended);
        for store in &mut self.stores {
            // It also frees the lost commits, which it would have removed.
            let recorded = |id: &CoordinationId| self.journal.rows.get(id).map(|it| it.attempt);
            let markers = &store.markers;
            store.applied.retain(|id| recorded(id).is_some_and(|it| markers.get(id) == Some(&it)));
        }
        if self.fault != Fault::RemovesSilently {
            self.note(NoteChange::default().freed(&self.notes(), self.now));
        }
        // What a restore brings back from before a removal is not this simulation's subject.
        self.backups = vec![self.journal.clone()];
    }

    fn step(&mut self, may_rewind: bool) -> Checked {
        self.now = self.now + Duration::from_micros(1_001 + self.below(2_000) as u64);
        let id = CoordinationId::new(["x", "y"][self.below(2)]).unwrap();
        let (choice, store) = (self.below(40), self.below(STORES));
        match (choice, self.journal.rows.get(&id).cloned()) {
            (0, _) => self.votes.clear(),
            (1, _) if self.stores.iter().all(|it| it.prepared.is_empty()) => self.remove(),
            (2..=5, _) => self.backups.push(self.journal.clone()),
            (6 | 7, _) if may_rewind => {
                let backup = self.below(self.backups.len());
                self.backups.truncate(backup + 1);
                self.journal = self.backups[backup].clone();
                self.note(NoteChange::restored(self.now));
                self.votes.clear();
                self.was_rewound = true;
            }
            (8..=13, _) => return self.sweep(store, &id),
            (_, None) => {
                let stores = vec![store, (store + 1 + self.below(2)) % STORES];
                let row =
                    Row { attempt: Attempt::of(self.now), stores, commits: None, has_ended: false };
                self.votes.insert(id.clone(), Vec::new());
                self.journal.rows.insert(id, row);
            }
            (_, Some(row)) if !row.has_ended => return self.advance(&id, row),
            _ => {}
        }
        Ok(())
    }
}

fn first_failure(fault: Fault) -> Option<(u64, &'static str)> {
    (0..SEEDS).find_map(|seed| {
        let mut world = World {
            fault,
            random: seed,
            now: Timestamp(1_000_000),
            journal: Journal::default(),
            backups: vec![Journal::default()],
            stores: Default::default(),
            votes: BTreeMap::new(),
            decided: BTreeSet::new(),
            outcomes: BTreeMap::new(),
            was_rewound: false,
        };
        (0..150).try_for_each(|_| world.step(seed % 4 > 0)).err().map(|what| (seed, what))
    })
}

#[test]
fn nothing_is_applied_twice_or_by_half_and_no_alarm_is_false() {
    assert_eq!(first_failure(Fault::None), None);
}

#[test]
fn the_simulation_finds_each_bug() {
    use Fault::*;
    for fault in [ForgetsMarkers, CommitsOnAnyMarker, DoesNotWait, RepeatRollsBack, RemovesSilently]
    {
        assert!(first_failure(fault).is_some(), "{fault:?}");
    }
}

#[test]
fn a_missing_record_is_lost_unless_it_may_have_been_removed() {
    let row = |at, records| Confirmed { began_at: Timestamp(at), records };
    for (found, removed, is_lost) in [
        (Some(row(5, 2)), None, false),
        (Some(row(5, 3)), None, false),
        (Some(row(5, 1)), Some(9), true),
        (None, None, true),
        (None, Some(4), true),
        (None, Some(5), false),
        (Some(row(7, 9)), None, true),
        (Some(row(7, 1)), Some(5), false),
    ] {
        assert_eq!(row(5, 2).is_lost(found, removed.map(Timestamp)), is_lost, "{found:?}");
    }
}

/// These are the stored forms, which later releases must read.
#[test]
fn notes_are_read_as_they_were_written() {
    let (id, store) = (CoordinationId::new("a b~2").unwrap(), StoreName::new("s 1").unwrap());
    let (none, at) = (Notes::default(), Timestamp);
    let mut change = NoteChange::restored(at(3)).freed(&none, at(5)).loss(at(7), "why");
    change = change.acknowledged(&none, at(6)).asked(&store, Ok(at(7))).held(&id, &store);
    LostCommits::note(&mut change, at(7), &store, &[(id.clone(), Attempt::of(at(2_000)))]);
    let stored = [
        ("rewind restored 3", ""),
        ("rewind freed 0", ""),
        ("rewind freed 5", ""),
        ("rewind loss 7", "why"),
        ("rewind acknowledged 6", ""),
        ("rewind asked s 1", "7"),
        (r#"rewind held ["a b~2","s 1"]"#, ""),
        ("lost 7 0 s 1", r#"[["a b~2",2777]]"#),
    ];
    assert_eq!(change.put, stored.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let (notes, lost) = (Notes::parse(&change.put), LostCommits::parse(&change.put));
    assert_eq!((notes.freed, notes.open_losses().len()), (Some(at(5)), 1));
    assert!(notes.held[&id].contains(&store) && !notes.must_ask(&store));
    let first = CoordinationId::new("a b").unwrap();
    assert_eq!(
        (lost.repeated_by(&first, true), lost.repeated_by(&first, false)),
        (vec![id], vec![])
    );
}
