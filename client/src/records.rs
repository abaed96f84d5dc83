//! Record operations: upsert, get, delete, scan and count.

use arrow_array::RecordBatch;
use flotilla_model::filter::Filter;
use flotilla_model::record::{Key, Record};
use flotilla_proto::convert::{filter_to_wire, key_to_wire, record_from_wire};
use flotilla_proto::v1;
use flotilla_proto::v1::delete_request::Target;
use flotilla_table::{Decoder, read_schema};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};

use crate::services::{self, rpc};
use crate::write::{Conflict, upsert_request};
use crate::{Client, Error, ErrorKind, ReadOptions, ReadPreference, Result, Tokens, WriteMode, request_id};

/// The error if a scan cannot continue in the state of its first page.
const STATE_CHANGED: &str = "the server no longer has the state of the first page; start the scan again";

/// Which parts of a record a read returns besides its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordParts {
    /// True to return the payload (default false).
    pub payload: bool,
    /// True to return the vectors (default false).
    pub vectors: bool,
}

impl RecordParts {
    /// Only the key.
    pub const KEY: RecordParts = RecordParts { payload: false, vectors: false };
    /// Key and payload.
    pub const PAYLOAD: RecordParts = RecordParts { payload: true, vectors: false };
    /// Key, payload and vectors.
    pub const ALL: RecordParts = RecordParts { payload: true, vectors: true };
}

/// A scan in key order.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    pub(crate) wire: v1::ScanRequest,
    pub(crate) read: ReadOptions,
}

impl Scan {
    /// Scans all records. Returns only keys by default.
    pub fn new() -> Scan {
        Scan::default()
    }

    /// Limits the scan to records with a key that starts with `prefix`, which must not be empty. Cannot be
    /// combined with an order by field. If the collection has a shard delimiter and `prefix` contains it, the
    /// scan reads only one partition.
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Scan {
        self.wire.key_prefix = Some(prefix.into());
        self
    }

    /// Starts at this key, or at the next one if it does not exist. Cannot be combined with an order by
    /// field.
    pub fn starting_at(mut self, key: impl Into<Key>) -> Scan {
        self.wire.from_key = Some(key_to_wire(&key.into()));
        self
    }

    /// Returns only smaller keys. Cannot be combined with an order by field.
    pub fn ending_before(mut self, key: impl Into<Key>) -> Scan {
        self.wire.before_key = Some(key_to_wire(&key.into()));
        self
    }

    /// Orders by descending key. Each page reads all keys, so it takes longer than one in ascending order.
    pub fn order_by_descending_key(self) -> Scan {
        self.order_by_descending("")
    }

    /// Maximum number of records. Pages: 1 to 10,000, default 100. Streams: default unlimited.
    pub fn limit(mut self, limit: u32) -> Scan {
        self.wire.limit = limit;
        self
    }

    /// Continues after the page that returned this token.
    pub fn after(mut self, next: impl Into<String>) -> Scan {
        self.wire.next = next.into();
        self
    }

    fn into_request(mut self, client: &Client, collection: &str) -> (v1::ScanRequest, ReadPreference) {
        let read = client.resolve_read(collection, self.read);
        self.wire.collection = collection.to_owned();
        self.wire.read = Some(read.to_wire());
        (self.wire, read.preference_or_default())
    }
}

/// The records that one call of [`Client::scan`] returns, and the token for the next page.
#[derive(Clone, Debug, PartialEq)]
pub struct ScanPage {
    /// The records, in key order or the requested order.
    pub records: Vec<Record>,
    /// Token for [`Scan::after`]; `None` on the last page.
    pub next: Option<String>,
    /// Which partitions responded.
    pub coverage: v1::Coverage,
    /// Whether this page or an earlier one shows a partition in another state than the first page. Together,
    /// the pages may then lack records that always existed, or contain records of different states.
    pub state_changed: bool,
}

impl ScanPage {
    fn from_response(response: v1::ScanResponse) -> Result<ScanPage> {
        let v1::ScanResponse { records, next, coverage, state_changed, .. } = response;
        Ok(ScanPage {
            records: records_from_response(records)?,
            next: Some(next).filter(|next| !next.is_empty()),
            coverage: coverage.unwrap_or_default(),
            state_changed,
        })
    }

    /// Returns the records.
    ///
    /// # Errors
    /// If the page does not show the state of the first page.
    fn into_unchanged_records(self) -> Result<Vec<Record>> {
        if self.state_changed { Err(Error::new(ErrorKind::Retry, STATE_CHANGED)) } else { Ok(self.records) }
    }
}

/// A read by key.
#[derive(Clone, Debug, Default)]
pub struct Get {
    pub(crate) wire: v1::GetRequest,
    pub(crate) read: ReadOptions,
}

impl Get {
    /// Reads the records with these keys, at most 1,000. Returns only keys by default.
    pub fn new<K: Into<Key>>(keys: impl IntoIterator<Item = K>) -> Get {
        Get { wire: v1::GetRequest { keys: keys_to_wire(keys), ..Default::default() }, ..Get::default() }
    }
}

/// Response of a read by key.
#[derive(Clone, Debug, PartialEq)]
pub struct GetResult {
    /// The records that exist, in the order of the requested keys.
    pub records: Vec<Record>,
    /// Which partitions responded.
    pub coverage: v1::Coverage,
}

/// A request to count records.
#[derive(Clone, Debug, Default)]
pub struct Count {
    filter: Option<v1::Filter>,
    pub(crate) read: ReadOptions,
}

impl Count {
    /// Counts all records.
    pub fn new() -> Count {
        Count::default()
    }

    /// Counts only records that match `filter`.
    pub fn filter(mut self, filter: &Filter) -> Count {
        self.filter = Some(filter_to_wire(filter));
        self
    }
}

impl From<Option<&Filter>> for Count {
    fn from(filter: Option<&Filter>) -> Count {
        Count { filter: filter.map(filter_to_wire), read: ReadOptions::default() }
    }
}

/// Response of a count.
#[derive(Clone, Debug, PartialEq)]
pub struct CountResult {
    /// Number of records.
    pub count: u64,
    /// Which partitions responded.
    pub coverage: v1::Coverage,
}

/// Response of an acknowledged upsert.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpsertResult {
    /// Number of records written.
    pub upserted: u64,
    /// Number of written records with a new key. The others replaced a record.
    pub inserted: u64,
    /// Records not written because their condition was not met, in request order.
    pub conflicts: Vec<Conflict>,
    /// Warnings about integers for datetimes that are probably not milliseconds.
    pub warnings: Vec<String>,
    /// Commit tokens: a read with these tokens sees this write on any replica.
    pub tokens: Tokens,
}

/// Response of an acknowledged delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteResult {
    /// Number of records deleted.
    pub deleted: u64,
    /// Warnings about fields of the filter that neither the schema nor any record has, and about the
    /// histories that a permanent delete has ended.
    pub warnings: Vec<String>,
    /// Commit tokens: a read with these tokens sees this write on any replica.
    pub tokens: Tokens,
    /// The moment before the call, for [`Client::undo`]; empty if there is none.
    pub undo: String,
}

impl Client {
    /// Inserts or replaces at most 1,000 records. If one record is invalid, none is written.
    pub async fn upsert(&self, collection: &str, records: Vec<Record>) -> Result<UpsertResult> {
        self.upsert_with(collection, records, WriteMode::Upsert).await
    }

    /// Writes a stream of batches one after the other, with backpressure from the server. The client does not
    /// retry the stream; an error contains the number of batches acknowledged before it.
    pub async fn upsert_stream(
        &self,
        collection: &str,
        batches: impl Stream<Item = Vec<Record>> + Send + 'static,
    ) -> Result<UpsertResult> {
        let mut id = request_id::new_client_id();
        let collection_name = collection.to_owned();
        let undo_step = self.undo_step;
        let messages = batches.map(move |records| {
            id.serial += 1;
            flotilla_proto::passed::UpsertRequest {
                undo_step,
                ..upsert_request(&collection_name, &records, id)
            }
        });
        let response =
            self.call_with_stream(messages, rpc!(services::encoded_records, upsert_stream)).await?;
        let (warnings, tokens) = self.finish_write(collection, response.coverage);
        let v1::UpsertStreamResponse { upserted, inserted, .. } = response;
        Ok(UpsertResult { upserted, inserted, conflicts: Vec::new(), warnings, tokens })
    }

    /// Returns the records with the given keys; missing ones are omitted.
    ///
    /// ```no_run
    /// # use flotilla_client::{Client, Get, RecordParts};
    /// # async fn example(client: Client) -> Result<(), flotilla_client::Error> {
    /// let result = client.get("vms", Get::new(["vm-1", "vm-2"]).with(RecordParts::PAYLOAD)).await?;
    /// println!("{} of 2", result.records.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get(&self, collection: &str, get: Get) -> Result<GetResult> {
        let read = self.resolve_read(collection, get.read);
        let message =
            v1::GetRequest { collection: collection.to_owned(), read: Some(read.to_wire()), ..get.wire };
        let response = self.call_read(message, read.preference_or_default()).await?;
        Ok(GetResult {
            records: records_from_response(response.records)?,
            coverage: response.coverage.unwrap_or_default(),
        })
    }

    /// Deletes the records with these keys, at most 1,000.
    pub async fn delete_keys<K: Into<Key>>(
        &self,
        collection: &str,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<DeleteResult> {
        self.delete(collection, Target::Keys(v1::KeyList { keys: keys_to_wire(keys) })).await
    }

    /// Deletes all records that match `filter`.
    pub async fn delete_filter(&self, collection: &str, filter: &Filter) -> Result<DeleteResult> {
        self.delete(collection, Target::Filter(filter_to_wire(filter))).await
    }

    async fn delete(&self, collection: &str, target: Target) -> Result<DeleteResult> {
        let reserved = self.request_ids.reserve();
        let message = v1::DeleteRequest {
            collection: collection.to_owned(),
            target: Some(target),
            request: Some(reserved.id),
            permanent: self.deletes_permanently,
            sync_term: self.sync_term,
            undo_step: self.undo_step,
        };
        let response = self.call(message, rpc!(services::records, delete)).await?;
        let (warnings, tokens) = self.finish_write(collection, response.coverage);
        Ok(DeleteResult { deleted: response.deleted, warnings, tokens, undo: response.undo })
    }

    /// Returns one page. For the following page, pass [`ScanPage::next`] to [`Scan::after`].
    pub async fn scan(&self, collection: &str, scan: Scan) -> Result<ScanPage> {
        let (message, preference) = scan.into_request(self, collection);
        ScanPage::from_response(self.call_read(message, preference).await?)
    }

    /// Reads all records of a scan on the server, and returns the Arrow schema of their table, their number,
    /// and keys that divide them for [`Scan::starting_at`] and [`Scan::ending_before`].
    pub async fn plan_scan(&self, collection: &str, scan: Scan) -> Result<v1::ScanPlan> {
        let (message, preference) = scan.into_request(self, collection);
        self.call_preferred(&message, preference, rpc!(services::records, plan_scan)).await
    }

    /// Streams all records of a scan and fetches pages on demand. All records are from the state at the start
    /// of the scan. If the server loses this state, the stream ends with an error. To accept records of a
    /// newer state, or to see the coverage of partial answers, use [`Client::scan_pages`].
    ///
    /// ```no_run
    /// # use flotilla_client::{Client, Scan, RecordParts};
    /// # async fn example(client: Client) -> Result<(), flotilla_client::Error> {
    /// use futures::TryStreamExt as _;
    /// let records = client.scan_all("vms", Scan::new().with(RecordParts::PAYLOAD)).await?;
    /// let mut records = std::pin::pin!(records);
    /// while let Some(record) = records.try_next().await? {
    ///     println!("{}", record.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn scan_all(
        &self,
        collection: &str,
        scan: Scan,
    ) -> Result<impl Stream<Item = Result<Record>> + Send + 'static + use<>> {
        let pages = self.scan_pages(collection, scan).await?;
        let records = pages.and_then(|page| std::future::ready(page.into_unchanged_records()));
        Ok(records.map_ok(|records| stream::iter(records).map(Ok)).try_flatten())
    }

    /// Streams all pages of a scan on demand, each with its coverage. Only the token of the last page is
    /// useful: it continues the scan after the limit.
    pub async fn scan_pages(
        &self,
        collection: &str,
        scan: Scan,
    ) -> Result<impl Stream<Item = Result<ScanPage>> + Send + 'static + use<>> {
        let (message, preference) = scan.into_request(self, collection);
        let pages = self
            .call_first_reachable(message, preference, None, rpc!(services::records, scan_stream))
            .await?;
        Ok(pages.map(|page| ScanPage::from_response(page?)))
    }

    /// Streams the records of a scan as Arrow record batches, in its order. All batches have one schema, and
    /// the first one has no rows. A stream that breaks or loses its state ends with an error.
    pub async fn scan_table(
        &self,
        collection: &str,
        mut scan: Scan,
    ) -> Result<impl Stream<Item = Result<RecordBatch>> + Send + 'static + use<>> {
        scan.wire.table = Some(v1::TableOptions { sorted: true, ..Default::default() });
        let (message, preference) = scan.into_request(self, collection);
        let mut responses = self
            .call_first_reachable(message, preference, None, rpc!(services::records, scan_stream))
            .await?;
        let start = responses.try_next().await?.unwrap_or_default().table;
        let first = RecordBatch::new_empty(read_schema(&start).map_err(Error::invalid_response)?);
        let state = (responses, Decoder::default(), start);
        let batches = stream::try_unfold(state, async |(mut responses, mut decoder, mut data)| {
            loop {
                if let Some(batch) = decoder.next_batch(&mut data).map_err(Error::invalid_response)? {
                    return Ok(Some((batch, (responses, decoder, data))));
                }
                let Some(response) = responses.try_next().await? else {
                    return decoder.check_end().map(|()| None).map_err(Error::invalid_response);
                };
                data = response.table;
            }
        });
        Ok(stream::iter([Ok(first)]).chain(batches))
    }

    /// Counts the records that match a filter, or all records: `client.count("vms", None)`.
    pub async fn count(&self, collection: &str, count: impl Into<Count>) -> Result<CountResult> {
        let Count { filter, read } = count.into();
        let read = self.resolve_read(collection, read);
        let collection = collection.to_owned();
        let message = v1::CountRequest { collection, filter, read: Some(read.to_wire()) };
        let response = self.call_read(message, read.preference_or_default()).await?;
        Ok(CountResult { count: response.count, coverage: response.coverage.unwrap_or_default() })
    }
}

fn keys_to_wire<K: Into<Key>>(keys: impl IntoIterator<Item = K>) -> Vec<v1::Key> {
    keys.into_iter().map(|key| key_to_wire(&key.into())).collect()
}

fn records_from_response(records: Vec<v1::Record>) -> Result<Vec<Record>> {
    records.into_iter().map(record_from_response).collect()
}

pub(crate) fn record_from_response(record: v1::Record) -> Result<Record> {
    record_from_wire("record", record).map_err(Error::invalid_response)
}
