//! Tests that compare filters on rows in memory with their definition, with the same values and filters as
//! for sealed rows.

use super::*;
use crate::StoredRow;
use crate::growing::GrowingSegment;

fn rows(payloads: &[Payload]) -> Vec<StoredRow> {
    let row = |(row, payload): (u64, Result<Bytes, Fault>)| StoredRow {
        version: 0,
        key: Key::Number(row).to_bytes(),
        vectors: vec![],
        payload: payload.unwrap(),
    };
    (0..).zip(encoded(payloads)).map(row).collect()
}

proptest! {
    #![proptest_config(config(flotilla_tests::size::default_or_long(100, 400)))]

    #[test]
    fn growing_rows_match_filter_definition(
        payloads in prop::collection::vec(payload(), 0..30),
        filters in prop::collection::vec(filter(), 1..24),
        batch in 1_usize..12,
    ) {
        let mut growing = GrowingSegment::default();
        let spec = spec(declared());
        // Rows arrive in batches, like commands; every filter runs again after each batch.
        let rows = rows(&payloads);
        for (number, batch) in rows.chunks(batch).enumerate() {
            growing.append(number as u64 + 1, batch, &[]);
            let view = growing.chunks().bind(number as u64 + 1, growing.live(), [].into());
            for filter in &filters {
                let Ok(filter) = CompiledFilter::new(filter, &spec) else { continue };
                let found: Vec<u32> = view.matching(&filter).unwrap().iter().collect();
                prop_assert_eq!(found, naive(&filter, &payloads[..view.rows() as usize]), "{:?}", filter);
            }
        }
    }
}
