//! The engine's background tasks: the timer, the maintenance tick, and the cleanup of old
//! coordinations (`retention`).
//!
//! Invariant: all of these tasks exit when the engine is closed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::tasks::SpawnBoxed;
use crate::model::time::Timestamp;

use super::core::Core;
use super::drive::EngineState;
use super::locks::token_floors;
use super::recovery::reports::Collector;

const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);

/// Every fifth recovery pass also lists the stores' prepared transactions.
const SWEEP_EVERY: u32 = 5;

pub(crate) fn start(core: &Arc<Core>) {
    if core.has_witnesses() && !core.ports.options.marker_period.is_zero() {
        let interval = core.ports.options.retention_interval;
        core.ports.runtime.spawn_boxed(super::rewind::expiry::run(Arc::downgrade(core), interval));
    }
    core.ports.runtime.spawn_boxed(run_timer(Arc::downgrade(core)));
    core.ports.runtime.spawn_boxed(run_maintenance(Arc::downgrade(core)));
    core.ports.runtime.spawn_boxed(super::operator::board::watch(Arc::downgrade(core)));
    for (name, ..) in core.ports.stores.iter().filter(|(_, store, _)| store.can_object()) {
        let watch = super::stores::objections::watch(Arc::downgrade(core), name.clone());
        core.ports.runtime.spawn_boxed(watch);
    }
    if core.manages_runs() {
        core.ports
            .runtime
            .spawn_boxed(super::workflows::unattended_runs::run(Arc::downgrade(core)));
    }
    if core.declared_queues().next().is_some() {
        core.ports.runtime.spawn_boxed(super::workflows::slot_deadlocks::run(Arc::downgrade(core)));
    }
    if core.ports.locks.as_ref().is_some_and(|manager| manager.has_fences())
        && core.ports.stores.iter().any(|(_, store, _)| store.has_token_floor())
    {
        let interval = core.ports.options.retention_interval;
        core.ports.runtime.spawn_boxed(token_floors::run(Arc::downgrade(core), interval));
    }
    if let Some(limit) = core.unseen_max() {
        core.ports.journal.limit_begins(limit);
    }
    let options = &core.ports.options;
    if options.retention.is_some() || core.ports.consensus.is_some() {
        core.ports.runtime.spawn_boxed(super::retention::run(Arc::downgrade(core)));
    }
}

async fn run_timer(core: Weak<Core>) {
    while let Some(core) = Core::running(&core) {
        let timer_at = core.timer_at.load(Ordering::SeqCst);
        let wait = match timer_at {
            i64::MAX => Duration::from_secs(3_600),
            at => Timestamp(at).since(core.clock.now()),
        };
        if wait.is_zero() {
            core.timer_at.store(i64::MAX, Ordering::SeqCst);
            core.post_work(EngineState::timer_fired);
            continue;
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = core.timer.notified() => {}
        }
    }
}

async fn run_maintenance(core: Weak<Core>) {
    let mut tick = tokio::time::interval(MAINTENANCE_INTERVAL);
    let mut recoveries = 0_u32;
    let mut recovered_at = tokio::time::Instant::now();
    loop {
        tick.tick().await;
        let Some(core) = Core::running(&core) else {
            return;
        };
        core.check_wall_clock();
        core.post_work(EngineState::maintain);
        let may_adopt = core.clock.now().0 >= core.adopts_from.load(Ordering::Relaxed)
            && !core.is_closing.load(Ordering::SeqCst);
        if may_adopt && recovered_at.elapsed() >= core.ports.options.recovery_interval {
            recovered_at = tokio::time::Instant::now();
            recoveries = recoveries.wrapping_add(1);
            core.recover(Collector::new(None));
            if recoveries.is_multiple_of(SWEEP_EVERY) {
                core.poll_notes();
                core.sweep(None);
            }
        }
    }
}
