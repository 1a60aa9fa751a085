//! Decides what follows for the other calls when some calls of a finished run are made again.

use std::collections::{BTreeMap, BTreeSet};

use super::super::history::History;
use super::arguments::wording;
use super::plan::{Item, moments};
use crate::model::rerun::IfChanged;
use crate::model::time::Timestamp;
use crate::model::value::Text;

/// The step that sends a message to a child.
const SEND: &str = "unanimity.send";

/// For each item, whether it depends on one of the chosen ones.
fn dependents(items: &[Item<'_>], is_chosen: impl Fn(&Item<'_>) -> bool) -> Vec<bool> {
    let starts = moments(items, |it| it.made);
    let ends = moments(items.iter().filter(|it| is_chosen(it)), |it| it.ended);
    items.iter().map(|it| ends.precedes((&it.earlier.path, it.made), &starts)).collect()
}

/// For each item, whether it depends on a call that gets a new key, or on `from_step`. Nothing
/// depends on a call that had already been compensated, as the fallback of a saga block does not.
fn stale_items(items: &[Item<'_>], from_step: Option<&str>) -> Vec<bool> {
    // The sources, by the number of items that may depend on them.
    let mut groups = BTreeMap::<usize, Vec<&Item<'_>>>::new();
    for item in items {
        let is_chosen = Some(item.name()) == from_step;
        if is_chosen || item.earlier.fate.is_fresh_start() {
            let undone = item.undone.filter(|_| !is_chosen).unwrap_or(usize::MAX);
            groups.entry(items.partition_point(|it| it.made < undone)).or_default().push(item);
        }
    }
    let (starts, mut stale) = (moments(items, |it| it.made), vec![false; items.len()]);
    for (end, sources) in groups {
        let first = items[..end].partition_point(|it| it.made < sources[0].made);
        let ends = moments(sources, |it| it.ended);
        for (item, is_stale) in items[first..end].iter().zip(&mut stale[first..]) {
            *is_stale |= ends.precedes((&item.earlier.path, item.made), &starts);
        }
    }
    stale
}

/// Applies the consequences of the calls that run again to the others.
pub(super) fn spread(items: &mut [Item<'_>], history: &History, from_step: Option<&str>) {
    let stale = stale_items(items, from_step);
    spread_to_children(items, &stale, from_step == Some(SEND));
    let after_fatal = dependents(items, |it| it.is_fatal);
    let chosen = items.iter().filter(|it| Some(it.name()) == from_step && !it.call.has_succeeded());
    let overruled: BTreeSet<_> = chosen.map(|it| it.ended).collect();
    let is_reaction = |it: &Item<'_>| it.earlier.is_cleanup || overruled.contains(&it.cause);
    let mut reactions = BTreeMap::<Text, usize>::new();
    for item in items.iter().filter(|it| is_reaction(it)) {
        *reactions.entry(item.earlier.target.name.clone()).or_default() += 1;
    }
    for (index, item) in items.iter_mut().enumerate() {
        let (has_effect, is_in_doubt) = (item.is_in_effect(), item.is_in_doubt());
        if stale[index] {
            item.earlier.invalidate();
        }
        // Several calls of one step are the work on several items rather than a cleanup.
        let is_single = is_reaction(item) && reactions[item.name()] == 1;
        let is_plain = item.earlier.child.is_none();
        if is_single && is_plain && (has_effect || is_in_doubt) {
            item.earlier.wording = item.arguments(history).as_ref().map(wording);
        }
        // With the key of a report of the failure, a provider would drop that of the success.
        let may_report = is_single || !stale[index] && (is_reaction(item) || after_fatal[index]);
        // A child inherits its messages, so it would not get a changed one.
        let is_inherited = item.name() == SEND && item.call.has_succeeded() && !stale[index];
        if may_report && is_plain && has_effect || is_inherited && from_step != Some(SEND) {
            item.earlier.if_changed = IfChanged::Fail;
        }
    }
}

/// Runs the children again that may have got a stale result in a message.
fn spread_to_children(items: &mut [Item<'_>], stale: &[bool], is_chosen: bool) {
    let sends = items.iter().zip(stale).filter(|(it, _)| it.name() == SEND);
    let sends = sends.filter(|(_, is_stale)| **is_stale || is_chosen);
    let sent = sends.map(|(it, _)| it.call.scheduled.at).min();
    let Some(sent) = sent.or(is_chosen.then(Timestamp::default)) else { return };
    for (item, _) in items.iter_mut().zip(stale).filter(|(_, is_stale)| !**is_stale) {
        // In a rerun, the messages of a child are older than the calls that send them.
        let is_inherited = item.call.scheduled.origin.is_some();
        item.earlier.drop_messages(if is_inherited { Timestamp::default() } else { sent });
    }
}
