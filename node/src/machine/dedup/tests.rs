use flotilla_model::record::Key;
use flotilla_model::schema::Strategy;

use super::*;

fn id(client: u64, serial: u64) -> RequestId {
    RequestId::new(client, serial)
}

#[test]
fn repeated_request_returns_first_reply() {
    let mut window = DedupWindow::default();
    window.record(id(1, 6), 10, 3.into());
    window.record(id(1, 5), 11, 4.into());
    assert_eq!(window.reply_to(id(1, 6)), Some(Reply::Written { affected: 3, inserted: 0, log_index: 10 }));
    assert_eq!(window.reply_to(id(1, 5)), Some(Reply::Written { affected: 4, inserted: 0, log_index: 11 }));
    assert_eq!(window.reply_to(id(1, 7)), None);
    assert_eq!(window.reply_to(id(2, 5)), None);
}

#[test]
fn other_write_with_the_same_id_is_rejected() {
    let with_hash = |content_hash: u64| RequestId { content_hash, ..id(1, 6) };
    let mut source = Dedup::default();
    let mut target = Dedup::default();
    source.record(None, with_hash(77), 10, 3);
    for part in source.export_replies(&area_of_tens(&[0])) {
        target.import_replies(5, 20, part);
    }
    for (dedup, window) in [(&source, None), (&target, Some(0))] {
        assert_eq!(
            dedup.find_reply(window, with_hash(78)),
            Some(Reply::Rejected(Rejection::ReusedId { client: 1, serial: 6 }))
        );
        for retry in [with_hash(77), with_hash(0)] {
            assert!(matches!(dedup.find_reply(window, retry), Some(Reply::Written { affected: 3, .. })));
        }
    }
}

#[test]
fn evicted_serial_is_rejected() {
    let mut window = DedupWindow::default();
    for serial in 1..=REQUESTS_PER_CLIENT_MAX as u64 + 2 {
        window.record(id(1, serial), serial, 1.into());
    }
    assert_eq!(
        window.reply_to(id(1, 2)),
        Some(Reply::Rejected(Rejection::TooOld { serial: 2, forgotten: 2 }))
    );
    assert!(matches!(window.reply_to(id(1, 3)), Some(Reply::Written { .. })));
}

#[test]
fn longest_inactive_client_is_evicted() {
    let mut window = DedupWindow::default();
    for client in 0..CLIENTS_MAX as u64 + 10 {
        window.record(id(client, 1), client + 1, 1.into());
    }
    assert_eq!(window.clients.len(), CLIENTS_MAX);
    assert_eq!(window.by_index.len(), CLIENTS_MAX);
    assert_eq!(window.reply_to(id(9, 1)), None);
    assert!(window.reply_to(id(10, 1)).is_some());
}

fn key(number: u64) -> Vec<u8> {
    Key::Number(number).to_bytes()
}

/// Returns the area of these slots. Slot 0 contains the keys below 10, slot 1 the other keys below 20, and so
/// on.
fn area_of_tens(slots: &[usize]) -> KeySet {
    let splits = vec![10.into(), 20.into(), 30.into()];
    KeySet::of(&Strategy::Range { splits }, slots.iter().copied())
}

#[test]
fn replies_move_with_their_keys() {
    let mut source = Dedup::default();
    let mut target = Dedup::default();
    source.record(None, id(1, 1), 50, 4);
    target.record(None, id(1, 1), 7, 2);
    target.record(None, id(1, 2), 8, 2);
    for part in source.export_replies(&area_of_tens(&[1])) {
        target.import_replies(3, 9, part.clone());
        target.import_replies(3, 9, part);
    }
    let own = target.window_id(&key(25));
    let received = target.window_id(&key(15));
    assert_eq!((own, received), (None, Some(0)));
    assert_eq!(
        target.find_reply(received, id(1, 1)),
        Some(Reply::Written { affected: 4, inserted: 0, log_index: 9 })
    );
    assert_eq!(target.find_reply(received, id(1, 2)), None, "the source partition did not receive it");
    assert_eq!(
        target.find_reply(own, id(1, 2)),
        Some(Reply::Written { affected: 2, inserted: 0, log_index: 8 })
    );
    assert_eq!(target.window_ids(None).collect::<Vec<_>>(), [None, Some(0)]);
    assert_eq!(target.window_ids(Some(3)).collect::<Vec<_>>(), [None]);
}

#[test]
fn area_with_several_origins_keeps_all_replies() {
    let first = Dedup::default();
    let mut second = Dedup::default();
    let mut third = Dedup::default();
    second.record(None, id(1, 1), 5, 1);
    first.export_replies(&area_of_tens(&[1])).into_iter().for_each(|part| second.import_replies(1, 6, part));
    second.record(Some(0), id(1, 2), 7, 1);
    second
        .export_replies(&area_of_tens(&[1, 2]))
        .into_iter()
        .for_each(|part| third.import_replies(2, 3, part));
    let a = third.window_id(&key(15));
    let b = third.window_id(&key(25));
    assert!(a.is_some() && b.is_some() && a != b);
    assert!(third.find_reply(a, id(1, 2)).is_some() && third.find_reply(a, id(1, 1)).is_none());
    assert!(third.find_reply(b, id(1, 1)).is_some() && third.find_reply(b, id(1, 2)).is_none());
    third.remove_area(&area_of_tens(&[1]));
    assert_eq!(third.window_id(&key(15)), None);
    assert!(third.window_id(&key(25)).is_some());
    third.remove_move(2);
    assert_eq!(third.window_id(&key(25)), None);
}

/// Returns the number of changes that a partition reports for a request by filter.
fn reported_count(dedup: &Dedup, request: RequestId) -> u64 {
    let count = |window| match dedup.find_reply(window, request) {
        Some(Reply::Written { affected, log_index, .. }) if dedup.is_applied_here(window, log_index) => {
            affected
        }
        _ => 0,
    };
    dedup.window_ids(None).map(count).sum()
}

#[test]
fn filter_requests_are_counted_where_applied() {
    let mut first = Dedup::default();
    let mut second = Dedup::default();
    let mut third = Dedup::default();
    first.record(None, id(1, 1), 50, 4);
    first
        .export_replies(&area_of_tens(&[1, 2]))
        .into_iter()
        .for_each(|part| second.import_replies(1, 6, part));
    second.record(None, id(1, 1), 7, 2);
    assert_eq!(
        (reported_count(&first, id(1, 1)), reported_count(&second, id(1, 1))),
        (4, 2),
        "transferred replies are not counted"
    );
    for window in [None, Some(0)] {
        second.record(window, id(1, 2), 8, 3);
    }
    assert_eq!(reported_count(&second, id(1, 2)), 6);
    // Moves one part of the piece to another partition, and then the rest. Changes made here are still
    // counted here, once.
    for (n, slot) in (2..).zip([1, 2]) {
        second
            .export_replies(&area_of_tens(&[slot]))
            .into_iter()
            .for_each(|part| third.import_replies(n, n, part));
        second.remove_area(&area_of_tens(&[slot]));
        assert_eq!((reported_count(&second, id(1, 2)), reported_count(&third, id(1, 2))), (6, 0));
        assert_eq!((reported_count(&second, id(1, 1)), reported_count(&third, id(1, 1))), (2, 0));
    }
    assert!(second.pieces.is_empty() && third.pieces.len() == 2);
}
