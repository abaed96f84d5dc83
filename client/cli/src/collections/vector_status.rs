//! Formats the recall and the indexes of a vector for `flotilla collections describe`.

use flotilla_proto::v1::{Recall, VectorStatus};
use serde_json::json;

use crate::output;

/// Describes the target and the measurement. `is_default` means that the collection sets no target for the
/// vector.
pub(super) fn format_recall(status: &VectorStatus, is_default: bool) -> String {
    let recall = status.recall.unwrap_or_default();
    let origin = if is_default { " (default for this size)" } else { "" };
    let alarm = if status.below_target.is_empty() { "" } else { ", BELOW TARGET" };
    format!("target {}{origin}, {}{alarm}", recall.target, format_measurement(&recall))
}

fn format_measurement(recall: &Recall) -> String {
    let Some(measured) = recall.measured else { return "not measured yet".to_owned() };
    format!("measured {measured:.3} in {}", output::counted(recall.samples, "sample"))
}

/// Returns a warning with a remedy, if the recall is below the target in any partition.
pub(super) fn warning(collection: &str, vector: &str, status: &VectorStatus) -> Option<String> {
    let partitions = status.below_target.iter();
    let (partition, lowest) = partitions.min_by(|(_, a), (_, b)| a.measured().total_cmp(&b.measured()))?;
    let place = match status.below_target.len() {
        1 => format!("partition {partition}"),
        count => format!("{count} partitions, most in partition {partition}"),
    };
    Some(format!(
        "the recall of vector `{vector}` is below its target of {} in {place}: {}. Searches miss some of the nearest records. Raise \
         their effort with `flotilla collections update {collection} --ef-search {vector}:N`, or accept less with `--target-recall \
         {vector}:SHARE`",
        lowest.target,
        format_measurement(lowest)
    ))
}

/// Describes the size of each kind of index.
pub(super) fn format_indexes(status: &VectorStatus) -> String {
    let kinds = status.indexes.iter().map(|(kind, size)| {
        format!("{kind} of {}, {} bytes", output::counted(size.vectors, "vector"), size.disk_bytes)
    });
    let kinds: Vec<String> = kinds.collect();
    if kinds.is_empty() { "none yet: searches scan all vectors".to_owned() } else { kinds.join("; ") }
}

pub(super) fn to_json(status: &VectorStatus) -> serde_json::Value {
    let below_target = status.below_target.iter().map(|(partition, recall)| {
        let mut document = recall_json(recall);
        document["partition"] = json!(partition);
        document
    });
    let indexes = status
        .indexes
        .iter()
        .map(|(kind, size)| (kind, json!({"vectors": size.vectors, "disk_bytes": size.disk_bytes})));
    json!({
        "recall": recall_json(&status.recall.unwrap_or_default()),
        "below_target": below_target.collect::<Vec<_>>(),
        "indexes": indexes.collect::<serde_json::Value>(),
    })
}

fn recall_json(recall: &Recall) -> serde_json::Value {
    json!({"target": share_json(recall.target), "measured": recall.measured.map(share_json), "samples": recall.samples})
}

/// Converts a share with its shortest decimals: `json!` would print 0.95 as 0.949999988079071.
pub(super) fn share_json(share: f32) -> serde_json::Value {
    json!(share.to_string().parse::<f64>().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_names_the_worst_partition() {
        let recall = |measured| Recall { target: 0.95, measured: Some(measured), samples: 40 };
        let mut status = VectorStatus { recall: Some(recall(0.94)), ..Default::default() };
        assert_eq!(format_recall(&status, false), "target 0.95, measured 0.940 in 40 samples");
        assert_eq!(warning("docs", "text", &status), None, "the server decides, because of sampling noise");
        status.below_target = [(3, recall(0.8)), (5, recall(0.7))].into();
        assert!(format_recall(&status, true).ends_with("BELOW TARGET"));
        let text = warning("docs", "text", &status).unwrap();
        assert!(text.contains("0.95 in 2 partitions, most in partition 5: measured 0.700"), "{text}");
        let first = json!({"partition": 3, "target": 0.95, "measured": 0.8, "samples": 40});
        assert_eq!(to_json(&status)["below_target"][0], first);
    }
}
