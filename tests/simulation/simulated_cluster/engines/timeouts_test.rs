//! What a caller is told when the journal confirms a record later than the caller's timeout.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::base::reply::Reply;
use crate::engine::Options;
use crate::engine::operator::open_work::OpenWork;
use crate::model::outcome::{CoordinationResult, OutcomeKind};

use super::clients::Told;
use super::scripts_test::{MOMENT, script};
use super::work::{Kind, Work};
use super::world::World;

const HOUR: Duration = Duration::from_secs(3_600);

/// A transaction without locks, whose caller waits for 300 ms.
fn impatient() -> Work {
    Work { consistency: "session", timeout_seconds: 0.3, ..Work::new("late", Kind::Transaction) }
}

impl World {
    fn start_with(&mut self, configure: impl FnOnce(&mut Options)) {
        configure(&mut self.options);
        self.start(0);
        self.run_for(MOMENT);
    }

    /// Submits a transaction, and stalls the journal before the decision is recorded.
    fn stall_decision(&mut self, work: &Work) -> Told<CoordinationResult> {
        let result = self.submit(0, work);
        self.run_until("the votes", |it| it.servers.iter().all(|it| !it.prepared().is_empty()));
        self.stall(0, true);
        result
    }

    fn assert_unconfirmed(&mut self, result: &Told<CoordinationResult>) {
        let outcome = self.answer(result).unwrap().outcome;
        let expected = (OutcomeKind::Unknown, Some("journal.unconfirmed"));
        assert_eq!((outcome.kind, outcome.code.as_deref()), expected);
    }

    fn open_work(&mut self, age: Duration) -> OpenWork {
        let (sender, answer) = mpsc::channel();
        let reply = Reply::new(move |open| drop(sender.send(open)));
        self.process(0).call(|engine| engine.open_work(age, reply));
        self.run_for(MOMENT / 4);
        answer.try_recv().expect("it answers without the journal").unwrap()
    }
}

#[test]
fn a_decision_that_is_confirmed_shortly_after_the_timeout_is_reported() {
    script(0, |world| {
        world.start_with(|options| options.confirm_wait = HOUR);
        let result = world.stall_decision(&impatient());
        world.run_for(MOMENT * 4);
        assert!(result.get().is_none());
        world.stall(0, false);
        assert_eq!(world.kind_of(&result), OutcomeKind::Committed);
    });
}

#[test]
fn an_unconfirmed_abort_is_not_in_doubt_before_the_timeout() {
    script(0, |world| {
        world.start_with(|options| {
            options.prepare_timeout = MOMENT;
            (options.abort_wait, options.confirm_wait) = (Duration::ZERO, Duration::ZERO);
        });
        world.servers[0].is_slow.set(true);
        let result = world.submit(0, &Work { timeout_seconds: 3_600.0, ..impatient() });
        world.run_for(MOMENT / 2);
        world.stall(0, true);
        world.run_for(MOMENT * 3);
        assert!(result.get().is_none());
        world.servers[0].is_slow.set(false);
        world.stall(0, false);
        assert_eq!(world.kind_of(&result), OutcomeKind::Aborted);
    });
}

#[test]
fn an_unconfirmed_decision_is_in_doubt_until_it_is_confirmed() {
    script(0, |world| {
        world.start_with(|options| options.confirm_wait = Duration::ZERO);
        let work = impatient();
        let result = world.stall_decision(&work);
        world.assert_unconfirmed(&result);
        let open = world.open_work(Duration::ZERO);
        assert_eq!((open.in_doubt.count, open.in_doubt.ids[0].as_str()), (1, "late"));
        assert!(open.in_doubt.oldest >= MOMENT, "{:?}", open.in_doubt);
        assert_eq!((open.undelivered.count, open.parked.count), (0, 0));
        assert_eq!(world.open_work(HOUR), OpenWork::default(), "it is too young");
        let end = world.wait_for(0, &work.id);
        world.stall(0, false);
        assert_eq!(world.kind_of(&end), OutcomeKind::Committed);
        assert_eq!(world.open_work(Duration::ZERO).in_doubt.count, 0);
    });
}

#[test]
fn an_unconfirmed_begin_is_in_doubt_at_the_timeout_and_aborts_later() {
    script(0, |world| {
        world.start_with(|options| options.confirm_wait = Duration::ZERO);
        world.stall(0, true);
        let work = impatient();
        let result = world.submit(0, &work);
        world.assert_unconfirmed(&result);
        let end = world.wait_for(0, &work.id);
        world.stall(0, false);
        assert_eq!(world.kind_of(&end), OutcomeKind::Aborted);
    });
}

#[test]
fn a_repeated_request_is_in_doubt_after_its_timeout_if_the_journal_cannot_be_read() {
    for do_reads_fail in [false, true] {
        script(2, move |world| {
            let work = Work { timeout_seconds: 1.0, ..impatient() };
            world.stall_decision(&work);
            let repeated = world.submit(1, &work);
            world.run_for(MOMENT);
            let node = Arc::clone(&world.process(1).node);
            let fault = if do_reads_fail { &node.is_cut_off } else { &node.holds_reads };
            fault.set(true);
            world.run_for(Duration::from_secs(4));
            assert!(repeated.get().is_some(), "it waits for the journal");
            world.assert_unconfirmed(&repeated);
            fault.set(false);
            world.stall(0, false);
        });
    }
}
