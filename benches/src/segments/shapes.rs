//! The query types of a file and segment index, with the expected responses.
//!
//! Each response is compared with the data in [`Files`]: the keys in every pass, and complete records in the
//! untimed pass. The measured latency covers only the call, not the comparison.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use flotilla::demo::inventory::SplitMix64;
use flotilla_cli::import::send::upsert;
use flotilla_client::{Client, Get, Record, RecordParts, Scan, Search, TextQuery, Value, WriteMode, filter};
use flotilla_node::env::clock;

use super::files::{Files, file_id, segment_key};

/// Page size of scans. It exceeds the number of segments of a file, so that one page contains all of them.
const PAGE_RECORDS: u32 = 1_000;
/// Maximum number of segments per upload.
const UPLOAD_SEGMENTS_MAX: u64 = 12;
/// Number of hits of a text search.
const TOP: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueryType {
    /// Gets a record by its key.
    Get,
    /// Checks whether a segment exists, and its state, by file and segment number. Gets some fields of the
    /// composed key.
    Lookup,
    /// Scans all segments of a file by their key prefix.
    FileSegments,
    /// Scans for the record of a message by a filter on a declared field.
    Message,
    /// Searches for the 10 best matches of two words in the subject.
    Words,
    /// Confirms an upload segment by segment. The first client stops and another one resumes the upload.
    UploadProgress,
    /// Lists the first records of a hundred files.
    List(u32),
}

pub(super) const QUERY_TYPES: [QueryType; 9] = [
    QueryType::Get,
    QueryType::Lookup,
    QueryType::FileSegments,
    QueryType::Message,
    QueryType::Words,
    QueryType::UploadProgress,
    QueryType::List(10),
    QueryType::List(100),
    QueryType::List(1_000),
];

/// The data and the clients that all queries share.
pub(super) struct QueryContext {
    /// The collection of segments.
    pub(super) collection: String,
    /// The collection of uploads.
    pub(super) uploads: String,
    /// The content of the collection.
    pub(super) files: Files,
    /// The prefix for uploads of this run.
    pub(super) run_id: String,
    /// Number of passes so far.
    pub(super) passes: AtomicU64,
    /// The client that resumes uploads.
    pub(super) resuming_client: Client,
}

/// One query, and how thoroughly to check its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueryRun {
    /// The number of the query. It determines the requested data.
    pub(super) number: u64,
    /// Whether to compare complete records.
    pub(super) checks_records: bool,
}

impl QueryType {
    /// Returns the name in the results.
    pub(super) fn name(self) -> String {
        match self {
            QueryType::Get => "get".to_owned(),
            QueryType::Lookup => "lookup".to_owned(),
            QueryType::FileSegments => "segments_of_a_file".to_owned(),
            QueryType::Message => "message_id".to_owned(),
            QueryType::Words => format!("words_top_{TOP}"),
            QueryType::UploadProgress => "progress".to_owned(),
            QueryType::List(records) => format!("list_{records}"),
        }
    }

    /// Returns the number of queries of this type. Types with many calls or large responses get fewer
    /// queries.
    pub(super) fn query_count(self, queries: u64) -> u64 {
        match self {
            QueryType::UploadProgress | QueryType::List(1_000..) => queries.div_ceil(4),
            _ => queries,
        }
    }

    /// Sends one query, checks the response, and appends the latency of each call to `times`.
    ///
    /// # Errors
    /// Returns the server's error, or an error if the response is wrong.
    pub(super) async fn run(
        self,
        context: &QueryContext,
        client: &Client,
        query: QueryRun,
        times: &mut Vec<Duration>,
    ) -> Result<()> {
        let mut rng = SplitMix64(query.number.wrapping_mul(0xa076_1d64_78bd_642f));
        let row = rng.next_below(context.files.rows());
        let (file, index) = context.files.file_and_segment(row);
        let result = match self {
            QueryType::Get => context.get(client, row, query, times).await,
            QueryType::Lookup => context.lookup(client, file, index, times).await,
            QueryType::FileSegments => context.file(client, file, query, times).await,
            QueryType::Message => context.message(client, row, query, times).await,
            QueryType::Words => context.words(client, file, &mut rng, times).await,
            QueryType::UploadProgress => context.progress(client, query.number, &mut rng, times).await,
            QueryType::List(records) => context.list(client, file, records, query, times).await,
        };
        result.with_context(|| format!("{} for segment {index} of {}", self.name(), file_id(file)))
    }
}

/// Awaits a call and appends its latency to `times`.
async fn timed<T>(
    times: &mut Vec<Duration>,
    call: impl Future<Output = flotilla_client::Result<T>>,
) -> Result<T> {
    let started = clock::now();
    let response = call.await?;
    times.push(started.elapsed());
    Ok(response)
}

impl QueryContext {
    /// Returns an error unless the records are those of the rows, in the same order.
    fn check(&self, records: &[Record], rows: std::ops::Range<u64>, query: QueryRun) -> Result<()> {
        let expected = rows.end - rows.start;
        ensure!(records.len() as u64 == expected, "received {} records, expected {expected}", records.len());
        for (row, record) in rows.zip(records) {
            let key = self.files.key(row);
            ensure!(record.key == key, "received `{}`, expected `{key}`", record.key);
            if query.checks_records {
                self.check_payload(record, row)?;
            }
        }
        Ok(())
    }

    fn check_payload(&self, record: &Record, row: u64) -> Result<()> {
        let expected = self.files.payload(row);
        ensure!(
            record.payload == expected,
            "`{}` contains {:?}, expected {expected:?}",
            record.key,
            record.payload
        );
        Ok(())
    }

    async fn get(&self, client: &Client, row: u64, query: QueryRun, times: &mut Vec<Duration>) -> Result<()> {
        let get = Get::new([self.files.key(row)]).with(RecordParts::PAYLOAD);
        let result = timed(times, client.get(&self.collection, get)).await?;
        self.check(&result.records, row..row + 1, query)
    }

    async fn lookup(&self, client: &Client, file: u64, index: u64, times: &mut Vec<Duration>) -> Result<()> {
        let fields = ["segment_index", "state"];
        let get = Get::new([segment_key(&file_id(file), index)]).fields(fields);
        let result = timed(times, client.get(&self.collection, get)).await?;
        let mut expected = self.files.payload(self.files.rows_of(file).start + index);
        expected.retain(|field, _| fields.contains(&field.as_str()));
        match result.records.as_slice() {
            [record] if record.payload == expected => Ok(()),
            other => bail!("received {other:?}, expected the fields {expected:?}"),
        }
    }

    async fn file(
        &self,
        client: &Client,
        file: u64,
        query: QueryRun,
        times: &mut Vec<Duration>,
    ) -> Result<()> {
        let scan = Scan::new()
            .key_prefix(format!("{}/", file_id(file)))
            .limit(PAGE_RECORDS)
            .with(RecordParts::PAYLOAD);
        let page = timed(times, client.scan(&self.collection, scan)).await?;
        let partitions = page.coverage.partitions_total;
        ensure!(partitions == 1, "the scan of one file used {partitions} partitions");
        ensure!(page.next.is_none(), "the scan returned an additional page");
        self.check(&page.records, self.files.rows_of(file), query)
    }

    async fn message(
        &self,
        client: &Client,
        row: u64,
        query: QueryRun,
        times: &mut Vec<Duration>,
    ) -> Result<()> {
        let condition = filter::eq("message_id", self.files.message_id(row));
        let scan = Scan::new().filter(condition).limit(10).with(RecordParts::PAYLOAD);
        let page = timed(times, client.scan(&self.collection, scan)).await?;
        self.check(&page.records, row..row + 1, query)
    }

    async fn words(
        &self,
        client: &Client,
        file: u64,
        rng: &mut SplitMix64,
        times: &mut Vec<Duration>,
    ) -> Result<()> {
        let words = self.files.words(file);
        let one = rng.choose(&words);
        let other = rng.choose(&words);
        let query = format!("{} {}", self.files.word(one), self.files.word(other));
        let text = TextQuery::new("subject", &query).all();
        let search =
            timed(times, client.search(&self.collection, Search::text(text).limit(TOP).with_payload()));
        let hits = search.await?.hits;
        let expected = self.files.segments_with_words(one, other).min(u64::from(TOP));
        ensure!(
            hits.len() as u64 == expected,
            "`{query}`: received {} hits, expected {expected}",
            hits.len()
        );
        ensure!(hits.is_sorted_by(|a, b| a.score >= b.score), "`{query}`: hits are not sorted by score");
        let mut rows = BTreeSet::new();
        for hit in &hits {
            let key = &hit.record.key;
            let row = self.files.row(key).with_context(|| format!("`{key}` is not a segment"))?;
            ensure!(rows.insert(row), "`{query}`: duplicate hit `{key}`");
            let hit_words = self.files.words(self.files.file_and_segment(row).0);
            ensure!(
                hit_words.contains(&one) && hit_words.contains(&other),
                "`{query}`: `{key}` does not contain the words"
            );
            self.check_payload(&hit.record, row)?;
        }
        Ok(())
    }

    async fn list(
        &self,
        client: &Client,
        file: u64,
        records: u32,
        query: QueryRun,
        times: &mut Vec<Duration>,
    ) -> Result<()> {
        let (prefix, rows) = self.files.neighbors(file);
        let scan = Scan::new().key_prefix(prefix).limit(records).with(RecordParts::PAYLOAD);
        let page = timed(times, client.scan(&self.collection, scan)).await?;
        let end = rows.end.min(rows.start + u64::from(records));
        let answered = page.coverage.partitions_answered;
        ensure!(page.coverage.partitions_total == answered, "only {answered} partitions responded");
        ensure!(end == rows.end || page.next.is_some(), "the response lacks a token for the next page");
        self.check(&page.records, rows.start..end, query)
    }

    /// Runs one upload. The first client confirms some segments and stops before it sends its next write.
    /// Another client reads the progress and resumes. The late write of the first client must change nothing.
    async fn progress(
        &self,
        client: &Client,
        number: u64,
        rng: &mut SplitMix64,
        times: &mut Vec<Duration>,
    ) -> Result<()> {
        let segments = 2 + rng.next_below(UPLOAD_SEGMENTS_MAX - 1);
        let upload = Upload { collection: &self.uploads, id: format!("{}-{number}", self.run_id), segments };
        let stops_after = rng.next_below(segments);
        for confirmed in 1..=stops_after {
            let reached = upload.confirm_segment(client, "one", times).await?;
            ensure!(reached == confirmed, "segment {reached} was confirmed, expected {confirmed}");
        }
        let (stale_record, _) = upload.next_record(client, "one").await?;
        for confirmed in stops_after + 1..=segments {
            let reached = upload.confirm_segment(&self.resuming_client, "another", times).await?;
            ensure!(reached == confirmed, "the upload resumed at segment {reached}, expected {confirmed}");
        }
        let result =
            upsert(client, &self.uploads, &[stale_record], WriteMode::IfVersion, Duration::ZERO).await?;
        let Some(conflict) = result.conflicts.first().filter(|_| result.upserted == 0) else {
            bail!("the server accepted a write with an old version");
        };
        let (version, confirmed, by) = upload.read(client).await?;
        ensure!(
            conflict.version == version,
            "the conflict contains version {}, expected {version}",
            conflict.version
        );
        ensure!(
            confirmed == segments && by == "another",
            "{confirmed} of {segments} segments are confirmed, last by {by}"
        );
        Ok(())
    }
}

/// An upload in progress and its record.
struct Upload<'a> {
    collection: &'a str,
    id: String,
    segments: u64,
}

impl Upload<'_> {
    /// Returns the record's version, the number of confirmed segments, and the client that confirmed the last
    /// one. Returns zeros if there is no record yet.
    async fn read(&self, client: &Client) -> Result<(u64, u64, String)> {
        let get = Get::new([self.id.as_str()]).with(RecordParts::PAYLOAD);
        let Some(record) = client.get(self.collection, get).await?.records.pop() else {
            return Ok((0, 0, String::new()));
        };
        match (record.payload.get("confirmed"), record.payload.get("by")) {
            (Some(Value::Int(confirmed)), Some(Value::Text(by))) => {
                Ok((record.version, u64::try_from(*confirmed)?, by.clone()))
            }
            _ => bail!("the record of upload `{}` is {record:?}", self.id),
        }
    }

    /// Returns the record with one more confirmed segment, and the new number of confirmed segments.
    async fn next_record(&self, client: &Client, by: &str) -> Result<(Record, u64)> {
        let (version, confirmed, _) = self.read(client).await?;
        let confirmed = confirmed + 1;
        let state = if confirmed == self.segments { "done" } else { "uploading" };
        let record = Record::new(self.id.as_str())
            .field("segments", i64::try_from(self.segments)?)
            .field("confirmed", i64::try_from(confirmed)?)
            .field("state", state)
            .field("by", by);
        Ok((Record { version, ..record }, confirmed))
    }

    /// Confirms one segment: reads the progress and writes the next record, if no other client has changed
    /// it.
    async fn confirm_segment(&self, client: &Client, by: &str, times: &mut Vec<Duration>) -> Result<u64> {
        let started = clock::now();
        let (record, confirmed) = self.next_record(client, by).await?;
        let result = upsert(client, self.collection, &[record], WriteMode::IfVersion, Duration::ZERO).await?;
        times.push(started.elapsed());
        ensure!(
            result.conflicts.is_empty() && result.upserted == 1,
            "unexpected conflicts: {:?}",
            result.conflicts
        );
        Ok(confirmed)
    }
}
