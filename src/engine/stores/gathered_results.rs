//! Writes the results of an eventual change's concurrent operations together.
//!
//! Otherwise each result would wait for the write of the one before it. Invariants: the machine
//! receives the responses in order, and a result waits for others no longer than [`WAIT`].

use std::time::Duration;

use crate::model::request::CoordinationType;
use crate::model::step::StepAnswer;
use crate::protocol::Input;
use crate::protocol::eventual::write_results_together;

use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::progress::Hold;
use crate::engine::table::SlotKey;

/// About as long as a write to the journal takes.
const WAIT: Duration = Duration::from_millis(2);

impl EngineState {
    /// Passes an input to a machine, unless it is a result that others may soon follow.
    pub(crate) fn gather_or_step(&mut self, core: &Core, key: SlotKey, input: Input) {
        let (Input::StepAnswered { answer, .. }, Some(entry)) = (&input, self.table.get_mut(key))
        else {
            return self.machine_input(core, key, input);
        };
        let waits = entry.progress.has_calls()
            && entry.machine.request().kind == CoordinationType::EventualConsistency
            && matches!(answer, StepAnswer::Done { .. });
        let is_first = entry.gathered.is_empty();
        if is_first && !waits {
            return self.machine_input(core, key, input);
        }
        entry.gathered.push(input);
        if !waits {
            self.release_results(core, key);
        } else if is_first {
            core.after(WAIT, move |core| {
                core.post_work(move |state, core| state.release_results(core, key));
            });
        }
    }

    fn release_results(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let responses = std::mem::take(&mut entry.gathered);
        if responses.is_empty() {
            return;
        }
        entry.progress.hold(Hold::GatheringResults, core.clock.now());
        let earlier = entry.progress.effects_mut().len();
        for input in responses {
            self.machine_input(core, key, input);
        }
        let Some(entry) = self.table.get_mut(key) else { return };
        entry.progress.release(Hold::GatheringResults);
        write_results_together(&mut entry.progress.effects_mut().make_contiguous()[earlier..]);
        self.effects(core, key, Vec::new());
    }
}
