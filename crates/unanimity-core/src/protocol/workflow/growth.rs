//! Limits the history of a generation, which every replay reads, and warns long before the limit.
//!
//! Invariants: a function may always finish or continue as new. The limit does not apply to a
//! history that an earlier release has let grow, or after an operator has retried the run.

use super::boundary::{Command, RunEffect};
use super::status::RETRY_HINT;
use super::{Effects, Workflow};
use crate::model::workflow::run::Fullness;
use crate::protocol::Effect;

/// The first warning is logged at this percentage of the limit, and others at each doubling.
const WARNING_FROM: u64 = 10;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Growth {
    is_exempt: bool,
    is_full: bool,
    /// The number of warnings that the current size has caused.
    warnings: u32,
}

impl Growth {
    /// Lifts the limit, if it has parked the run.
    pub(crate) fn retried(&mut self) {
        self.is_exempt |= std::mem::take(&mut self.is_full);
    }
}

impl Workflow {
    /// The size of the history as a percentage of the limit that it is closer to.
    fn percent_used(&self) -> u64 {
        let (history, (items_max, bytes_max)) = (&self.history, self.settings.history_max);
        let items = (history.calls.len() + history.events.len()) as u64;
        (100 * items / items_max).max(100 * history.bytes / bytes_max)
    }

    fn warnings_due(&self) -> u32 {
        (self.percent_used() / WARNING_FROM).checked_ilog2().map_or(0, |doublings| doublings + 1)
    }

    pub(crate) fn load_growth(&mut self) {
        let (warnings, fullness) = (self.warnings_due(), self.status.fullness);
        let is_exempt = warnings > 0 && fullness == Fullness::Unlimited;
        self.growth = Growth { is_exempt, is_full: fullness == Fullness::Full, warnings };
    }

    pub(crate) fn fullness(&self) -> Fullness {
        match self.growth {
            Growth { is_full: true, .. } => Fullness::Full,
            Growth { is_exempt: false, .. } if self.warnings_due() > 0 => Fullness::Large,
            _ => Fullness::Unlimited,
        }
    }

    /// Why the function may not continue, after it has issued these commands.
    pub(crate) fn reason_of_size(&mut self, commands: &[Command]) -> Option<String> {
        let adds = |it: &Command| matches!(it, Command::Delivered(..) | Command::Schedule(_));
        let is_beyond = !self.growth.is_exempt && self.percent_used() >= 100;
        self.growth.is_full |= is_beyond && commands.iter().any(adds);
        self.growth.is_full.then(|| {
            format!(
                "its history has reached the limit of {}; {}; to let this run exceed the limit, \
                 {RETRY_HINT}",
                self.described_limit(),
                self.advice()
            )
        })
    }

    pub(crate) fn warn_about_growth(&mut self, effects: &mut Effects) {
        let due = self.warnings_due();
        if due > self.growth.warnings && !self.growth.is_exempt {
            self.growth.warnings = due;
            effects.early.push(Effect::Run(RunEffect::Warn(format!(
                "the history of the run {} has reached {}% of its limit of {}, at which the run is \
                 parked; {}",
                self.assignment.request.id,
                self.percent_used(),
                self.described_limit(),
                self.advice()
            ))));
        }
    }

    fn advice(&self) -> String {
        let unread: u64 = self.buffered.iter().map(|(_, count)| count).sum();
        let items = (self.history.calls.len() + self.history.events.len()) as u64;
        if 2 * unread > items {
            // A new generation would inherit them.
            format!(
                "{unread} messages are waiting for durable.receive(), so receive them, or send \
                 them more slowly or to several runs"
            )
        } else {
            "call durable.continue_as_new(), or move work into child workflows".to_owned()
        }
    }

    fn described_limit(&self) -> String {
        let (items, bytes) = self.settings.history_max;
        format!("{items} calls and events, or {} MiB", bytes >> 20)
    }
}
