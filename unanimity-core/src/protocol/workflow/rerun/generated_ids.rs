//! Decides whether a rerun keeps the random values of its original after a call that runs again.
//!
//! A later effect that has a generated id can be reached only with the same values, but a call that
//! runs again must get new ones. The seed says which ids a run has generated: their digits are
//! words of its sequence. Without the values, an effect that is not reached stops the rerun.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::value::Value;
use crate::model::workflow::history::Completion;
use crate::model::workflow::rerun::{EarlierCall, Inheritance, Seed};

/// How many words a function may have drawn for other purposes, before its ids are no longer found.
const OTHER_WORDS_MAX: usize = 1 << 16;
/// The hexadecimal digits of a word, of a UUID, and of the shortest code that is cut from one.
const WORD_DIGITS: usize = 8;
const UUID_DIGITS: usize = 32;
const CODE_DIGITS: usize = 4;
/// How many words after the last id that was found may be the source of such a code.
const CODE_WORDS: usize = 32;

/// Returns this number of leading 32-bit words of each generator that a seed determines.
type Sequences<'a> = &'a dyn Fn(&Seed, usize) -> Vec<Vec<u32>>;

/// Where the values of a run came from, besides its history.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    /// The arguments of its function.
    pub arguments: &'a Value,
    /// Its random values.
    pub sequences: Sequences<'a>,
}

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

    /// The positions in a sequence at which the ids among these values end.
    fn ids_in(&self, sequence: &[u32]) -> BTreeSet<usize> {
        let word = |digits: &str, index: usize| {
            u32::from_str_radix(digits.get(index * WORD_DIGITS..)?.get(..WORD_DIGITS)?, 16).ok()
        };
        let mut by_first_word = BTreeMap::new();
        for digits in &self.digits {
            let tails = (0..digits.len().saturating_sub(2 * WORD_DIGITS)).map(|at| &digits[at..]);
            by_first_word.extend(tails.filter_map(|it| Some((word(it, 0)?, it))));
        }
        // The last word comes first. A UUID's version and variant change the two in its middle.
        let is_id = |end: &usize| {
            let Some(digits) = by_first_word.get(&sequence[*end]) else { return false };
            (1..=3.min(*end)).any(|back| word(digits, back) == Some(sequence[end - back]))
        };
        (0..sequence.len()).filter(is_id).collect()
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

    /// Whether only required calls have ids that were generated from the event `first` on.
    pub(super) fn needs_seed(&self, first: usize, sources: Sources<'_>) -> bool {
        let later = self.calls.iter().filter(|it| it.made >= first && it.may_change());
        let (required, others): (Vec<_>, Vec<_>) = later.partition(|it| it.is_required);
        let is_unclear = others.iter().any(|it| it.may_hide_ids() || it.is_closure());
        let Some(seed) = self.seed.as_ref().filter(|_| !required.is_empty() && !is_unclear) else {
            return false;
        };
        let known = self.contents_before(first, sources.arguments);
        let kept = Contents::of(required.iter().flat_map(|it| &it.arguments), &known);
        let renewed = Contents::of(others.iter().flat_map(|it| &it.arguments), &known);
        let mut has_id = required.iter().any(|it| it.may_hide_ids());
        if renewed.has_long_digits() || !has_id && !kept.has_long_digits() {
            return false;
        }
        if renewed.scalars.is_empty() {
            // No other call has a random value, so keeping them does no harm.
            return true;
        }
        let count = OTHER_WORDS_MAX + 4 * (known.digits.len() + kept.digits.len());
        for sequence in (sources.sequences)(seed, count) {
            let earlier = known.ids_in(&sequence).pop_last();
            let last = kept.ids_in(&sequence).pop_last().max(earlier);
            has_id |= last > earlier;
            let end = sequence.len().min(last.unwrap_or(0) + CODE_WORDS);
            if renewed.has_part_of(&sequence[earlier.map_or(0, |it| it + 1)..end]) {
                return false;
            }
        }
        has_id
    }
}
