//! Validates events and subscriptions before a bus accepts them, so that names fit in the keys of
//! both databases.

use super::{BusEvent, EventBusError, SubscribeRequest};

/// The name prefix of private groups, which belong to a single subscription.
pub const PRIVATE_GROUP_PREFIX: &str = "(own) ";

/// The maximum length of a name. A PostgreSQL index entry is limited to about 2,700 bytes.
const CHARACTERS_MAX: usize = 512;

/// The maximum size of a body. SQLite rows and PostgreSQL messages are limited to 1 GB.
const BODY_BYTES_MAX: usize = 400 << 20;

pub fn check_event(bus: &str, event: &BusEvent) -> Result<(), EventBusError> {
    check_name(bus, "the event's id", &event.id)?;
    check_name(bus, "the event's type", &event.kind)?;
    check_name(bus, "the event's stream", &event.stream)?;
    event.body.json_size_over(BODY_BYTES_MAX).map_or(Ok(()), |bytes| {
        let reason = format!(
            "the event is {bytes} bytes, but at most {BODY_BYTES_MAX} are allowed; store the \
             content elsewhere, and publish a reference to it"
        );
        Err(EventBusError::Refused { bus: bus.to_owned(), reason })
    })
}

pub fn check_subscription(bus: &str, request: &SubscribeRequest) -> Result<(), EventBusError> {
    if let Some(kind) = &request.kind {
        check_name(bus, "the type to subscribe to", kind)?;
    }
    let Some(group) = &request.group else { return Ok(()) };
    check_name(bus, "the group name", group)?;
    if group.starts_with(PRIVATE_GROUP_PREFIX) {
        let reason = format!(
            "the group name must not start with \"{PRIVATE_GROUP_PREFIX}\"; choose another name"
        );
        return Err(EventBusError::Refused { bus: bus.to_owned(), reason });
    }
    Ok(())
}

/// The error for a subscription whose older events the group can no longer receive in order.
pub fn overtaken(bus: &str, request: &SubscribeRequest) -> EventBusError {
    let group = request.group.as_deref().unwrap_or_default();
    let kind = request.kind.as_deref().unwrap_or("*");
    let reason = format!(
        "group {group:?} cannot receive the stored events of its new type {kind:?} in order, \
         because it has already received later events of their streams; subscribe with \
         older_events=\"receive\" to receive them late, or with older_events=\"skip\" to start \
         with the next event"
    );
    EventBusError::Refused { bus: bus.to_owned(), reason }
}

fn check_name(bus: &str, what: &str, name: &str) -> Result<(), EventBusError> {
    let characters = name.chars().count();
    let reason = match characters {
        0 => format!("{what} must not be empty"),
        count if count > CHARACTERS_MAX => {
            format!("{what} must be at most {CHARACTERS_MAX} characters, got {count}")
        }
        _ if name.contains('\0') => {
            format!("{what} contains a NUL character, which databases cannot store")
        }
        _ => return Ok(()),
    };
    Err(EventBusError::Refused { bus: bus.to_owned(), reason })
}
