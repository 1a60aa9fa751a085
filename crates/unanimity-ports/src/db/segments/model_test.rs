//! Compares the log with a list, in random histories of two processes.
//!
//! Each history is repeated with an error, a kill and a power cut at each of its file operations.
//! Recovery is then interrupted at each of its own. `faults` bounds the number of operations.
//! A power cut tears unsynced writes; `test_power_cuts.py` covers unsynced names.

use std::collections::BTreeMap;

use tempfile::TempDir;

use super::faults::injected;
use super::*;
use crate::base::random::Random;
use crate::base::seed;
use crate::base::simulated::{self, Flaw};

const SIZES: SegmentSizes = SegmentSizes { first: 512, most: 2_048, total: None };
const ACTIONS: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Error,
    Kill,
    PowerCut,
}

#[derive(Debug)]
enum Action {
    Append {
        sizes: Vec<usize>,
        syncs: bool,
    },
    AppendPrepared {
        size: usize,
    },
    Probe,
    /// Stores the records elsewhere, and removes their segments.
    Compact,
    Restart,
    /// Closes the log as the last process of a journal does.
    RemoveAll,
}

impl Action {
    fn draw(random: &mut Random) -> Self {
        let size = |random: &mut Random| {
            let bound = [1, 60, 600, 7_000][random.below(4)];
            1 + random.below(bound)
        };
        match random.below(10) {
            0 => Self::AppendPrepared { size: size(random) },
            1 => Self::Probe,
            2 => Self::Compact,
            3 => Self::Restart,
            4 => Self::RemoveAll,
            _ => {
                let sizes = (0..=random.below(3)).map(|_| size(random)).collect();
                Self::Append { sizes, syncs: random.chance(70) }
            }
        }
    }
}

#[derive(Default)]
struct Model {
    /// The last payload that was passed for each position.
    payloads: BTreeMap<i64, Vec<u8>>,
    writes: u8,
    /// The last positions that survive a kill, that survive a power cut, and that are elsewhere.
    appended: i64,
    synced: i64,
    compacted: i64,
}

impl Model {
    fn payload(&mut self, position: i64, size: usize) -> Vec<u8> {
        self.writes += 1;
        self.payloads.insert(position, vec![self.writes; size]);
        vec![self.writes; size]
    }

    fn read(&self, log: &mut SegmentLog) -> Result<(), LogError> {
        let mut expected = log.tail();
        log.catch_up(|position, payload| {
            expected += 1;
            assert_eq!(position, expected);
            assert!(self.payloads[&position] == payload, "record {position} differs");
            Ok::<_, LogError>(())
        })?;
        assert!(log.tail() >= self.appended, "acknowledged records were lost");
        Ok(())
    }

    fn sync(&mut self, log: &mut SegmentLog) -> Result<(), LogError> {
        log.sync()?;
        self.appended = log.tail();
        self.synced = log.tail();
        Ok(())
    }

    fn act(&mut self, log: &mut SegmentLog, action: &Action) -> Result<(), LogError> {
        match self.read(log) {
            Err(LogError::Gap) => log.rewind(self.compacted).and_then(|()| self.read(log))?,
            read => read?,
        }
        match action {
            Action::Append { sizes, syncs } => {
                let mut batch = Batch::default();
                for (position, size) in (log.tail() + 1..).zip(sizes) {
                    let payload = self.payload(position, *size);
                    batch.push(position, |bytes| io::Write::write_all(bytes, &payload))?;
                }
                log.append(&batch)?;
                self.appended = log.tail();
                if let Some(job) = log.spare_job() {
                    job();
                }
                if *syncs { self.sync(log) } else { Ok(()) }
            }
            Action::AppendPrepared { size } => {
                let prepared = log.preparer().prepare(&self.payload(log.tail() + 1, *size))?;
                log.append_prepared(prepared)?;
                self.sync(log)
            }
            Action::Probe => log.probe(),
            Action::Restart => Ok(()),
            Action::Compact => {
                self.sync(log)?;
                self.compacted = log.tail();
                log.renew()?;
                Ok(log.remove_through(self.compacted)?)
            }
            Action::RemoveAll => {
                self.sync(log)?;
                self.compacted = log.tail();
                Ok(log.remove_all()?)
            }
        }
    }
}

struct World {
    folder: TempDir,
    logs: [Option<SegmentLog>; 2],
    model: Model,
}

impl World {
    fn open(&self) -> Result<SegmentLog, LogError> {
        match self.try_open() {
            Err(LogError::Damaged(damage)) => panic!("acknowledged records were lost: {damage}"),
            opened => opened,
        }
    }

    fn try_open(&self) -> Result<SegmentLog, LogError> {
        let after = || Ok::<_, LogError>(self.model.compacted);
        let mut log =
            SegmentLog::open_locked(self.folder.path(), [7; 32], SIZES, Duration::ZERO, after)?;
        self.model.read(&mut log)?;
        log.settle()?;
        log.unlock();
        Ok(log)
    }

    fn act(&mut self, process: usize, action: &Action) -> Result<(), LogError> {
        let mut log = self.logs[process].take().map_or_else(|| self.open(), Ok)?;
        log.lock(Duration::ZERO)?;
        let result = self.model.act(&mut log, action);
        log.unlock();
        match (action, &result) {
            (Action::RemoveAll, _) => self.logs = [None, None],
            (Action::Restart, _) | (_, Err(LogError::Broken(_))) => {}
            _ => self.logs[process] = Some(log),
        }
        result
    }

    fn suffer(&mut self, process: usize, fault: Fault) {
        match fault {
            Fault::Error => {}
            Fault::Kill => self.logs[process] = None,
            Fault::PowerCut => {
                self.logs = [None, None];
                simulated::lose_unsynced(self.folder.path()).unwrap();
                self.model.appended = self.model.synced;
            }
        }
    }

    /// Reopens the log, with the fault at a later operation each time, until that succeeds.
    fn recover(&mut self, process: usize, fault: Fault) {
        for operation in 0..100 {
            inject(fault, operation);
            let result = self.act(process, &Action::Restart);
            if !injected::has_failed() {
                return result.unwrap();
            }
            self.suffer(process, fault);
        }
        panic!("recovery does not end");
    }
}

fn inject(fault: Fault, operation: usize) {
    injected::fail(operation..if fault == Fault::Error { operation + 1 } else { usize::MAX });
}

/// Runs a history. Returns false if it ends before this operation.
fn run(seed: u64, fault: Fault, operation: usize, flaw: Option<Flaw>) -> bool {
    println!("SEED={seed}: {fault:?} at operation {operation}");
    simulated::begin(seed + operation as u64, flaw);
    let mut random = Random::new(seed);
    let folder = tempfile::tempdir().unwrap();
    let mut world = World { folder, logs: [None, None], model: Model::default() };
    let mut is_reached = false;
    inject(fault, operation);
    for _ in 0..ACTIONS {
        let process = random.below(2);
        let action = Action::draw(&mut random);
        let result = world.act(process, &action);
        // Otherwise a process that still has the log open is the first to find what is left.
        let recovers = random.chance(50);
        if injected::has_failed() {
            is_reached = true;
            world.suffer(process, fault);
            if recovers {
                world.recover(process, fault);
            }
            injected::fail(0..0);
        } else if let Err(error) = result {
            panic!("{action:?} failed without a fault: {error}");
        }
    }
    injected::fail(0..0);
    world.suffer(0, Fault::PowerCut);
    world.open().unwrap();
    is_reached
}

fn check(flaw: Option<Flaw>) {
    let first = seed::seed();
    for seed in seed::budgeted(first..first + seed::sized(8, 300)) {
        for fault in [Fault::Error, Fault::Kill, Fault::PowerCut] {
            let mut operation = 0;
            while run(seed, fault, operation, flaw) {
                operation += 1;
            }
            assert!(operation > ACTIONS);
        }
    }
}

#[test]
fn a_fault_at_any_file_operation_loses_no_acknowledged_record() {
    check(None);
}

#[test]
#[should_panic(expected = "acknowledged records were lost")]
fn the_model_detects_a_disk_that_ignores_syncs() {
    check(Some(Flaw::NoSync));
}
