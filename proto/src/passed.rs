//! The services `Records` and `Search` with encoded records, for components that forward records without
//! decoding them.
//!
//! The methods and the wire format are the same as in [`v1::records_server`] and [`v1::search_server`]. The
//! messages contain [`Bytes`] instead of [`Record`](v1::Record).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

use crate::v1;

#[allow(dead_code, missing_docs, clippy::all)]
mod generated {
    include!("generated/passing/flotilla.v1.rs");
}

pub use generated::{records_client, records_server, search_server};

/// [`v1::UpsertRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct UpsertRequest {
    /// Name of the collection.
    #[prost(string, tag = "1")]
    pub collection: String,
    /// Encoded records to write.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub records: Vec<Bytes>,
    /// Id of the request, for retries.
    #[prost(message, optional, tag = "3")]
    pub request: Option<v1::RequestId>,
    /// Condition for writing a record.
    #[prost(enumeration = "v1::WriteMode", tag = "4")]
    pub mode: i32,
    /// Time to live in milliseconds for records without an expiry time; 0: none.
    #[prost(uint64, tag = "5")]
    pub ttl_ms: u64,
    /// An existing record is replaced only if it matches.
    #[prost(message, optional, tag = "6")]
    pub condition: Option<v1::Filter>,
    /// The term of a sync's runner; 0: none.
    #[prost(uint64, tag = "7")]
    pub sync_term: u64,
    /// The step of an undo; 0: none.
    #[prost(uint64, tag = "8")]
    pub undo_step: u64,
    /// Whether to leave the derived vectors to the background fill.
    #[prost(bool, tag = "9")]
    pub defer_embedding: bool,
    /// Instead of records: messages of an Arrow IPC stream.
    #[prost(bytes = "bytes", tag = "10")]
    pub table: Bytes,
}

/// [`v1::ReplaceRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplaceRequest {
    /// Name of the collection.
    #[prost(string, tag = "1")]
    pub collection: String,
    /// Selects the records to replace.
    #[prost(message, optional, tag = "2")]
    pub filter: Option<v1::Filter>,
    /// Id of the request, for retries.
    #[prost(message, optional, tag = "3")]
    pub request: Option<v1::RequestId>,
    /// Encoded new records.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub records: Vec<Bytes>,
    /// Instead of records: messages of an Arrow IPC stream.
    #[prost(bytes = "bytes", tag = "5")]
    pub table: Bytes,
}

/// [`v1::GetResponse`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct GetResponse {
    /// The encoded records that exist, in the order of the requested keys.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub records: Vec<Bytes>,
    /// The partitions that answered.
    #[prost(message, optional, tag = "2")]
    pub coverage: Option<v1::Coverage>,
}

/// [`v1::ScanResponse`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScanResponse {
    /// The encoded records of the page.
    pub records: Vec<Bytes>,
    /// Token for the next page; empty: this is the last page.
    pub next: String,
    /// The partitions that answered.
    pub coverage: Option<v1::Coverage>,
    /// Whether this page or an earlier one shows a partition in another state than the first page.
    pub state_changed: bool,
    /// Instead of records: messages of an Arrow IPC stream.
    pub table: Bytes,
}

/// Implemented by hand, because a page can contain thousands of records. The derived code would clone each
/// `Bytes` to copy it.
impl prost::Message for ScanResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        for item in &self.records {
            match u8::try_from(item.len()) {
                Ok(short @ ..0x80) => buf.put_slice(&[1 << 3 | WireType::LengthDelimited as u8, short]),
                _ => {
                    encoding::encode_key(1, WireType::LengthDelimited, buf);
                    encoding::encode_varint(item.len() as u64, buf);
                }
            }
            buf.put_slice(item);
        }
        if !self.next.is_empty() {
            encoding::string::encode(2, &self.next, buf);
        }
        if let Some(coverage) = &self.coverage {
            encoding::message::encode(3, coverage, buf);
        }
        if self.state_changed {
            encoding::bool::encode(4, &self.state_changed, buf);
        }
        if !self.table.is_empty() {
            encoding::bytes::encode(5, &self.table, buf);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        kind: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            1 => encoding::bytes::merge_repeated(kind, &mut self.records, buf, context),
            2 => encoding::string::merge(kind, &mut self.next, buf, context),
            3 => encoding::message::merge(kind, self.coverage.get_or_insert_default(), buf, context),
            4 => encoding::bool::merge(kind, &mut self.state_changed, buf, context),
            5 => encoding::bytes::merge(kind, &mut self.table, buf, context),
            _ => encoding::skip_field(kind, tag, buf, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let next = if self.next.is_empty() { 0 } else { encoding::string::encoded_len(2, &self.next) };
        let coverage =
            self.coverage.as_ref().map_or(0, |coverage| encoding::message::encoded_len(3, coverage));
        let state_changed = if self.state_changed { encoding::bool::encoded_len(4, &true) } else { 0 };
        let table = if self.table.is_empty() { 0 } else { encoding::bytes::encoded_len(5, &self.table) };
        encoding::bytes::encoded_len_repeated(1, &self.records) + next + coverage + state_changed + table
    }

    fn clear(&mut self) {
        *self = ScanResponse::default();
    }
}

/// [`v1::Hit`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Hit {
    /// The encoded record.
    #[prost(bytes = "bytes", tag = "1")]
    pub record: Bytes,
    /// The score; larger is better.
    #[prost(float, tag = "2")]
    pub score: f32,
    /// Passages that contain the words found.
    #[prost(string, repeated, tag = "3")]
    pub highlights: Vec<String>,
    /// The field of each highlight.
    #[prost(string, repeated, tag = "4")]
    pub highlight_fields: Vec<String>,
    /// The best passages of the derived vector.
    #[prost(message, repeated, tag = "5")]
    pub passages: Vec<v1::Passage>,
    /// The lines that match a pattern.
    #[prost(message, repeated, tag = "6")]
    pub lines: Vec<v1::Line>,
    /// The number of further such lines.
    #[prost(uint32, tag = "7")]
    pub more_lines: u32,
}

/// [`v1::Group`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct HitGroup {
    /// The common value of the hits.
    #[prost(message, optional, tag = "1")]
    pub value: Option<v1::Value>,
    /// The hits, best first.
    #[prost(message, repeated, tag = "2")]
    pub hits: Vec<Hit>,
}

/// [`v1::SearchResponse`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SearchResponse {
    /// The hits, best first; empty for a grouped search.
    #[prost(message, repeated, tag = "1")]
    pub hits: Vec<Hit>,
    /// The partitions that answered.
    #[prost(message, optional, tag = "2")]
    pub coverage: Option<v1::Coverage>,
    /// The execution plan of each partition.
    #[prost(message, repeated, tag = "3")]
    pub plans: Vec<v1::PartitionPlan>,
    /// The groups, best first.
    #[prost(message, repeated, tag = "4")]
    pub groups: Vec<HitGroup>,
    /// Whether groups or hits may be missing.
    #[prost(bool, tag = "5")]
    pub groups_truncated: bool,
    /// Statistics of the words of a full-text search.
    #[prost(message, optional, tag = "6")]
    pub text_plan: Option<v1::TextPlan>,
    /// Results of the aggregations, by name.
    #[prost(btree_map = "string, message", tag = "7")]
    pub results: BTreeMap<String, v1::AggregationResult>,
    /// The number of all matches.
    #[prost(uint64, optional, tag = "8")]
    pub total: Option<u64>,
    /// Whether the total and the aggregations lack matches.
    #[prost(bool, tag = "9")]
    pub matches_truncated: bool,
    /// The execution of each stage.
    #[prost(message, repeated, tag = "10")]
    pub stages: Vec<v1::StagePlan>,
    /// Only with `explain`.
    #[prost(message, optional, tag = "11")]
    pub cost: Option<v1::RequestCost>,
    /// The corrected query.
    #[prost(string, tag = "12")]
    pub suggestion: String,
}

/// [`v1::SearchBatchResponse`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SearchBatchResponse {
    /// The responses, in the order of the searches.
    #[prost(message, repeated, tag = "1")]
    pub responses: Vec<SearchResponse>,
}

/// [`v1::PipelineResponse`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct PipelineResponse {
    /// The result of the read.
    #[prost(oneof = "Answer", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub answer: Option<Answer>,
    /// The resources that the read has used.
    #[prost(message, optional, tag = "8")]
    pub cost: Option<v1::RequestCost>,
}

/// [`v1::pipeline_response::Response`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Answer {
    /// The read failed.
    #[prost(message, tag = "1")]
    Failure(v1::Failure),
    /// Result of a get.
    #[prost(message, tag = "2")]
    Get(GetResponse),
    /// Result of a scan.
    #[prost(message, tag = "3")]
    Scan(ScanResponse),
    /// Result of a count.
    #[prost(message, tag = "4")]
    Count(v1::CountResponse),
    /// Result of an aggregation.
    #[prost(message, tag = "5")]
    Aggregate(v1::AggregateResponse),
    /// Result of a search.
    #[prost(message, tag = "6")]
    Search(SearchResponse),
    /// Results of several searches.
    #[prost(message, tag = "7")]
    SearchBatch(SearchBatchResponse),
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn coverage() -> Option<v1::Coverage> {
        Some(v1::Coverage { partitions_total: 3, ..Default::default() })
    }

    fn record(number: u64) -> v1::Record {
        let key = Some(v1::Key { kind: Some(v1::key::Kind::Number(number)) });
        v1::Record { key, version: 3 * number, ..Default::default() }
    }

    #[test]
    fn responses_match_the_service_messages() {
        let records: Vec<v1::Record> = [0, 7, 300].map(record).into();
        let bytes: Vec<Bytes> = records.iter().map(|record| record.encode_to_vec().into()).collect();
        let response = GetResponse { records: bytes.clone(), coverage: coverage() };
        let expected = v1::GetResponse { records: records.clone(), coverage: coverage() };
        assert_eq!(v1::GetResponse::decode(&*response.encode_to_vec()).unwrap(), expected);
        assert_eq!(GetResponse::decode(&*expected.encode_to_vec()).unwrap(), response);
        let page = ScanResponse {
            records: bytes,
            next: "x".into(),
            coverage: coverage(),
            state_changed: true,
            table: "t".into(),
        };
        let expected = v1::ScanResponse {
            records,
            next: "x".into(),
            coverage: coverage(),
            state_changed: true,
            table: "t".into(),
        };
        assert_eq!(v1::ScanResponse::decode(&*page.encode_to_vec()).unwrap(), expected);
        assert_eq!(ScanResponse::decode(&*expected.encode_to_vec()).unwrap(), page);
    }

    #[test]
    fn search_responses_match_the_service_messages() {
        let highlights = || vec!["a <em>b</em>".to_owned()];
        let expected_hit = |n| v1::Hit {
            lines: vec![v1::Line { number: 2, ..Default::default() }],
            more_lines: 3,
            passages: vec![v1::Passage { line: 1, ..Default::default() }],
            record: Some(record(n)),
            score: n as f32 - 0.5,
            highlights: highlights(),
            highlight_fields: vec!["t".into()],
        };
        let hit = |n| Hit {
            lines: vec![v1::Line { number: 2, ..Default::default() }],
            more_lines: 3,
            passages: vec![v1::Passage { line: 1, ..Default::default() }],
            record: record(n).encode_to_vec().into(),
            score: n as f32 - 0.5,
            highlights: highlights(),
            highlight_fields: vec!["t".into()],
        };
        let value = || Some(v1::Value { kind: Some(v1::value::Kind::Integer(-4)) });
        let plans = vec![v1::PartitionPlan { partition: 7, ..Default::default() }];
        let stages = vec![v1::StagePlan { hits: 2, ..Default::default() }];
        let cost = Some(v1::RequestCost { bytes_read: 5, ..Default::default() });
        let text_plan = Some(v1::TextPlan { records: 9, ..Default::default() });
        let results = BTreeMap::from([("sum".to_owned(), v1::AggregationResult::default())]);
        let expected = v1::SearchBatchResponse {
            responses: vec![v1::SearchResponse {
                hits: vec![expected_hit(0), expected_hit(300)],
                coverage: coverage(),
                plans: plans.clone(),
                groups: vec![v1::Group { value: value(), hits: vec![expected_hit(1)] }],
                groups_truncated: true,
                text_plan: text_plan.clone(),
                results: results.clone(),
                total: Some(0),
                matches_truncated: true,
                stages: stages.clone(),
                suggestion: "s".into(),
                cost,
            }],
        };
        let response = SearchBatchResponse {
            responses: vec![SearchResponse {
                hits: vec![hit(0), hit(300)],
                coverage: coverage(),
                plans,
                groups: vec![HitGroup { value: value(), hits: vec![hit(1)] }],
                groups_truncated: true,
                text_plan,
                results,
                total: Some(0),
                matches_truncated: true,
                stages,
                suggestion: "s".into(),
                cost,
            }],
        };
        assert_eq!(response.encode_to_vec(), expected.encode_to_vec());
        assert_eq!(SearchBatchResponse::decode(&*expected.encode_to_vec()).unwrap(), response);
    }

    #[test]
    fn requests_match_the_service_messages() {
        let record = v1::Record { version: 3, ..Default::default() };
        let collection = "c".to_owned();
        let records = vec![record];
        let bytes: Vec<Bytes> = records.iter().map(|record| record.encode_to_vec().into()).collect();
        let request = Some(v1::RequestId { client: 1, serial: 2 });
        let mode = v1::WriteMode::IfVersion.into();
        let ttl_ms = 5;
        let condition = Some(v1::Filter::default());
        let expected = v1::UpsertRequest {
            condition: condition.clone(),
            collection: collection.clone(),
            records: records.clone(),
            request,
            mode,
            ttl_ms,
            defer_embedding: false,
            undo_step: 4,
            sync_term: 3,
            table: "t".into(),
        };
        let decoded = UpsertRequest::decode(&*expected.encode_to_vec()).unwrap();
        let decoded_records = bytes.clone();
        let decoded_collection = collection.clone();
        assert_eq!(
            decoded,
            UpsertRequest {
                collection: decoded_collection,
                records: decoded_records,
                request,
                mode,
                ttl_ms,
                condition,
                defer_embedding: false,
                undo_step: 4,
                sync_term: 3,
                table: "t".into()
            }
        );
        let filter = Some(v1::Filter::default());
        let expected = v1::ReplaceRequest {
            collection: collection.clone(),
            filter: filter.clone(),
            request,
            records,
            table: "t".into(),
        };
        let decoded = ReplaceRequest::decode(&*expected.encode_to_vec()).unwrap();
        assert_eq!(
            decoded,
            ReplaceRequest { collection, filter, request, records: bytes, table: "t".into() }
        );
    }
}
