//! Tests which requests the notes of a journal exclude.

use super::*;

#[test]
fn the_notes_of_format_1_exclude_only_the_time_of_another_store() {
    let keys = ["known store 10 5/ my rows", "known store 20 3/ my rows", "known store 1 4/ x"];
    let store = StoreName::new("my rows").unwrap();
    assert_eq!(
        note_key(&store, &identity(Some(Timestamp(5)), None).unwrap(), Timestamp(10)),
        keys[0]
    );
    let excluded = |identity| {
        let first = FirstUse::of(&store, identity, keys.into_iter());
        [9, 10, 19, 20].map(|at| first.is_after(Timestamp(at)))
    };
    assert_eq!(excluded("3/"), [false, true, true, false]);
    assert_eq!(excluded("5/"), [false; 4]);
    assert_eq!(excluded("/ab"), [false; 4]);
}
