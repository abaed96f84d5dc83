use flotilla_proto::v1;
use prost::Message;

use super::*;

fn decoded_bytes(method: &str, message: &[u8]) -> Result<usize, Violation> {
    FLOTILLA_LAYOUTS.method(&format!("/flotilla.v1.{method}")).unwrap().decoded_bytes(message)
}

/// Compares the computed size with the allocations of the decoder. `copies` counts the decoded message and
/// the server's copies.
fn check_estimate<M: Message + Default>(method: &str, message: M, copies: u64) {
    let encoded = message.encode_to_vec();
    let mut decoded = None;
    let allocations = allocation_counter::measure(|| decoded = Some(M::decode(&*encoded).unwrap()));
    let allocated = allocations.bytes_current as u64 * copies;
    let computed = decoded_bytes(method, &encoded).unwrap() as u64;
    assert!(
        allocated <= computed && computed <= allocated * 3 / 2,
        "{method}: {computed} for {allocated} bytes"
    );
}

fn filter(kind: v1::filter::Kind) -> v1::Filter {
    v1::Filter { kind: Some(kind) }
}

#[test]
fn computed_size_is_slightly_above_the_allocations() {
    let searches = vec![v1::SearchRequest::default(); 1_000];
    check_estimate("Search/SearchBatch", v1::SearchBatchRequest { searches }, 1);
    let keys = vec![v1::Key { kind: Some(v1::key::Kind::Text("key".into())) }; 700];
    check_estimate("Records/Get", v1::GetRequest { keys, ..Default::default() }, 1);
    let negated = filter(v1::filter::Kind::Not(Box::default()));
    let all = filter(v1::filter::Kind::All(v1::filter::List { filters: vec![negated; 500] }));
    check_estimate("Records/Count", v1::CountRequest { filter: Some(all), ..Default::default() }, 2);
    for entries in [1, 11, 3_000] {
        let aggregations = (0..entries).map(|n| (n.to_string(), v1::Aggregation::default())).collect();
        check_estimate("Records/Aggregate", v1::AggregateRequest { aggregations, ..Default::default() }, 2);
    }
}

#[test]
fn dense_message_is_rejected_with_its_field() {
    let error = decoded_bytes("Search/SearchBatch", &[0x0a, 0].repeat(1 << 19)).unwrap_err();
    assert_eq!(error.field, "SearchBatchRequest.searches");
}

/// Encodes `content` within fields of these numbers, from the outermost to the innermost.
fn nested(numbers: &[u32], content: Vec<u8>) -> Vec<u8> {
    numbers.iter().rfold(content, |content, number| {
        let mut message = Vec::new();
        prost::encoding::bytes::encode(*number, &content, &mut message);
        message
    })
}

#[test]
fn only_payloads_within_their_limits_are_exempt() {
    // The value of an entry: a list of maps with one entry each.
    let maps = |count| nested(&[2, 6], nested(&[1, 7, 1], Vec::new()).repeat(count));
    let upsert = |count| decoded_bytes("Records/Upsert", &nested(&[2, 3], maps(count)));
    assert!(upsert(PAYLOAD_BYTES_MAX / 3).unwrap() > 200 << 20);
    assert!(upsert(PAYLOAD_BYTES_MAX / 2).is_err());
    let patch =
        |count| decoded_bytes("Records/Patch", &nested(&[2], nested(&[1, 2], maps(100)).repeat(count)));
    assert!(patch(BATCH_MAX).unwrap() > 100 << 20);
    assert!(patch(2 * BATCH_MAX).is_err());
}

#[test]
fn unknown_fields_do_not_hide_the_following_ones() {
    // A group with the number 15, which contains a number.
    let message = [&[0x7b, 0x08, 1, 0x7c], &*[0x0a, 0].repeat(1 << 19)].concat();
    assert_eq!(
        decoded_bytes("Search/SearchBatch", &message).unwrap_err().field,
        "SearchBatchRequest.searches"
    );
}

#[test]
fn field_that_exceeds_its_message_is_rejected() {
    // The decoder would read the filter beyond the end of the search, and fail only afterwards.
    let message = [0x0a, 2, 0x2a, 4, 0, 0, 0, 0];
    assert_eq!(decoded_bytes("Search/SearchBatch", &message).unwrap_err().field, "message");
}
