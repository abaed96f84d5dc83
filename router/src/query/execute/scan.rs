//! The source that returns records in the order of a field or of their keys.

use flotilla_model::query::{Candidate, ScanOrder};
use flotilla_proto::convert::{decode_key, decode_version, scan_to_wire};
use flotilla_proto::shard;

use super::execution::Execution;
use super::node_search::RecordScope;
use super::views::{Interruption, invalid_response};
use crate::nodes::merge::{self, FetchedRecords, PageCapacity, PageStatus};
use crate::records::read::scan::{RecordPosition, check_page, starting_after};

/// Returns the first `count` records of the scope behind `position`, all with the score 1. Moves `position`
/// to the last one.
pub(super) async fn next_records(
    execution: &mut Execution<'_>,
    order: &ScanOrder,
    scope: &RecordScope,
    count: usize,
    position: &mut Option<RecordPosition>,
) -> Result<Vec<Candidate>, Interruption> {
    let has_positions = !order.is_by_key();
    let partitions = 0..execution.views.partition_count();
    let mut runs: Vec<FetchedRecords<RecordPosition, Candidate>> = partitions
        .map(|partition| FetchedRecords { more: scope.includes(partition), ..Default::default() })
        .collect();
    let mut page = Vec::new();
    let mut capacity = PageCapacity { records: count, bytes: usize::MAX };
    while merge::page(&mut runs, &mut page, &mut capacity, |_| 0) == PageStatus::NeedsMore {
        let last = page.last().map(|(position, _)| position).or(position.as_ref());
        // An even share of the remaining records, with a reserve.
        let limit = (2 * capacity.records.div_ceil(runs.len()) + 8).min(capacity.records);
        let called =
            (0..runs.len()).filter(|partition| runs[*partition].records.is_empty() && runs[*partition].more);
        let requests: Vec<_> = called.map(|partition| (partition, partition)).collect();
        let responses = execution.views.call("scan", &requests, |partition, view, shard, call| {
            let shared_filter = scope.filter_for(*partition);
            let request =
                shard::ScanRequest { shared_filter, limit: limit as u32, view, ..scan_to_wire(order) };
            shard.scan(call, starting_after(request, last))
        });
        let responses = responses.await?;
        for (&(partition, _), response) in requests.iter().zip(responses) {
            let run =
                check_page(response.unwrap_or_default(), last, has_positions).map_err(invalid_response)?;
            runs[partition].more = run.more;
            for (position, record) in run.records {
                let key = decode_key("record", &record).map_err(invalid_response)?;
                let version = decode_version("record", &record).map_err(invalid_response)?;
                runs[partition]
                    .records
                    .push_back((position, Candidate { key, score: 1.0, version, partition }));
            }
        }
    }
    let (mut positions, records): (Vec<_>, _) = page.into_iter().unzip();
    *position = positions.pop().or(position.take());
    Ok(records)
}
