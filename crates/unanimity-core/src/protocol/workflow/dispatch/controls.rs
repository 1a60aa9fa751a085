//! The changes that operators have made to a queue.
//!
//! Invariant: the latest pause or resumption, and the latest override or its clearing, are always
//! kept, so the state follows from the list alone.

use crate::model::workflow::queue::{Change, Control, Limits};

/// The number of recent changes that are kept for operators.
const KEPT: usize = 20;

#[derive(Clone, Debug, Default)]
pub(super) struct Controls(pub(super) Vec<Control>);

fn is_about_pause(control: &Control) -> bool {
    matches!(control.change, Change::Pause | Change::Resume)
}

impl Controls {
    /// The list after one more change. An override includes those that it extends.
    pub(super) fn with(&self, mut control: Control) -> Self {
        if let Change::Override(limits) = &mut control.change {
            *limits = limits.or(self.limits());
        }
        let mut all = self.0.clone();
        if control.change == Change::EraseReason {
            all.iter_mut().filter(|it| it.at == control.at).for_each(|it| it.reason.clear());
            return Self(all);
        }
        all.push(control);
        if all.len() > KEPT {
            let is_outdated =
                all[1..].iter().any(|it| is_about_pause(it) == is_about_pause(&all[0]));
            all.remove(usize::from(!is_outdated));
        }
        Self(all)
    }

    fn pause(&self) -> Option<&Control> {
        self.0.iter().rfind(|it| is_about_pause(it)).filter(|it| it.change == Change::Pause)
    }

    fn overriding(&self) -> Option<&Control> {
        self.0
            .iter()
            .rfind(|it| !is_about_pause(it))
            .filter(|it| it.change != Change::ClearOverride)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause().is_some()
    }

    /// The limits that replace the declared ones.
    pub(super) fn limits(&self) -> Limits {
        match self.overriding().map(|it| it.change) {
            Some(Change::Override(limits)) => limits,
            _ => Limits::default(),
        }
    }

    /// The changes that apply.
    pub(super) fn current(&self) -> Vec<Control> {
        self.pause().into_iter().chain(self.overriding()).cloned().collect()
    }
}
