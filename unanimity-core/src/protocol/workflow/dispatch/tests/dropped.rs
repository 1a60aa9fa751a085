//! Compares the list of dropped work with a set.

use std::collections::BTreeSet;

use super::*;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::queue_id;

#[test]
fn dropped_work_is_listed_until_it_is_dismissed_across_restarts_and_snapshots() {
    let mut random = Random(7);
    let mut list = Driver::start(&queue_id("unanimity.keys unanimity.dropped"), Timestamp(0));
    let mut model = BTreeSet::new();
    for _ in 0..1_000 {
        let id = Text::from(format!("payment-{}", random.below(20)));
        // These names are a stored format.
        let topic = random.pick(&["dropped", "dismissed"]);
        crate::protocol::include(&mut model, id.clone(), topic == "dropped");
        let body = MessageBody::Value { topic: topic.into(), value: "why".into() };
        list.log.messages.push(Arc::new(Message { id, sent_at: list.now, body }));
        list.log.summary.messages += 1;
        match random.below(10) {
            0 => list.restart(),
            1..8 => list.step(Input::Run(RunInput::Notified(list.log.summary.messages))),
            _ => {}
        }
        assert!(dropped_in(&list.log).iter().map(|it| &it.id).eq(&model));
    }
    assert!(list.log.messages.len() < 100);
}
