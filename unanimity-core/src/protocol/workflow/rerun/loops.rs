//! Tells the items of a loop apart by the values in their calls.
//!
//! After `fetch(item)` has failed, a later `store(...)` is either an alternative for that item, or
//! belongs to another. It belongs to an item if it shares values with exactly one `fetch`, and a
//! second `store` does so with a different one. Those values are its marks, by which a rerun
//! recognizes it even if its other arguments change. A single such call could be a fallback.

use std::collections::{BTreeMap, BTreeSet};

use super::super::history::History;
use super::branches::task_of;
use super::digest_of;
use super::plan::Item;
use crate::model::history::Completion;
use crate::model::value::{Text, Value};

/// The mark of a cleanup, and of every call that a rerun makes after a failure of its own.
pub(super) const AFTER_FAILURE: &str = "after a failure";
/// The number of parts of one value that are examined.
const PARTS_MAX: usize = 256;

/// A value and the values in it, outer ones first.
fn parts(value: &Value) -> Vec<&Value> {
    let (mut parts, mut next) = (vec![value], 0);
    while let Some(&part) = parts.get(next) {
        let room = PARTS_MAX - parts.len();
        match part {
            Value::List(items) => parts.extend(items.iter().take(room)),
            Value::Map(items) => parts.extend(items.iter().map(|(_, it)| it).take(room)),
            Value::Typed(typed) => parts.extend([&typed.value].into_iter().take(room)),
            _ => {}
        }
        next += 1;
    }
    parts
}

/// The digests of the strings and integers in a value.
pub(super) fn scalars(value: &Value) -> BTreeSet<Text> {
    let is_scalar = |it: &&Value| matches!(it, Value::Int(_) | Value::Text(_) | Value::Bytes(_));
    parts(value).into_iter().filter(is_scalar).map(digest_of).collect()
}

/// Gives each call the scalars of the arguments that are not the same in all calls with its name.
pub(super) fn note_scalars(items: &mut [Item<'_>], history: &History) {
    let fields = |item: &Item<'_>| match item.arguments(history) {
        Some(Value::Map(fields)) => {
            fields.iter().map(|(name, it)| (name.clone(), scalars(it))).collect()
        }
        other => vec![(Text::default(), other.as_ref().map(scalars).unwrap_or_default())],
    };
    let all: Vec<Vec<_>> = items.iter().map(fields).collect();
    let (mut first, mut varying) = (BTreeMap::new(), BTreeSet::new());
    for (item, fields) in items.iter().zip(&all) {
        for (name, found) in fields {
            let key = (&item.call.scheduled.target.name, name);
            if *first.entry(key).or_insert(found) != found {
                varying.insert(key);
            }
        }
    }
    for (item, fields) in items.iter_mut().zip(&all) {
        let name = &item.call.scheduled.target.name;
        let own = fields.iter().filter(|(field, _)| varying.contains(&(name, field)));
        item.scalars = own.flat_map(|(_, it)| it.iter().cloned()).collect();
    }
}

/// The digest of the words in a value that have no digits. It tells "failed" from "done", but stays
/// the same if only a time, an id or a number changes.
pub(super) fn wording(value: &Value) -> Text {
    let texts = parts(value).into_iter().filter_map(|part| match part {
        Value::Bool(flag) => Some(if *flag { "true" } else { "false" }),
        other => other.as_text(),
    });
    let words = texts.flat_map(str::split_whitespace);
    let words = words.filter(|it| !it.contains(char::is_numeric));
    digest_of(&words.collect::<Vec<_>>().join(" ").as_str().into())
}

pub(super) fn has_time(value: &Value) -> bool {
    parts(value).iter().any(|it| matches!(it, Value::Typed(it) if it.name() == "datetime"))
}

pub(super) fn has_uuid(value: &Value) -> bool {
    parts(value).iter().any(|part| match part {
        Value::Typed(typed) => typed.name() == "uuid",
        Value::Text(text) => {
            let words = text.split(|it: char| !it.is_ascii_hexdigit() && it != '-');
            words.into_iter().any(|word| word.len() >= 32)
        }
        _ => false,
    })
}

/// The calls with one name, of which some have failed.
pub(super) struct Loop {
    /// For each scalar: the calls that have it in their arguments.
    users: BTreeMap<Text, Vec<usize>>,
    members: Vec<usize>,
    /// The calls that belong to one item, each with its marks.
    pub(super) marked: BTreeMap<usize, Vec<Text>>,
}

impl Loop {
    pub(super) fn of(name: &str, items: &[Item<'_>]) -> Self {
        let members: Vec<_> = (0..items.len()).filter(|it| items[*it].name() == name).collect();
        let (mut users, mut sources) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for &member in &members {
            let item = &items[member];
            let result = match &item.earlier.completion {
                Some(Completion::Returned(value)) => scalars(value),
                _ => BTreeSet::new(),
            };
            for scalar in &item.scalars {
                users.entry(scalar.clone()).or_default().push(member);
            }
            for scalar in item.scalars.union(&result) {
                sources.entry(scalar.clone()).and_modify(|it| *it = None).or_insert(Some(member));
            }
        }
        let (mut marked, mut owners) = (BTreeMap::new(), BTreeMap::<_, BTreeSet<_>>::new());
        for (index, item) in items.iter().enumerate().filter(|(_, it)| it.is_in_effect()) {
            let found =
                item.scalars.iter().filter_map(|it| Some((it.clone(), (*sources.get(it)?)?)));
            let (marks, own): (Vec<_>, BTreeSet<_>) = found.unzip();
            if own.len() == 1 {
                marked.insert(index, marks);
                owners.entry(item.name()).or_default().extend(own);
            }
        }
        marked.retain(|index, _| owners[items[*index].name()].len() > 1);
        Self { users, members, marked }
    }

    pub(super) fn is_single(&self) -> bool {
        self.members.len() == 1
    }

    /// Whether a call is for another item than the failed one.
    pub(super) fn separates(&self, failed: &Item<'_>, (index, other): (usize, &Item<'_>)) -> bool {
        let is_common = |it| self.users.get(it).is_some_and(|it| it.len() == self.members.len());
        self.marked.contains_key(&index)
            && failed.scalars.intersection(&other.scalars).all(is_common)
    }

    /// Whether the function has made a failed call again for the same item, with success.
    pub(super) fn has_retried(&self, failed: usize, items: &[Item<'_>]) -> bool {
        let (earlier, later) =
            (&items[failed].earlier, self.members.partition_point(|it| *it <= failed));
        let mut own = self.members[later..].iter().copied();
        let is_in_task = |it: &usize| task_of(&items[*it].earlier.path) == task_of(&earlier.path);
        own.find(is_in_task).is_some_and(|next| {
            let is_shared = |it: &Text| self.members.len() > 2 && self.users[it] == [failed, next];
            items[next].call.has_succeeded()
                && items[next].made > items[failed].ended
                && !earlier.is_positional()
                && (items[next].earlier.digest == earlier.digest
                    || items[failed].scalars.iter().any(is_shared))
        })
    }
}
