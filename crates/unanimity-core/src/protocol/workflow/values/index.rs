//! Finds the values that a run has already stored, and defines new ones in terms of them.

use std::collections::{BTreeMap, BTreeSet};

use super::digests::{Items, Tree, typed_digest};
use super::known_texts::KnownTexts;
use super::prefixes::{Prefix, RECENT_TEXTS, RecentTexts};
use super::{Digest, Values, is_large, items, scalar_bytes};
use crate::model::value::Value;
use crate::model::workflow::history::{Definition, Entry, IN_ARGUMENTS, Stored, ValueNumber};

/// The number of items at the end of a list that are compared with those of earlier lists.
const ENDING_ITEMS: usize = 8;

/// The digests of a run's values.
#[derive(Clone, Debug, Default)]
pub(crate) struct ValueIndex {
    numbers: BTreeMap<Digest, ValueNumber>,
    next: ValueNumber,
    /// The path to each large part of the arguments.
    in_arguments: BTreeMap<Digest, Vec<Value>>,
    recent: RecentTexts,
    known: KnownTexts,
    /// What each string has taken from an earlier one.
    text_bases: BTreeMap<ValueNumber, Prefix<ValueNumber>>,
    /// The lengths of all collections.
    item_counts: BTreeSet<usize>,
    /// By the digest of a last item: those of the last items of the latest definition, in reverse.
    endings: BTreeMap<Digest, Vec<Digest>>,
}

/// Computes the digests of a history's definitions in order, without rebuilding its collections.
#[derive(Default)]
struct Scan {
    digests: Vec<Digest>,
    /// For each collection that others extend: the last of them.
    last_uses: BTreeMap<ValueNumber, ValueNumber>,
    bases: BTreeMap<ValueNumber, Items>,
    item_counts: BTreeSet<usize>,
    /// The latest string that has a base. The next one usually extends it.
    latest: Option<(ValueNumber, Value)>,
}

impl Scan {
    fn digest(&mut self, values: &Values, number: ValueNumber) -> Option<Digest> {
        let definition = values.definitions[number as usize].as_deref()?;
        let mut all = match definition {
            Definition::Collection { base, rest, shared } => {
                let mut all = match base {
                    Some(base) if self.last_uses[base] == number => self.bases.remove(base)?,
                    Some(base) => self.bases.get(base)?.clone(),
                    None => Items::new(rest),
                };
                let large = shared.iter().map(|it| Some((it.0, *self.digests.get(it.1 as usize)?)));
                let large = large.collect::<Option<Vec<_>>>()?;
                all.extend(items(&rest.unpacked()), large.into_iter(), |_| ());
                all
            }
            Definition::Whole(value) => match &*value.unpacked() {
                whole @ (Value::List(_) | Value::Map(_)) => {
                    Tree::of(whole).hash_items(usize::MAX, |_| ())
                }
                whole => return Some(Tree::of(whole).digest),
            },
            Definition::Typed { tag, value } => {
                return Some(typed_digest(tag, self.digests.get(*value as usize)?));
            }
            Definition::Text { base, .. } => {
                let text = match self.latest.take() {
                    Some((last, text)) if last == *base => {
                        values.extended(text, number, definition)
                    }
                    _ => values.shared(number),
                }?;
                let digest = Tree::of(&text).digest;
                self.latest = Some((number, text));
                return Some(digest);
            }
        };
        let digest = all.digest();
        self.item_counts.insert(all.count);
        if self.last_uses.contains_key(&number) {
            self.bases.insert(number, all);
        }
        Some(digest)
    }
}

/// The digest of a large item.
fn part_at(tree: &Tree<'_>, position: usize) -> Option<Digest> {
    let at = tree.parts.binary_search_by_key(&position, |it| it.position).ok()?;
    Some(tree.parts[at].digest)
}

/// The digests of the last items, in reverse. The end of an embedding is not worth them.
#[inline(never)]
fn ending_of(all: &[Value], large: &dyn Fn(usize) -> Option<Digest>) -> Vec<Digest> {
    let small = |item: &Value| scalar_bytes(item).is_none().then(|| Tree::of(item).digest);
    let last = all.iter().enumerate().rev().take(ENDING_ITEMS);
    last.map_while(|(position, item)| large(position).or_else(|| small(item))).collect()
}

impl ValueIndex {
    /// Indexes the values of a history that was read from the journal.
    pub(crate) fn of(values: &Values) -> Self {
        let mut index = Self::default();
        let mut scan = Scan::default();
        let mut texts: Vec<ValueNumber> = Vec::new();
        for (number, definition) in (0..).zip(&values.definitions) {
            match definition.as_deref() {
                Some(Definition::Collection { base: Some(base), .. }) => {
                    scan.last_uses.insert(*base, number);
                }
                Some(Definition::Text { base, keep, .. }) if *base < number => {
                    index.text_bases.insert(number, Prefix { of: *base, length: *keep });
                    texts.push(number);
                }
                Some(Definition::Whole(Value::Text(_))) => texts.push(number),
                _ => {}
            }
        }
        for definition in &values.definitions {
            let digest = scan.digest(values, index.next).unwrap_or_default();
            scan.digests.push(digest);
            let number = index.add(digest);
            if let Some(Definition::Whole(value)) = definition.as_deref() {
                index.known.add(value, number, digest);
            }
            if let Some(Definition::Collection { rest, shared, .. }) = definition.as_deref()
                && let Value::List(rest) = &*rest.unpacked()
            {
                let large = |position: usize| {
                    let at = shared.binary_search_by_key(&position, |it| it.0).ok()?;
                    scan.digests.get(shared[at].1 as usize).copied()
                };
                index.add_ending(ending_of(rest, &large));
            }
        }
        for number in texts.into_iter().rev().take(RECENT_TEXTS) {
            if let Some(Value::Text(text)) = values.shared(number) {
                index.recent.add_oldest(&text, scan.digests[number as usize]);
            }
        }
        Self { item_counts: scan.item_counts, ..index }
    }

    /// Whether [`Self::add_arguments`] has been called.
    pub(crate) fn has_arguments(&self) -> bool {
        !self.in_arguments.is_empty()
    }

    /// Lets later definitions refer to the run's arguments, and to their parts.
    pub(crate) fn add_arguments(&mut self, arguments: &Value) {
        self.add_argument(&Tree::of(&arguments.unpacked()), Vec::new());
    }

    fn add_argument(&mut self, tree: &Tree<'_>, path: Vec<Value>) {
        for part in &tree.parts {
            let step = match tree.value {
                Value::Map(entries) => Value::Text(entries[part.position].0.clone()),
                _ => Value::Int(i64::try_from(part.position).unwrap_or(i64::MAX)),
            };
            self.add_argument(part, path.iter().cloned().chain([step]).collect());
        }
        if let Value::Text(text) = tree.value {
            self.recent.add_oldest(text, tree.digest);
        }
        self.item_counts.insert(items(tree.value).count());
        self.in_arguments.insert(tree.digest, path);
    }

    fn add(&mut self, digest: Digest) -> ValueNumber {
        let number = self.next;
        self.next = number.saturating_add(1);
        self.numbers.insert(digest, number);
        number
    }

    /// Returns the stored form of a value, and adds the definitions that it needs to `entries`.
    /// Only those of collections may have packed lists.
    pub(crate) fn store(
        &mut self,
        value: &Value,
        values: &Values,
        entries: &mut Vec<Entry>,
    ) -> Stored {
        if is_large(value) {
            let tree = Tree::with_known(value, &|text| self.known.digest_of(text, values));
            Stored::Shared(self.share(&tree, entries))
        } else {
            Stored::Inline(value.clone())
        }
    }

    /// The number of a stored value. A part of the arguments gets one when it is first used.
    fn find(&mut self, digest: Digest, entries: &mut Vec<Entry>) -> Option<ValueNumber> {
        if let Some(number) = self.numbers.get(&digest) {
            return Some(*number);
        }
        let rest = Value::List(self.in_arguments.get(&digest)?.clone());
        let base = Some(IN_ARGUMENTS);
        entries.push(Entry::Value(Definition::Collection { base, rest, shared: Vec::new() }));
        Some(self.add(digest))
    }

    fn share(&mut self, tree: &Tree<'_>, entries: &mut Vec<Entry>) -> ValueNumber {
        let number = self.find(tree.digest, entries).unwrap_or_else(|| self.define(tree, entries));
        self.known.add(tree.value, number, tree.digest);
        number
    }

    fn define(&mut self, tree: &Tree<'_>, entries: &mut Vec<Entry>) -> ValueNumber {
        let definition = match (tree.value, tree.parts.as_slice()) {
            (Value::List(_) | Value::Map(_), _) => Some(self.define_collection(tree, entries)),
            (value, _) if value.packed_floats().is_some() => {
                Some(self.define_packed(tree, entries))
            }
            (Value::Typed(typed), [inner]) => Some(Definition::Typed {
                tag: typed.tag.clone(),
                value: self.share(inner, entries),
            }),
            (Value::Text(text), _) => self.define_text(text, tree.digest, entries),
            _ => None,
        };
        let whole = || Definition::Whole(tree.value.unpacked().into_owned());
        entries.push(Entry::Value(definition.unwrap_or_else(whole)));
        self.add(tree.digest)
    }

    /// `None` unless the string starts like a recent one.
    fn define_text(
        &mut self,
        text: &str,
        digest: Digest,
        entries: &mut Vec<Entry>,
    ) -> Option<Definition> {
        let Prefix { of, length } = self.recent.add(text, digest)?;
        let mut base = self.find(of, entries)?;
        // Prompts with the same instructions would otherwise form a chain as long as the run.
        while let Some(earlier) = self.text_bases.get(&base).filter(|it| it.length >= length) {
            base = earlier.of;
        }
        self.text_bases.insert(self.next, Prefix { of: base, length });
        Some(Definition::Text { base, keep: length, rest: text[length..].into() })
    }

    /// Like [`Self::define_collection`], but unpacks the list only if it extends another.
    fn define_packed(&mut self, tree: &Tree<'_>, entries: &mut Vec<Entry>) -> Definition {
        let (base, count) = (self.base_of(tree, entries), tree.item_count());
        if base.is_some() {
            let list = Tree {
                value: &tree.value.unpacked(),
                parts: Vec::new(),
                digest: tree.digest,
                position: tree.position,
            };
            return self.define_items(&list, base, count, entries);
        }
        self.item_counts.insert(count);
        Definition::Collection { base: None, rest: tree.value.clone(), shared: Vec::new() }
    }

    fn define_collection(&mut self, tree: &Tree<'_>, entries: &mut Vec<Entry>) -> Definition {
        let (mut base, count) = (self.base_of(tree, entries), items(tree.value).count());
        let length = count - self.repeated_ending(tree);
        if length < count && length > base.map_or(0, |it| it.length) {
            // The part before a fixed ending is the base of the next such list.
            let body = self.define_items(tree, base, length, entries);
            entries.push(Entry::Value(body));
            let of = self.add(tree.hash_items(length, |_| ()).into_digest());
            base = Some(Prefix { of, length });
        }
        self.define_items(tree, base, count, entries)
    }

    /// The number of items with which a list ends like an earlier one.
    fn repeated_ending(&self, tree: &Tree<'_>) -> usize {
        let Value::List(all) = tree.value else { return 0 };
        let ending = ending_of(all, &|position| part_at(tree, position));
        let earlier = ending.first().and_then(|last| self.endings.get(last));
        earlier.into_iter().flatten().zip(&ending).take_while(|(one, other)| one == other).count()
    }

    fn add_ending(&mut self, ending: Vec<Digest>) {
        if let Some(last) = ending.first().copied() {
            self.endings.insert(last, ending);
        }
    }

    /// Defines the collection that has the first `end` items.
    fn define_items(
        &mut self,
        tree: &Tree<'_>,
        base: Option<Prefix<ValueNumber>>,
        end: usize,
        entries: &mut Vec<Entry>,
    ) -> Definition {
        let skipped = base.map_or(0, |it| it.length);
        let mut shared = Vec::new();
        for part in tree.parts.iter().filter(|it| (skipped..end).contains(&it.position)) {
            shared.push((part.position - skipped, self.share(part, entries)));
        }
        self.item_counts.insert(end);
        if let Value::List(all) = tree.value {
            self.add_ending(ending_of(&all[skipped..end], &|at| part_at(tree, skipped + at)));
        }
        let rest = items(tree.value).take(end).skip(skipped);
        let own = |item: &Value| if is_large(item) { Value::Null } else { item.clone() };
        let rest = match tree.value {
            Value::Map(_) => Value::Map(rest.map(|(key, it)| (key.into(), own(it))).collect()),
            Value::List(all) if shared.is_empty() => Value::List(all[skipped..end].to_vec()),
            _ => Value::List(rest.map(|(_, item)| own(item)).collect()),
        };
        Definition::Collection { base: base.map(|it| it.of), rest, shared }
    }

    fn item_count_below(&self, limit: usize) -> Option<usize> {
        self.item_counts.range(..limit).next_back().copied().filter(|count| *count > 0)
    }

    /// The longest stored collection that this one starts with.
    #[inline(never)]
    fn base_of(
        &mut self,
        tree: &Tree<'_>,
        entries: &mut Vec<Entry>,
    ) -> Option<Prefix<ValueNumber>> {
        // A growing collection has the longest candidate as its base.
        let length = self.item_count_below(tree.item_count())?;
        if let Some(of) = self.find(tree.hash_items(length, |_| ()).into_digest(), entries) {
            return Some(Prefix { of, length });
        }
        let mut prefixes = Vec::new();
        let mut counts = self.item_counts.range(1..).copied().peekable();
        tree.hash_items(self.item_count_below(length)? + 1, |first| {
            if let Some(length) = counts.next_if_eq(&first.count) {
                prefixes.push(Prefix { of: first.digest(), length });
            }
        });
        prefixes
            .into_iter()
            .rev()
            .find_map(|it| Some(Prefix { of: self.find(it.of, entries)?, length: it.length }))
    }
}
