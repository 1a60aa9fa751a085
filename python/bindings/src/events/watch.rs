//! Notes the events that wait without a running handler: those that are parked, and those whose
//! type has no handler any more.

use std::sync::{Arc, Weak};
use std::time::Duration;

use unanimity::base::reply::answer_of;
use unanimity::base::waits::Waits;
use unanimity::engine::SLIP_PREFIX;
use unanimity::events::{EventBus, EventBusError, SET_ASIDE, Unclaimed};

const INTERVAL: Duration = Duration::from_secs(5);
/// Parked events are read with their bodies, so less often.
const PARKED_EVERY: u32 = 6;
const PARKED_MAX: usize = 100;

pub(super) fn subject_of(event: &str, group: Option<&str>) -> String {
    match group.filter(|it| !it.starts_with("(own) ")) {
        Some(group) => format!("the event '{event}' of group '{group}'"),
        None => format!("the event '{event}'"),
    }
}

pub(super) fn note_parked(waits: &Waits, subject: &str, message: &str) {
    let remedy = if message.starts_with(SET_ASIDE) {
        "fix the cause; a subscription with ordered=False retries it automatically"
    } else {
        "fix the handler, then call redrive() on the bus"
    };
    waits.note(subject, &format!("it is parked: {message}"), remedy, INTERVAL * (PARKED_EVERY + 2));
}

/// Runs until the bus is closed or dropped. The bus itself reports that it is unavailable.
pub(super) async fn run(bus: Weak<dyn EventBus>, waits: Arc<Waits>) {
    tokio::time::sleep(INTERVAL / 5).await;
    for round in (0..PARKED_EVERY).cycle() {
        let Some(bus) = bus.upgrade() else { return };
        let unclaimed = answer_of(|reply| bus.unclaimed(reply)).await;
        for Unclaimed { group, kind, position } in unclaimed.unwrap_or_default() {
            let subject = format!("the event at position {position} of group '{group}'");
            let cause = format!("no handler takes the type {kind}, which holds up its streams");
            let remedy = "subscribe the group to that type; the handler may do nothing";
            // The first time, the program may still be subscribing its handlers.
            waits.note_logged_after(INTERVAL, &subject, (&cause, remedy), INTERVAL * 2);
        }
        if round == 0 {
            let parked = answer_of(|reply| bus.parked(PARKED_MAX, reply)).await;
            if matches!(parked, Err(EventBusError::Closed)) {
                return;
            }
            // `stuck` lists the saga of a slip that was set aside.
            let parked = parked.unwrap_or_default().into_iter();
            for it in parked.filter(|it| !it.group.starts_with(SLIP_PREFIX)) {
                note_parked(&waits, &subject_of(&it.event.id, Some(&it.group)), &it.message);
            }
        }
        drop(bus);
        tokio::time::sleep(INTERVAL).await;
    }
}
