//! Tests when rounds are due in a deployment whose services are replaced.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Default)]
struct Deployment {
    now: Timestamp,
    note: Option<String>,
    interrupts_rounds: bool,
}

impl Deployment {
    /// Runs new services together for some minutes, and counts their rounds.
    fn run(&mut self, release: &'static str, count: usize, minutes: u32) -> usize {
        let mut services = vec![Schedule::new(release, [], Some(HOUR), HOUR); count];
        let mut rounds = 0;
        for _ in 0..minutes * 6 {
            self.now = self.now + REPORT_PAUSE_MAX;
            for service in &mut services {
                let (text, is_due) = service.advance(self.now, self.note.as_deref());
                let has_finished = is_due && !self.interrupts_rounds;
                self.note = Some(if has_finished { service.finished(self.now) } else { text });
                rounds += usize::from(is_due);
            }
        }
        rounds
    }
}

#[test]
fn short_lives_add_up_but_neither_pauses_nor_concurrent_services_do() {
    for count in [1, 9] {
        let mut deployment = Deployment::default();
        let rounds = [25, 25, 9, 1, 59, 1].map(|minutes| {
            deployment.now = deployment.now + HOUR * 24;
            deployment.run("1", count, minutes)
        });
        assert_eq!(rounds, [0, 0, 0, 1, 0, 1]);
    }
}

#[test]
fn another_release_begins_a_new_interval() {
    let mut deployment = Deployment::default();
    let rounds = [("1", 59), ("2", 59), ("2", 1)].map(|it| deployment.run(it.0, 1, it.1));
    assert_eq!(rounds, [0, 0, 1]);
}

#[test]
fn an_interrupted_round_is_repeated_early() {
    let mut deployment = Deployment { interrupts_rounds: true, ..Deployment::default() };
    assert_eq!([30, 30, 14, 1].map(|minutes| deployment.run("1", 1, minutes)), [0, 1, 0, 1]);
}

#[test]
fn a_service_that_runs_for_an_interval_needs_no_note() {
    let mut schedule = Schedule::new("1", [], None, Duration::from_secs(1));
    let due: Vec<_> = (1..=40).filter(|_| schedule.advance(Timestamp(0), None).1).collect();
    assert_eq!(due, [20, 40]);
}

#[test]
fn the_note_of_format_1_is_read_by_services_with_the_same_stores() {
    let [a, b] = ["a", "b"].map(|name| StoreName::new(name).unwrap());
    let of = |stores: &[&StoreName]| Schedule::new("1", stores.iter().copied(), None, HOUR);
    assert_eq!(of(&[&a, &b]).key(), of(&[&b, &a]).key());
    assert_ne!(of(&[&a, &b]).key(), of(&[&a]).key());
    let note = r#"{"release":"1","total":{"secs":3595,"nanos":0},"at":0}"#;
    assert!(of(&[&a]).advance(Timestamp(0) + HOUR, Some(note)).1);
}

#[test]
fn only_the_default_yields_to_a_longer_retention_and_only_while_that_is_in_use() {
    let note = Some(r#"{"release":"1","total":{"secs":3595,"nanos":0},"at":0}"#);
    let now = Timestamp(0) + HOUR;
    let roles = [Some(HOUR), Some(DEFAULT_AGE), Some(DEFAULT_AGE * 2), None].map(|age| {
        let mut schedule = Schedule::new("1", [], age, HOUR);
        assert!(!schedule.must_ask(now, None));
        (schedule.must_ask(now, note), schedule.announce(now))
    });
    let announces = (false, Some("3600000000".to_owned()));
    assert_eq!(roles, [(false, None), (true, None), announces.clone(), announces]);
    let forbids = |at| forbids_notes(at, Some("3600000000"));
    assert_eq!([now, now + DEFAULT_AGE].map(forbids), [true, false]);
    assert!(!forbids_notes(now, None));
}

#[test]
fn a_longer_retention_stays_in_force_whatever_its_interval() {
    for interval in [HOUR / 60, HOUR, DEFAULT_AGE, DEFAULT_AGE * 12] {
        let (mut schedule, mut note) = (Schedule::new("1", [], None, interval), None);
        for now in (0..2 * 31 * 24).map(|hours| Timestamp(0) + HOUR * hours) {
            note = schedule.announce(now).or(note);
            assert_eq!(schedule.announce(now + HOUR / 2), None);
            schedule.advance(now, None);
            assert!(forbids_notes(now, note.as_deref()), "{interval:?} at {now:?}");
        }
    }
}
