//! Project rules that can be checked automatically: layers, banned names, headers and links.
//!
//! Formatting and style are left to rustfmt, clippy and ruff. The layers are defined here as data.
//! Each test reports all violations together.

mod source;

use std::fs;

use source::{Language, Source, files, root, sources};

/// What each top-level module may import, in whichever crate it is. Imports only go to lower
/// layers, never to siblings.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("model", &[]),
    ("base", &["model"]),
    ("protocol", &["model"]),
    ("db", &["model", "base"]),
    ("cluster", &["model", "base", "protocol"]),
    ("config", &["model"]),
    ("journal", LAYER_2),
    ("locks", LAYER_2),
    ("consensus", LAYER_2),
    ("participants", LAYER_2),
    ("events", LAYER_2),
    ("observe", LAYER_2),
    ("engine", ENGINE),
];
const LAYER_2: &[&str] = &["model", "base", "protocol", "db", "cluster", "config"];
const ENGINE: &[&str] = &[
    "model",
    "base",
    "protocol",
    "db",
    "cluster",
    "config",
    "journal",
    "locks",
    "consensus",
    "participants",
    "events",
    "observe",
];

/// Each word, with the only path prefixes in a crate under which code may use it.
const ONLY_IN: &[(&str, &[&str])] = &[
    (
        "rusqlite",
        &[
            "src/db",
            "src/journal",
            "src/participants/sqlite",
            "src/events/journal",
            "src/consensus/raft/archive",
            "tests/",
        ],
    ),
    (
        "tokio_postgres",
        &[
            "src/db/postgres",
            "src/locks/postgres",
            "src/participants/postgres",
            "src/events/postgres",
            "src/journal/postgres",
            "tests/",
        ],
    ),
    ("openraft", &["src/consensus/raft", "tests/"]),
    ("rustls", &["src/db/postgres", "src/db/tls", "src/consensus/raft/transport", "tests/"]),
    ("zookeeper_client", &["src/locks/zookeeper", "tests/"]),
    ("async_nats", &["src/events/nats", "tests/"]),
    (
        "redis",
        &[
            "src/lib.rs",
            "src/participants",
            "python/bindings/src/stores",
            "tests/",
            "benches/redis",
        ],
    ),
    ("mysql_async", &["src/participants/mysql", "tests/", "benches/mysql"]),
    ("pyo3", &["python/bindings/"]),
];

const CORE: &str = "crates/unanimity-core/";
/// The crates that the core may depend on, because they do no I/O.
const PURE_CRATES: &str = "aho-corasick base64 blake3 compact_str croner foldhash itoa jiff memchr \
                           serde serde_json sha2 thiserror";

/// Words of the standard library that make a rule depend on more than its inputs.
const IMPURE: &[&str] = &[
    "async",
    "await",
    "Instant",
    "SystemTime",
    "thread",
    "Mutex",
    "RwLock",
    "Condvar",
    "mpsc",
    "HashMap",
    "HashSet",
    "net",
    "fs",
    "env",
    "process",
];
/// Files in which hash order is not observable, because they only do lookups or sort the result.
const HASH_ALLOWED: &[&str] = &[
    "crates/unanimity-core/src/model/request.rs",
    "crates/unanimity-core/src/protocol/lock_table/registry.rs",
    "crates/unanimity-core/src/protocol/replica/locks.rs",
    "crates/unanimity-core/src/protocol/snapshot.rs",
];

const LINE_COLUMNS_MAX: usize = 100;
/// Tables whose rows each take two lines.
const WIDE_TABLES: &[&str] = &[
    "crates/unanimity-core/src/protocol/two_phase/rules.rs",
    "crates/unanimity-core/src/protocol/lock_table/rules.rs",
    "crates/unanimity-core/src/protocol/saga/rules.rs",
    "crates/unanimity-core/src/protocol/eventual/rules.rs",
];

fn fail_on(offences: &[String]) {
    assert!(offences.is_empty(), "\n{}\n", offences.join("\n"));
}

/// Returns the lines on which `word` appears as a whole word.
fn lines_with_word(text: &str, word: &str) -> Vec<usize> {
    let is_inner = |character: char| character.is_alphanumeric() || character == '_';
    let mut lines = Vec::new();
    if !text.contains(word) {
        return lines;
    }
    for (index, line) in text.lines().enumerate() {
        let stands = line.match_indices(word).any(|(at, _)| {
            !line[..at].ends_with(is_inner) && !line[at + word.len()..].starts_with(is_inner)
        });
        if stands {
            lines.push(index + 1);
        }
    }
    lines
}

/// `src/lib.rs` for `crates/<name>/src/lib.rs`.
fn in_crate(path: &str) -> &str {
    path.strip_prefix("crates/").and_then(|rest| rest.split_once('/')).map_or(path, |it| it.1)
}

fn engine_sources() -> Vec<Source> {
    let is_engine = |it: &Source| in_crate(&it.path).starts_with("src/");
    sources().into_iter().filter(is_engine).collect()
}

/// `model` for `src/model/ids.rs`, with the depth of the file's module under the root.
fn module_of(path: &str) -> (String, usize) {
    let inner = in_crate(path).trim_start_matches("src/");
    let inner = inner.trim_end_matches(".rs").trim_end_matches("/mod");
    (inner.split('/').next().unwrap_or_default().to_owned(), inner.split('/').count())
}

fn leading_word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}

/// Returns the first word of each item in a group `{a::b, c::{d}}`. `text` starts after the brace.
fn group_words(text: &str) -> Vec<&str> {
    let (mut depth, mut begin, mut words) = (0, 0, Vec::new());
    for (at, character) in text.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => {
                words.push(leading_word(text[begin..at].trim_start()));
                break;
            }
            '}' => depth -= 1,
            ',' if depth == 0 => {
                words.push(leading_word(text[begin..at].trim_start()));
                begin = at + 1;
            }
            _ => {}
        }
    }
    words
}

/// The top-level modules that a file refers to, through `crate::` or enough `super::`.
fn imports(source: &Source) -> Vec<&str> {
    let (_, depth) = module_of(&source.path);
    let to_root = ["crate::".to_owned(), "super::".repeat(depth), "super::".repeat(depth + 1)];
    let mut found = Vec::new();
    for prefix in &to_root {
        for (at, _) in source.code().match_indices(prefix.as_str()) {
            let rest = &source.code()[at + prefix.len()..];
            match rest.strip_prefix('{') {
                Some(group) => found.extend(group_words(group)),
                None => found.push(leading_word(rest)),
            }
        }
    }
    found
}

#[test]
fn imports_go_down_only_and_siblings_never_meet() {
    let is_root = |name: &str| MAY_IMPORT.iter().any(|(module, _)| *module == name);
    let mut offences = Vec::new();
    for source in engine_sources().iter().filter(|source| !source.path.ends_with("src/lib.rs")) {
        let (module, _) = module_of(&source.path);
        let Some((_, allowed)) = MAY_IMPORT.iter().find(|(name, _)| *name == module) else {
            offences
                .push(format!("{}: `{module}` has no layer; add it to MAY_IMPORT", source.path));
            continue;
        };
        for name in imports(source) {
            if is_root(name) && name != module && !allowed.contains(&name) {
                offences.push(format!("{}: `{module}` may not import `{name}`", source.path));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn the_rules_know_no_clock_task_lock_or_chance() {
    let mut offences = Vec::new();
    for source in engine_sources().iter().filter(|source| source.path.starts_with(CORE)) {
        let hash_allowed = HASH_ALLOWED.contains(&source.path.as_str());
        for word in IMPURE.iter().filter(|word| !(hash_allowed && word.starts_with("Hash"))) {
            for line in lines_with_word(source.shipped_code(), word) {
                offences.push(format!("{}:{line}: `{word}` in the rules", source.path));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn the_core_depends_only_on_crates_without_io() {
    let manifest = fs::read_to_string(root().join(CORE).join("Cargo.toml")).unwrap();
    let (_, section) = manifest.split_once("\n[dependencies]\n").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('['));
    let names = lines.filter_map(|line| line.split(['.', ' ']).next());
    let names: Vec<&str> = names.filter(|name| !["", "#"].contains(name)).collect();
    assert_eq!(names.join(" "), PURE_CRATES);
}

#[test]
fn drivers_and_bindings_are_named_only_where_they_belong() {
    let mut offences = Vec::new();
    for source in sources().iter().filter(|source| source.language == Language::Rust) {
        for (word, places) in ONLY_IN {
            let is_allowed = places.iter().any(|place| in_crate(&source.path).starts_with(place));
            if is_allowed || !source.text.contains(word) {
                continue;
            }
            for line in lines_with_word(source.code(), word) {
                offences
                    .push(format!("{}:{line}: `{word}` stands only in {places:?}", source.path));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn tasks_are_spawned_only_by_the_engine_and_by_adapters() {
    let adapters = ["journal", "locks", "consensus", "participants", "events", "engine"];
    let mut offences = Vec::new();
    for source in engine_sources() {
        let (module, _) = module_of(&source.path);
        // A port's own file is `src/<port>/mod.rs`; deeper ones belong to an adapter.
        let path = in_crate(&source.path);
        let depth = path.matches('/').count();
        let is_port = source.path.ends_with("/mod.rs") && module != "engine" && depth == 2;
        // The driver, requests and notifications of a connection, which end when it closes.
        let owners = [
            "src/db/postgres/link.rs",
            "src/db/postgres/client.rs",
            "src/db/postgres/consensus_log.rs",
            "src/db/postgres/first_query.rs",
            "src/db/postgres/server.rs",
            "src/db/postgres/session.rs",
        ];
        let is_connection = owners.contains(&path);
        let is_adapter = adapters.contains(&module.as_str()) && !is_port;
        let is_wrapper = path == "src/base/tasks.rs";
        let may = source.is_test() || is_adapter || is_connection || is_wrapper;
        for spawn in ["tokio::spawn", "thread::spawn", ".spawn(", "spawn_boxed("] {
            if !may && source.shipped_code().contains(spawn) {
                offences.push(format!("{}: `{spawn}` outside of engine and adapters", source.path));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn shipped_code_neither_prints_nor_unwraps() {
    let banned = [".unwrap()", "println!", "eprintln!", "dbg!", "todo!", "unimplemented!"];
    let mut offences = Vec::new();
    for source in sources() {
        if source.language != Language::Rust || source.is_test() {
            continue;
        }
        // A build script prints its instructions to Cargo.
        let may_print = source.path.starts_with("examples/") || source.path.ends_with("/build.rs");
        for word in banned {
            if may_print && word.contains("println") {
                continue;
            }
            if source.shipped_code().contains(word) {
                offences.push(format!("{}: `{word}`", source.path));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn lines_fit_into_100_columns() {
    let mut offences = Vec::new();
    for source in sources() {
        // Ruff checks the line length of Python files.
        let is_python = source.language == Language::Python;
        if is_python || WIDE_TABLES.contains(&source.path.as_str()) {
            continue;
        }
        for (index, line) in source.text.lines().enumerate() {
            if line.chars().count() > LINE_COLUMNS_MAX {
                offences.push(format!("{}:{}: over 100 columns", source.path, index + 1));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn every_file_opens_with_a_header() {
    let mut offences = Vec::new();
    for source in sources() {
        if source.header().trim().is_empty() {
            offences.push(format!("{}: no header; say what it is and is not", source.path));
        }
    }
    fail_on(&offences);
}

#[test]
fn code_and_comments_are_ascii_and_leave_nothing_for_later() {
    let later = [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("X", "XX")];
    let mut offences = Vec::new();
    for source in sources() {
        let views = (!source.text.is_ascii()).then(|| (source.code(), source.comments()));
        let (code, comments) = views.unwrap_or_default();
        for (index, line) in code.lines().zip(comments.lines()).enumerate() {
            if !line.0.is_ascii() || !line.1.is_ascii() {
                offences.push(format!("{}:{}: not ASCII", source.path, index + 1));
            }
        }
        for word in later {
            for line in lines_with_word(&source.text, word) {
                offences.push(format!("{}:{line}: `{word}`", source.path));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn only_measurements_and_child_processes_are_ignored() {
    let mut offences = Vec::new();
    for source in sources() {
        for (index, line) in source.text.lines().enumerate() {
            let is_allowed = line.contains("a measurement") || line.contains("the child of");
            if line.trim_start().starts_with("#[ignore") && !is_allowed {
                offences.push(format!("{}:{}: no suite runs this test", source.path, index + 1));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn no_folder_has_a_name_that_says_nothing() {
    let nothing = ["utils", "util", "common", "helpers", "core", "manager", "misc"];
    let mut offences = Vec::new();
    for source in sources() {
        if source.path.split('/').any(|part| nothing.contains(&part)) {
            offences.push(source.path);
        }
    }
    fail_on(&offences);
}

/// Returns a page's link targets, ignoring code blocks.
fn link_targets(page: &str) -> Vec<String> {
    let mut in_block = false;
    let mut targets = Vec::new();
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            in_block = !in_block;
        }
        for (at, _) in line.match_indices("](").filter(|_| !in_block) {
            let rest = &line[at + 2..];
            targets.push(rest[..rest.find(')').unwrap_or(rest.len())].to_owned());
        }
    }
    targets
}

#[test]
fn links_between_pages_resolve() {
    let mut pages = files(&["docs", "examples", "tests", "benches", "crates"], "md");
    pages.extend(["README.md", "CHANGELOG.md"].map(|name| root().join(name)));
    let mut offences = Vec::new();
    for page in pages.iter().filter(|page| page.exists()) {
        let text = fs::read_to_string(page).expect("a page is readable UTF-8");
        for target in link_targets(&text) {
            let is_outside = target.contains("://") || target.starts_with("mailto:");
            let path = target.split('#').next().unwrap_or_default();
            let folder = page.parent().expect("a page lies in a folder");
            if !is_outside && !path.is_empty() && !folder.join(path).exists() {
                offences.push(format!("{}: `{target}` is not there", page.display()));
            }
        }
    }
    fail_on(&offences);
}

#[test]
fn imports_are_found_in_every_form() {
    let text = "use crate::journal::Journal;\nuse crate::{db::{a, b}, engine};\n\
                use super::super::model::ids; // crate::events\nlet a = \"crate::locks\";";
    let source = Source::new("src/db/sqlite.rs".into(), text.into(), Language::Rust);
    assert_eq!(imports(&source), ["journal", "db", "engine", "model"]);
}
