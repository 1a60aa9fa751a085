//! Decides whether a rerun keeps the random values of its original after a call that runs again.
//!
//! A later effect that has a generated id can be reached only with the same values, but a call that
//! runs again must get new ones. The history says what the function drew before each call, but not
//! what it computed from that. Without the values, an effect that is not reached stops the rerun.

use std::collections::BTreeSet;

use crate::model::value::Value;
use crate::model::workflow::history::Completion;
use crate::model::workflow::rerun::{EarlierCall, Inheritance};

/// The hexadecimal digits of a word, of a UUID, and of the shortest code that is cut from one.
const WORD_DIGITS: usize = 8;
const UUID_DIGITS: usize = 32;
const CODE_DIGITS: usize = 4;

fn add_scalars(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::List(items) => items.iter().for_each(|it| add_scalars(it, found)),
        Value::Map(items) => items.iter().for_each(|it| add_scalars(&it.1, found)),
        Value::Typed(typed) => add_scalars(&typed.value, found),
        Value::Text(text) => drop(found.insert(text.as_str().to_ascii_lowercase())),
        Value::Null | Value::Bool(_) => {}
        other => drop(found.insert(other.to_json())),
    }
}

/// The strings and numbers in some values, and the runs of hexadecimal digits in those.
#[derive(Default)]
struct Contents {
    scalars: BTreeSet<String>,
    digits: BTreeSet<String>,
}

impl Contents {
    /// The contents of the values, except for what is `known`.
    fn of<'a>(values: impl Iterator<Item = &'a Value>, known: &Self) -> Self {
        let mut scalars = BTreeSet::new();
        values.for_each(|it| add_scalars(it, &mut scalars));
        scalars.retain(|it| !known.scalars.contains(it));
        let is_other = |it: char| !it.is_ascii_hexdigit() && it != '-';
        let runs = scalars.iter().flat_map(|it| it.split(is_other)).map(|it| it.replace('-', ""));
        let digits = runs.filter(|it| it.len() >= CODE_DIGITS && !known.digits.contains(it));
        Self { digits: digits.collect(), scalars }
    }

    /// Whether a value may have been computed from a generated one, as a digest is.
    fn has_long_digits(&self) -> bool {
        self.digits.iter().any(|it| it.len() >= UUID_DIGITS)
    }

    /// The words with which an id in these values could begin.
    fn words(&self) -> BTreeSet<u32> {
        let parts = self.digits.iter().flat_map(|it| it.as_bytes().windows(WORD_DIGITS));
        parts.filter_map(|it| u32::from_str_radix(std::str::from_utf8(it).ok()?, 16).ok()).collect()
    }

    /// Whether a value may have been cut from an id with one of these words.
    fn has_part_of(&self, words: &[u32]) -> bool {
        let words: Vec<_> = words.iter().map(|it| format!("{it:08x}")).collect();
        let mut parts = BTreeSet::new();
        for length in CODE_DIGITS..=6 {
            parts.extend(words.iter().flat_map(|it| [&it[..length], &it[WORD_DIGITS - length..]]));
        }
        // A shorter match within a longer run would often be a coincidence.
        self.digits.iter().any(|it| {
            let length = it.len().min(6);
            (0..=it.len() - length).any(|at| parts.contains(&it[at..at + length]))
        })
    }
}

impl EarlierCall {
    /// Whether its record cannot show the generated ids that it has.
    fn may_hide_ids(&self) -> bool {
        self.arguments.is_none() || self.is_draft("")
    }

    /// Whether it is a step that may change something, or a child that has called one.
    pub(super) fn makes_changes(&self) -> bool {
        let has_one = self.child.as_ref().is_none_or(|it| it.calls.iter().any(Self::makes_changes));
        has_one && self.may_change() && !self.is_internal()
    }
}

impl Inheritance {
    /// What the function has regardless of the values that it draws from the event `first` on.
    fn contents_before(&self, first: usize, arguments: &Value) -> Contents {
        let mut values = vec![self.arguments.as_ref().unwrap_or(arguments)];
        for call in self.calls.iter().filter(|it| it.made < first) {
            values.extend(&call.arguments);
            if let Some(Completion::Returned(result)) = &call.completion {
                values.push(result);
            }
        }
        Contents::of(values.into_iter(), &Contents::default())
    }

    /// Whether a call may have a generated value that the rerun draws anew. Keeping that call would
    /// let the function continue with another value than the call has used.
    pub(super) fn has_renewed_value(&self, call: &EarlierCall, arguments: &Value) -> bool {
        let fresh = self.calls.iter().filter(|it| it.fate.is_fresh_start() && !it.is_handled);
        let Some(first) = fresh.map(|it| it.made).min().filter(|_| !self.keeps_seed) else {
            return false;
        };
        let before = || self.calls.iter().filter(|it| (first..=call.made).contains(&it.made));
        let own = Contents::of(call.arguments.iter(), &self.contents_before(first, arguments));
        let is_hidden = call.may_hide_ids();
        (before().any(|it| !it.draws.ids.is_empty()) && (is_hidden || !own.digits.is_empty()))
            || (before().any(|it| it.draws.has_others) && (is_hidden || !own.scalars.is_empty()))
    }

    /// The changes that start afresh, but may have an argument from one of the old random values.
    pub(super) fn with_old_draws(&self, arguments: &Value) -> Vec<&EarlierCall> {
        let fresh = || self.calls.iter().filter(|it| it.fate.is_fresh_start() && !it.is_handled);
        let Some(first) = fresh().map(|it| it.made).min().filter(|_| self.keeps_seed) else {
            return Vec::new();
        };
        let draws = self.calls.iter().filter(|it| it.made >= first && !it.draws.is_empty());
        let Some(drawn) = draws.map(|it| it.made).min() else { return Vec::new() };
        let known = self.contents_before(first, arguments);
        let has_own_value = |it: &&EarlierCall| {
            it.arguments.is_none() || !Contents::of(it.arguments.iter(), &known).scalars.is_empty()
        };
        fresh().filter(|it| it.made >= drawn && it.makes_changes()).filter(has_own_value).collect()
    }

    /// Whether only required calls have ids that were generated from the event `first` on.
    pub(super) fn needs_seed(&self, first: usize, arguments: &Value) -> bool {
        let later: Vec<_> = self.calls.iter().filter(|it| it.made >= first).collect();
        let (required, others): (Vec<&EarlierCall>, Vec<_>) =
            later.iter().copied().filter(|it| it.may_change()).partition(|it| it.is_required);
        if required.is_empty() || others.iter().any(|it| it.may_hide_ids() || it.is_closure()) {
            return false;
        }
        let known = self.contents_before(first, arguments);
        let kept = Contents::of(required.iter().flat_map(|it| &it.arguments), &known);
        // Earlier releases recorded no draws, so any id in a call that runs again renews the seed.
        let nothing = Contents::default();
        let ignored = if later.iter().all(|it| it.draws.is_empty()) { &nothing } else { &known };
        let renewed = Contents::of(others.iter().flat_map(|it| &it.arguments), ignored);
        (kept.has_long_digits() || required.iter().any(|it| it.may_hide_ids()))
            && !renewed.has_long_digits()
            && !may_repeat_code(&later, &known, &kept)
    }
}

/// Whether a call that runs again has a part of an id, or follows a draw that no effect explains.
fn may_repeat_code(calls: &[&EarlierCall], known: &Contents, kept: &Contents) -> bool {
    let kept_words = kept.words();
    let is_kept = |id: &[u32; 2]| kept_words.contains(&id[0]);
    let mut has_spare_id = false;
    let mut has_spare_value = false;
    for call in calls {
        if !call.is_required || call.draws.ids.iter().any(is_kept) {
            has_spare_id |= !call.draws.ids.iter().all(is_kept);
            has_spare_value |= call.draws.has_others;
        }
        if call.runs_again() && call.may_change() {
            let own = Contents::of(call.arguments.iter(), known);
            let may_have_id = has_spare_id && !own.digits.is_empty();
            if !own.scalars.is_empty() && (has_spare_value || may_have_id) {
                return true;
            }
        }
    }
    let words: Vec<u32> = calls.iter().flat_map(|it| &it.draws.ids).flatten().copied().collect();
    let repeated = calls.iter().filter(|it| it.runs_again() && it.may_change());
    Contents::of(repeated.flat_map(|it| &it.arguments), known).has_part_of(&words)
}
