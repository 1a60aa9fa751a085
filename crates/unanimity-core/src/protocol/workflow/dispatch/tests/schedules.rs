//! Compares schedules with times that are computed without cron expressions or a zone database.

use super::*;
use crate::model::value::Value;
use crate::model::workflow::dispatcher::schedule_id;
use crate::model::workflow::schedule::{Missed, Plan, ScheduleCommand, ScheduleDefinition, Times};

/// A name, the offsets in hours outside and between the clock changes of 2027, and their times.
type Zone = (&'static str, [i64; 2], [&'static str; 2]);

const BERLIN: Zone = ("Europe/Berlin", [1, 2], ["2027-03-28T01:00Z", "2027-10-31T01:00Z"]);
const SANTIAGO: Zone = ("America/Santiago", [-3, -4], ["2027-04-04T03:00Z", "2027-09-05T04:00Z"]);
const NEW_YEAR: &str = "2027-01-01T00:00Z";
const QUARTER: i64 = 15 * 60_000_000;

fn time(text: &str) -> Timestamp {
    Timestamp(text.parse::<jiff::Timestamp>().unwrap().as_microsecond())
}

fn cron(pattern: &str, zone: Zone) -> Times {
    Times::Cron { pattern: pattern.into(), zone: zone.0.into() }
}

/// The times of the year at which the local clock first reaches or passes one of these quarter
/// hours of a day.
fn expected((_, offsets, changes): Zone, quarters: &[i64]) -> Vec<Timestamp> {
    let [from, until] = changes.map(|it| time(it).0 / QUARTER);
    let local = |at: i64| at + 4 * offsets[usize::from((from..until).contains(&at))];
    let first = time(NEW_YEAR).0 / QUARTER;
    let mut reached = local(first);
    let fires = |at: &i64| {
        let mut passed = reached + 1..=local(*at);
        reached = reached.max(local(*at));
        passed.any(|it| quarters.contains(&(it % 96)))
    };
    (first + 1..first + 365 * 96).filter(fires).map(|at| Timestamp(at * QUARTER)).collect()
}

#[test]
fn a_skipped_time_fires_after_the_gap_a_repeated_one_once_and_every_hour_follows_real_time() {
    let every = |step| (0..96).step_by(step).collect::<Vec<_>>();
    let patterns = [
        ("30 2 * * *", vec![10]),
        ("0 2,3 * * *", vec![8, 12]),
        ("*/15 2 * * *", vec![8, 9, 10, 11]),
        ("@daily", vec![0]),
        ("30 0,23 * * *", vec![2, 94]),
        ("0 */2 * * *", every(8)),
        ("0 * * * *", every(4)),
        ("*/15 * * * *", every(1)),
    ];
    for zone in [BERLIN, SANTIAGO] {
        for (pattern, quarters) in &patterns {
            let offsets = if quarters.len() >= 24 { [0, 0] } else { zone.1 };
            let times = expected((zone.0, offsets, zone.2), quarters);
            let table = Timetable::new(&cron(pattern, zone)).unwrap();
            let around = |change| (-200..200).map(move |it| time(change).0 + it * QUARTER / 2);
            for from in zone.2.into_iter().flat_map(around).map(Timestamp) {
                let next = times[times.partition_point(|at| *at <= from)];
                assert_eq!(table.after(from, from), Some(next), "{pattern}, {}, {from}", zone.0);
            }
        }
    }
}

impl Driver {
    fn command(&mut self, command: ScheduleCommand) {
        self.send(MessageBody::Schedule(command));
    }

    /// Ends each run that starts, and returns their times.
    fn finish_runs(&mut self) -> Vec<Timestamp> {
        let mut times = Vec::new();
        while let Some(Outgoing::Start(run)) = self.sent.pop() {
            assert_eq!(self.sent, [], "runs overlap");
            times.push(time(run.id.as_str().strip_prefix("tidy@").unwrap()));
            self.command(ScheduleCommand::RunEnded(run.id.clone()));
        }
        times
    }
}

#[test]
fn a_schedule_follows_its_policy_through_a_year_of_restarts_outages_slow_runs_and_pauses() {
    let times = expected(BERLIN, &[10]);
    assert_eq!(times.len(), 365);
    // Five rounds let each kind of interruption meet each clock change.
    for (round, missed) in
        [Missed::Last, Missed::All, Missed::None].repeat(5).into_iter().enumerate()
    {
        let (id, workflow) = ("tidy".into(), "tidy".into());
        let plan =
            Plan { id, workflow, time_parameter: None, times: cron("30 2 * * *", BERLIN), missed };
        let (arguments, metadata) = (Value::Map(Vec::new()), Value::Map(Vec::new()));
        let define =
            ScheduleCommand::Define(Arc::new(ScheduleDefinition { plan, arguments, metadata }));
        let mut schedule = Driver::start(&schedule_id("tidy"), time(NEW_YEAR));
        schedule.command(define.clone());
        let made_up = |days: &[Timestamp]| match missed {
            Missed::All => days.to_vec(),
            Missed::Last => days[days.len() - 1..].to_vec(),
            Missed::None => Vec::new(),
        };
        for (index, days) in times.chunks(5).enumerate() {
            let end = days[4] + 45 * MINUTE;
            let late = match (round + index) % 5 {
                0 => {
                    for day in days {
                        schedule.wait_until(Timestamp(day.0 - 1));
                        schedule.restart();
                        assert_eq!(schedule.sent, []);
                        schedule.wait_until(*day);
                        assert_eq!(schedule.finish_runs(), [*day]);
                    }
                    Vec::new()
                }
                1 => {
                    schedule.wait_until(end);
                    schedule.restart();
                    [vec![days[0]], made_up(&days[1..])].concat()
                }
                2 => {
                    schedule.command(ScheduleCommand::Pause);
                    schedule.command(define.clone());
                    schedule.wait_until(end);
                    schedule.command(ScheduleCommand::Resume);
                    Vec::new()
                }
                // The process was down, or frozen.
                kind => {
                    schedule.now = end;
                    if kind == 3 {
                        schedule.restart();
                    }
                    schedule.command(define.clone());
                    made_up(days)
                }
            };
            assert_eq!(schedule.finish_runs(), late, "{missed:?}, round {round}, {end}");
            assert!(schedule.log.batches.len() + schedule.log.messages.len() < 50);
        }
    }
}
