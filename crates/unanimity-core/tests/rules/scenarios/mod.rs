//! Scenarios: text files with a claim, then commands and the exact output of a state machine.
//!
//! `UPDATE_SCENARIOS=1` rewrites the expected output; review the diff before you commit it.
//! Scenarios test only the rules, through the machine's effects. Drivers and stores have separate
//! tests.

mod event_sourcing;
mod lock_table;
mod operator;
mod runs;
mod steps;
mod two_phase;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use event_sourcing::EventSourcingRunner;
use lock_table::LockTableRunner;
pub(crate) use runs::OWN_RULES;
use runs::RunsRunner;
use steps::StepsRunner;
use two_phase::{Runner, TwoPhaseRunner};

/// The scenario folders, each with its minimum number of files.
const FOLDERS: [(&str, usize); 8] = [
    ("two_phase", 25),
    ("lock_table", 20),
    ("event_sourcing", 14),
    ("saga", 25),
    ("eventual", 10),
    ("workflow", 10),
    ("queue", 5),
    ("schedule", 5),
];

fn runner(folder: &str) -> Box<dyn Runner> {
    match folder {
        "two_phase" => Box::new(TwoPhaseRunner::new()),
        "event_sourcing" => Box::new(EventSourcingRunner::new()),
        "lock_table" => Box::new(LockTableRunner::new()),
        "saga" => Box::new(StepsRunner::saga()),
        "eventual" => Box::new(StepsRunner::eventual()),
        "workflow" => Box::new(RunsRunner::default()),
        "queue" => Box::new(RunsRunner::queue()),
        "schedule" => Box::new(RunsRunner::schedule()),
        _ => panic!("no runner for the scenarios in {folder}"),
    }
}

fn files(folder: &str) -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios").join(folder);
    let entries = fs::read_dir(folder).expect("the scenarios are there");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("it can be listed").path()).collect();
    files.sort();
    files
}

/// Runs a scenario; returns its text with the actual output, and the rules that it applied.
fn run_scenario(folder: &str, text: &str) -> (String, Vec<u8>) {
    let mut runner = runner(folder);
    let mut actual = String::new();
    let mut has_begun = false;
    for line in text.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            has_begun = true;
            let output = runner.run(command);
            let _ = write!(actual, "> {command}\n{output}");
        } else if !has_begun || line.is_empty() || line.starts_with('#') {
            actual.push_str(line);
            actual.push('\n');
        }
    }
    (actual, runner.rules())
}

/// Runs all scenarios in a folder; returns the rules that they applied.
pub(crate) fn run_all(folder: &str) -> BTreeSet<u8> {
    let texts = files(folder).into_iter().map(|file| fs::read_to_string(file).expect("it is text"));
    texts.flat_map(|text| run_scenario(folder, &text).1).collect()
}

#[test]
fn every_scenario_has_exactly_the_output_in_its_file() {
    let is_update = std::env::var_os("UPDATE_SCENARIOS").is_some();
    let mut different = Vec::new();
    let all =
        FOLDERS.iter().flat_map(|(folder, _)| files(folder).into_iter().map(|it| (*folder, it)));
    for (folder, file) in all {
        let expected = fs::read_to_string(&file).expect("a scenario is text");
        let (actual, _) = run_scenario(folder, &expected);
        if is_update {
            fs::write(&file, &actual).expect("the scenario can be written");
        } else if actual != expected {
            different.push(format!("{}\n{}", file.display(), first_difference(&expected, &actual)));
        }
    }
    assert!(different.is_empty(), "\n{}\n", different.join("\n\n"));
}

fn first_difference(expected: &str, actual: &str) -> String {
    let mut pairs = expected.lines().zip(actual.lines()).enumerate();
    match pairs.find(|(_, (expected, actual))| expected != actual) {
        Some((index, (expected, actual))) => {
            format!("line {}:\n  expected: {expected}\n  actual:   {actual}", index + 1)
        }
        None => "the lengths differ".to_owned(),
    }
}

#[test]
fn every_scenario_begins_with_a_claim() {
    for (folder, least) in FOLDERS {
        let files = files(folder);
        assert!(files.len() >= least, "only {} scenarios of {folder}", files.len());
        for file in files {
            let text = fs::read_to_string(&file).expect("a scenario is text");
            let claim = text.split("\n\n").next().unwrap_or_default();
            assert!(claim.len() > 40 && !claim.contains("> "), "{}: no claim", file.display());
        }
    }
}
