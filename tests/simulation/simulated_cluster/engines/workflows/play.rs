//! Generates the runs of a seed, the commands of their clients, and the faults.

use std::sync::Arc;
use std::time::Duration;

use super::super::network::Weather;
use super::super::schedule::Schedule;
use super::super::world::World;
use super::Flaw;
use super::program::Program;
use crate::model::ids::CoordinationId;

/// The time at which new runs and faults stop.
const FAULTS_END_AT: Duration = Duration::from_secs(12);
const FAULTS: [&str; 6] = ["crash", "crash", "close", "pause", "cut", "stall"];

/// Starts generated programs, and injects faults.
pub(super) fn play(world: &mut World, flaw: Option<Flaw>) {
    let mut runs = 0;
    world.workflows.state().reruns =
        matches!(flaw, None | Some(Flaw::EffectForgotten(_) | Flaw::CompensatedKeyKept(_)));
    with_faults(world, flaw, |world, schedule| {
        if world.network.below(1_000) < 8 {
            runs += 1;
            plan_run(world, schedule, CoordinationId::new(&format!("r{runs}")).unwrap());
        }
    });
}

/// Runs the phase that injects faults. The clients `act` in every turn.
pub(super) fn with_faults(
    world: &mut World,
    flaw: Option<Flaw>,
    mut act: impl FnMut(&mut World, &mut Schedule),
) {
    let (network, workflows) = (Arc::clone(&world.network), Arc::clone(&world.workflows));
    let count = network.pick(&[1, 2, 2, 3]);
    let has_disk = network.chance(50);
    let weather = Weather { lost: network.pick(&[0, 2, 8]), slow: network.pick(&[0, 2, 10]) };
    // The number of faults per 1,000 turns.
    let (faults, failures) = (network.pick(&[0, 2, 4, 8]), network.pick(&[0, 10, 30, 50]));
    network.note(|| format!("{count} processes, {weather:?}, {faults} faults, {failures}% fail"));
    network.set_weather(weather);
    workflows.has_disk.set(has_disk);
    workflows.state().flaw = flaw;
    workflows.state().failures = failures;
    if let Some(Flaw::Unwritten(kind)) = flaw {
        world.cluster.leader().unwritten = Some(kind);
    }
    (0..count).for_each(|index| world.start(index));
    let mut schedule = Schedule::new(Arc::clone(&network), count);
    while network.now() < FAULTS_END_AT && !network.has_failed() {
        act(world, &mut schedule);
        if has_disk && network.below(1_000) == 0 && network.now() > schedule.last_fault_end() {
            world.cut_power(network.chance(40));
            let until = network.after(100, 3_000);
            schedule.reserve(until);
            schedule.plan(until, World::restore_power);
        } else if network.below(1_000) < faults {
            let (index, fault) = (network.below(count), network.pick(&FAULTS));
            let process = world.processes[index].as_ref();
            if let Some(process) = process.filter(|_| fault == "crash" && network.chance(50)) {
                process.node.lose_outgoing();
            }
            schedule.fault(world, index, fault);
        }
        schedule.run_due(world);
        world.tick();
    }
}

fn plan_run(world: &World, schedule: &mut Schedule, id: CoordinationId) {
    let (network, processes) = (&world.network, world.processes.len());
    let program = Program::generate(network, 0);
    network.note(|| format!("{id} is {program:?}"));
    world.start_run(network.below(processes), &id, program.clone());
    for _ in 0..network.below(3) {
        let (id, program) = (id.clone(), program.clone());
        let (process, choice) = (network.below(processes), network.below(100));
        let spread = network.pick(&[10, 100, 1_000, 5_000]);
        schedule.plan(network.after(0, spread), move |world| match choice {
            0..25 => drop(world.start_run(process, &id, program)),
            25..45 => drop(world.cancel(process, &id)),
            45..60 => drop(world.abort(process, &id)),
            60..75 => drop(world.send(process, &id, "extra")),
            75..85 => drop(world.wait_for(process, &id)),
            _ => drop(world.status(process, &id)),
        });
    }
}
