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
fn the_age_of_a_journal_is_the_last_configured_one_and_at_least_the_default() {
    let year = Some(DEFAULT_AGE * 12);
    for (configured, used) in [(Some(HOUR), Some(DEFAULT_AGE)), (year, year), (None, None)] {
        assert_eq!(age_of_journal(Some(&age_note(configured)), Some("")), used);
    }
    assert_eq!(age_of_journal(Some("31104000000000"), None), year);
    assert_eq!(age_of_journal(None, None), Some(DEFAULT_AGE));
    assert_eq!(age_of_journal(Some("1"), Some("3600000000")), None);
}

#[test]
fn a_store_clears_itself_only_if_every_service_has_noted_that() {
    let notes = [
        ("known clearing optional my rows", "my rows"),
        ("known clearing optional facts", "facts"),
        ("known clearing required facts", "facts"),
        ("known clearing required mail", "mail"),
    ];
    let notes = notes.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let rows = StoreName::new("my rows").unwrap();
    assert_eq!(clearing_note(&rows, false), notes[0]);
    assert_eq!(self_clearing(&notes), [rows].into());
}
