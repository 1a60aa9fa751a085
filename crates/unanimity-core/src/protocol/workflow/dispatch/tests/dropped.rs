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
        list.log.messages.push(Arc::new(Message { id, sent_at: list.now, body, lender: None }));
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

#[test]
fn one_item_stands_for_the_oldest_of_too_many() {
    let mut list = Driver::start(&queue_id("unanimity.keys unanimity.dropped"), Timestamp(0));
    for number in 0..12_000_i64 {
        let body = MessageBody::Value { topic: "dropped".into(), value: "why".into() };
        let id = number.to_string().into();
        list.log.messages.push(Arc::new(Message {
            id,
            sent_at: Timestamp(number),
            body,
            lender: None,
        }));
    }
    let items = dropped_in(&list.log);
    assert!((9_000..=10_000).contains(&items.len()));
    assert_eq!(items[0].id, "unanimity.dropped//older");
    assert!(items.iter().map(|it| it.sent_at.0).eq(items[0].sent_at.0..12_000));
}
