//! Tests the timing of stepping aside, and the choice of the service that gets the work.

use super::*;

/// Runs the machine for these seconds. `response` is the result of each probe, if it has one.
fn run(
    machine: &mut SteppingAside,
    seconds: std::ops::Range<i64>,
    doubted: Dependency,
    response: Option<bool>,
) -> usize {
    let mut probes = 0;
    for second in seconds {
        for dependency in machine.tick(Timestamp(second * 1_000_000), |it| it == doubted) {
            assert_eq!(dependency, doubted);
            probes += 1;
            if let Some(has_succeeded) = response {
                machine.probed(dependency, has_succeeded);
            }
        }
    }
    probes
}

#[test]
fn a_service_steps_aside_after_20_seconds_of_errors_or_silence_and_returns_at_once() {
    for dependency in Dependency::ALL {
        for (response, probes) in [(Some(false), 10), (None, 2)] {
            let mut machine = SteppingAside::default();
            assert_eq!(run(&mut machine, 0..10, dependency, response), probes);
            assert_eq!(machine.reported().count(), 0);
            run(&mut machine, 10..20, dependency, response);
            assert_eq!(machine.reported().collect::<Vec<_>>(), [dependency]);
            assert!(!machine.lacks(dependency));
            run(&mut machine, 20..21, dependency, response);
            assert_eq!(machine.missing().collect::<Vec<_>>(), [dependency]);
            machine.probed(dependency, true);
            assert_eq!(machine.reported().count(), 0);
        }
    }
}

#[test]
fn short_outages_do_not_add_up() {
    let mut machine = SteppingAside::default();
    for start in (0..200).step_by(20) {
        run(&mut machine, start..start + 19, Dependency::Consensus, Some(false));
        assert_eq!(machine.missing().count(), 0);
        run(&mut machine, start + 19..start + 20, Dependency::Consensus, Some(true));
    }
}

#[test]
fn a_suspended_process_does_not_blame_its_dependencies() {
    let mut machine = SteppingAside::default();
    run(&mut machine, 0..1, Dependency::Journal, None);
    run(&mut machine, 600..601, Dependency::Journal, None);
    assert_eq!(machine.reported().count(), 0);
}

#[test]
fn only_a_healthy_service_with_the_same_stores_and_locks_gets_work() {
    let text = r#"{"format":1,"id":"1","process":"web:7","kind":"postgres","label":"x",
        "address":null,"root":null,"space":"1-2-3","is_default":false,
        "stores":{"files":5,"index":null}}"#;
    let own: ServiceRecord = serde_json::from_str(text).unwrap();
    let stores: Vec<StoreName> = own.stores.keys().cloned().collect();
    let relieves = |old: &str, new: &str| {
        let other = text.replace(r#""id":"1""#, r#""id":"2""#).replace(old, new);
        can_relieve(&own, &serde_json::from_str(&other).unwrap(), &stores)
    };
    assert!(relieves("web:7", "web:8"));
    assert!(!relieves(r#""id":"2""#, r#""id":"1""#));
    assert!(!relieves("index", "cache"));
    assert!(!relieves(":5", ":6"));
    assert!(!relieves("1-2-3", "1-2-4"));
    assert!(!relieves("false", r#"false,"lacks":["consensus"]"#));
}
