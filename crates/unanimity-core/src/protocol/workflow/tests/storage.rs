//! Tests that values are stored once per run, and come back exactly.

use super::super::rerun::digest_of;
use super::super::values::{ValueIndex, Values};
use crate::model::value::{Typed, Value};
use crate::model::workflow::history::{Definition, Entry, Stored};

/// The values of one run, which go through JSON like those in a journal.
#[derive(Default)]
struct Store {
    index: ValueIndex,
    values: Values,
    bytes: usize,
}

impl Store {
    fn put(&mut self, value: &Value) -> Stored {
        let mut entries = Vec::new();
        let stored = self.index.store(value, &self.values, &mut entries);
        for entry in entries {
            let json = serde_json::to_string(&entry).unwrap();
            assert!(json.len() <= entry.json_size_bound());
            self.bytes += json.len();
            let Ok(Entry::Value(definition)) = serde_json::from_str(&json) else {
                panic!("{json}")
            };
            self.values.define(&definition);
        }
        self.bytes += serde_json::to_string(&stored).unwrap().len();
        assert_same(&self.values.get(&stored).unwrap(), &value.unpacked());
        stored
    }

    /// Rebuilds the index from the history, as a new owner does.
    fn reopen(&mut self) {
        self.index = ValueIndex::of(&self.values);
    }
}

/// Also compares the order of keys, and the types of numbers.
fn assert_same(one: &Value, other: &Value) {
    assert_eq!(format!("{one:?}"), format!("{other:?}"));
}

fn text(number: usize, bytes: usize) -> Value {
    format!("{number:07}\u{e9}").repeat(bytes / 9).as_str().into()
}

fn map(entries: Vec<(&str, Value)>) -> Value {
    Value::Map(entries.into_iter().map(|(key, value)| (key.into(), value)).collect())
}

#[test]
fn a_value_is_stored_once_however_it_is_passed() {
    let (mut store, large) = (Store::default(), text(0, 20_000));
    for number in 0..30 {
        store.put(&large);
        store.put(&Value::List(vec![number.into(), map(vec![("document", large.clone())])]));
        store.reopen();
    }
    assert!(store.bytes < 25_000, "{}", store.bytes);
}

#[test]
fn a_packed_list_is_shared_like_the_original() {
    let floats = |count: u32, by: f64| {
        Value::List((1..=count).map(|it| Value::Float(f64::from(it) / by)).collect())
    };
    let (mut plain, mut mixed) = (Store::default(), Store::default());
    for turn in 0..40 {
        // The longest lists fill the buffer of their digest.
        let series = floats(100 + turn / 2 * 400, 7.0);
        let pair = Typed::new("tuple", floats(300, f64::from(turn % 3) + 0.3)).into();
        let value = map(vec![("series", series), ("pair", pair), ("same", floats(200, 3.0))]);
        let mut packed = value.clone();
        assert!(turn % 3 == 1 || packed.pack_for_run());
        assert_eq!(mixed.put(&packed), plain.put(&value), "{turn}");
        if turn % 7 == 0 {
            plain.reopen();
            mixed.reopen();
        }
    }
    assert!(mixed.bytes < plain.bytes);
}

#[test]
fn a_growing_list_or_string_takes_linear_space() {
    const TURNS: usize = 60;
    const TURN_BYTES: usize = 1_000;
    let (mut lists, mut strings) = (Store::default(), Store::default());
    let (mut turns, mut transcript) = (Vec::new(), String::new());
    for number in 0..TURNS {
        let turn = text(number, TURN_BYTES);
        transcript.push_str(turn.as_text().unwrap());
        turns.push(map(vec![("role", "user".into()), ("content", turn)]));
        lists.put(&map(vec![("messages", Value::List(turns.clone())), ("model", "m".into())]));
        strings.put(&transcript.as_str().into());
        if number % 7 == 0 {
            lists.reopen();
            strings.reopen();
        }
    }
    for store in [lists, strings] {
        assert!(store.bytes < TURNS * TURN_BYTES * 3 / 2, "{}", store.bytes);
    }
}

#[test]
fn a_growing_prompt_with_a_fixed_ending_takes_linear_space() {
    let mut store = Store::default();
    let mut transcript = String::new();
    for number in 0..60 {
        let reply = text(number, 1_000);
        store.put(&reply);
        transcript.push_str(reply.as_text().unwrap());
        store.put(&format!("Instructions. {transcript} What next?").as_str().into());
        if number % 7 == 0 {
            store.reopen();
        }
    }
    assert!(store.bytes < 60 * 2_700, "{}", store.bytes);
}

#[test]
fn prompts_with_the_same_instructions_form_no_chain() {
    let mut index = ValueIndex::default();
    let mut entries = Vec::new();
    for number in 0..50 {
        let prompt = format!("{}{number}", "x".repeat(2_000));
        index.store(&prompt.as_str().into(), &Values::default(), &mut entries);
    }
    let has_first = |it: &Entry| matches!(it, Entry::Value(Definition::Text { base: 0, .. }));
    assert!(entries[1..].iter().all(has_first));
}

#[test]
fn similar_values_are_not_confused() {
    let large = || text(1, 600);
    let typed = |tag: &str, value| Value::Typed(Box::new(Typed { tag: tag.into(), value }));
    let with = |item| Value::List(vec![large(), item]);
    let bytes = Value::Bytes(large().as_text().unwrap().as_bytes().to_vec());
    let values = [
        large(),
        bytes,
        Value::List(vec![large()]),
        map(vec![("", large())]),
        map(vec![("a", large()), ("b", 1.into())]),
        map(vec![("b", 1.into()), ("a", large())]),
        typed("tuple", Value::List(vec![large()])),
        typed("set", Value::List(vec![large()])),
        with(Value::Null),
        with(0.into()),
        with(Value::Bool(false)),
        with(Value::Float(0.0)),
        with(Value::Float(-0.0)),
        with(Value::List(Vec::new())),
        with(map(Vec::new())),
    ];
    let mut store = Store::default();
    let stored = values.each_ref().map(|value| store.put(value));
    store.reopen();
    assert_eq!(values.each_ref().map(|value| store.put(value)), stored);
}

#[test]
fn strings_that_differ_in_one_byte_are_not_confused() {
    let mut store = Store::default();
    let original = "x".repeat(520);
    let first = store.put(&original.as_str().into());
    for at in 0..original.len() {
        let mut changed = original.clone();
        changed.replace_range(at..=at, "y");
        assert_ne!(store.put(&changed.as_str().into()), first);
    }
}

#[test]
fn a_list_extends_its_longest_stored_prefix_among_other_lists() {
    let list = |numbers: std::ops::Range<i32>| {
        Value::List(numbers.map(f64::from).map(Value::Float).collect())
    };
    // The longer lists exceed the buffer of the hash.
    for length in [200, 7_000] {
        let mut store = Store::default();
        for numbers in [0..100, 0..length, 1..length + 2] {
            store.put(&list(numbers));
        }
        for added in [2, 3] {
            let before = store.bytes;
            store.put(&list(0..length + added));
            assert!(store.bytes - before < 150, "{}", store.bytes - before);
            store.reopen();
        }
    }
}

/// The parts, and all lists of one or two of them.
fn with_lists(parts: &[Value]) -> Vec<Value> {
    let mut all = parts.to_vec();
    for one in parts {
        all.push(Value::List(vec![one.clone()]));
        all.extend(parts.iter().map(|other| Value::List(vec![one.clone(), other.clone()])));
    }
    all
}

#[test]
fn a_rebuilt_index_stores_the_same_definitions() {
    let (mut kept, mut rebuilt) = (Store::default(), Store::default());
    let leaves = [Value::List(Vec::new()), "".into(), text(0, 600)];
    for (number, value) in with_lists(&with_lists(&leaves)).into_iter().enumerate() {
        let value = Value::List(vec![text(1, 600), value]);
        assert_eq!(kept.put(&value), rebuilt.put(&value));
        assert_eq!(kept.bytes, rebuilt.bytes);
        if number % 10 == 0 {
            rebuilt.reopen();
        }
    }
}

#[test]
fn the_digest_of_arguments_is_stable() {
    let typed = Value::from(Typed::new("y", Value::Int(1)));
    let list = Value::List(vec![1.into(), "x".into(), Value::Bytes(vec![2]), typed]);
    assert_eq!(digest_of(&map(vec![("a", list)])).as_str(), "159dc4be82236844bf1d5ec08257c787");
}
