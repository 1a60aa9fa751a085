//! Named points at which a test can kill or stop this process, or cause a panic.
//!
//! `UNANIMITY_CRASH_AT=<point>[#<n>]` sends SIGKILL to this process when `point` is reached for the
//! n-th time (the first by default). `UNANIMITY_STOP_AT` has the same form and sends SIGSTOP, and
//! `UNANIMITY_PANIC_AT` causes a panic to simulate a bug. Failpoints are included in the released
//! wheel, so that the tests run the same code as users. A failpoint costs one load if none of the
//! variables is set. Invariant: a failpoint's position relative to the durable writes never
//! changes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use super::system;

struct Armed {
    point: String,
    left: AtomicU32,
    action: Action,
}

#[derive(Clone, Copy)]
enum Action {
    Kill,
    Stop,
    Panic,
}

const VARIABLES: [(&str, Action); 3] = [
    ("UNANIMITY_CRASH_AT", Action::Kill),
    ("UNANIMITY_STOP_AT", Action::Stop),
    ("UNANIMITY_PANIC_AT", Action::Panic),
];

static ARMED: OnceLock<Option<Armed>> = OnceLock::new();

fn armed() -> Option<&'static Armed> {
    ARMED
        .get_or_init(|| {
            let set = |(name, action)| Some((std::env::var(name).ok()?, action));
            let (setting, action) = VARIABLES.into_iter().find_map(set)?;
            let (point, count) = setting.split_once('#').unwrap_or((&setting, "1"));
            let left = AtomicU32::new(count.parse().ok()?);
            Some(Armed { point: point.to_owned(), left, action })
        })
        .as_ref()
}

/// Whether any failpoint is armed, so that callers can skip building the subject otherwise.
pub fn is_armed() -> bool {
    armed().is_some()
}

/// Kills or stops the process, or panics, if this failpoint is armed. `subject` distinguishes
/// failpoints of the same stage, for example by store name. The armed name is `stage` or
/// `stage:subject`.
pub fn hit(stage: &str, subject: &str) {
    if let Some(armed) = armed() {
        let is_armed_here = match armed.point.split_once(':') {
            None => armed.point == stage,
            Some((kind, name)) => kind == stage && name == subject,
        };
        if is_armed_here && armed.left.fetch_sub(1, Ordering::SeqCst) == 1 {
            match armed.action {
                Action::Kill => system::die(),
                Action::Stop => system::stop(),
                Action::Panic => panic!("UNANIMITY_PANIC_AT={} was reached", armed.point),
            }
        }
    }
}
