//! Tests multi-megabyte requests mixed with short ones.

use super::*;
use crate::model::request::CoordinationRequest;
use crate::model::value::Value;

pub(super) fn long_begin(client: &Client, name: &str) -> Record {
    let Record::Begin { request, owner, epoch, locks, .. } = begin(&*client.journal, name) else {
        panic!("a begin is a begin");
    };
    let metadata = Value::Map(vec![("text".into(), Value::Text("x".repeat(2 << 20).into()))]);
    let request = Arc::new(CoordinationRequest { metadata, ..(*request).clone() });
    Record::Begin { request, owner, epoch, locks, stores: Vec::new() }
}

#[test]
fn a_long_request_is_recorded_as_others_are_and_holds_up_none() {
    let (_folder, path) = folder();
    let client = Client::open(&path);
    client.whole("first", 1, Decision::Commit);
    for round in 0..crate::base::seed::sized(1, 3) {
        let (long, short) = (format!("long{round}"), format!("short{round}"));
        let begins = [long_begin(&client, &long), begin(&*client.journal, &short)];
        let appends = [long.clone(), short].into_iter().zip(begins).zip([10, 11]);
        let mut batch: Vec<_> =
            appends.map(|((name, record), at)| forced(&name, at, record)).collect();
        let tokens: Vec<_> = batch.iter().map(|append| append.token).collect();
        client.journal.append(&mut batch);
        let answers = [client.answer(), client.answer()];
        assert!(answers.iter().all(|(_, answer)| matches!(answer, Answer::Recorded)));
        assert!(tokens.iter().all(|token| answers.iter().any(|(answered, _)| answered == token)));
        let again = client.put(forced(&long, 12, long_begin(&client, &long)));
        assert!(matches!(again, Answer::Exists(_)), "the first one wins: {again:?}");
        for record in [decide(Decision::Commit), end(Decision::Commit)] {
            assert!(matches!(client.put(forced(&long, 13, record)), Answer::Recorded));
        }
    }
    // Another process finds them in the log, and later processes find them in the tables.
    let other = Client::open(&path);
    complete_tables(&other);
    for client in [other, client] {
        for round in 0..crate::base::seed::sized(1, 3) {
            let stored = client.find(&format!("long{round}")).expect("it is there");
            assert_eq!(stored.state, TransactionState::Committed);
            let text = stored.request.metadata.get("text").and_then(Value::as_text);
            assert_eq!(text.map(str::len), Some(2 << 20));
        }
    }
}
