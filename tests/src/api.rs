//! A thin client for `flotilla.v1`: one method per call, and short builders for messages.
//!
//! It neither validates nor retries, so that tests can send requests that a careful client would not.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_proto::v1;
use flotilla_proto::v1::cluster_client::ClusterClient;
use flotilla_proto::v1::collections_client::CollectionsClient;
use flotilla_proto::v1::records_client::RecordsClient;
use flotilla_proto::v1::search_client::SearchClient;
use futures::Stream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Page size of [`Api::scan_all`], in records.
const SCAN_PAGE_RECORDS: u32 = 500;

/// A connection to a server.
#[derive(Clone, Debug)]
pub struct Api {
    channel: Channel,
    deadline: Option<Duration>,
}

/// Defines unary calls: method name, client stub, request and response.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident: $stub:ident.$call:ident($request:ident) -> $response:ident;)*) => {$(
        $(#[$doc])*
        ///
        /// # Errors
        /// Returns the server's error status, or a connection error.
        pub async fn $name(&self, request: v1::$request) -> Result<v1::$response, Status> {
            let stub = $stub::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let mut stub = stub.max_encoding_message_size(usize::MAX);
            Ok(stub.$call(self.request(request)).await?.into_inner())
        }
    )*};
}

impl Api {
    /// Connects to a server.
    ///
    /// # Errors
    /// Returns an error if no server listens at `url`.
    pub async fn connect(url: &str) -> anyhow::Result<Api> {
        let endpoint = Endpoint::from_shared(url.to_owned())?.timeout(CALL_TIMEOUT);
        let channel = endpoint.connect_timeout(CALL_TIMEOUT).tcp_nodelay(true).connect().await;
        Ok(Api { channel: channel.with_context(|| format!("cannot connect to {url}"))?, deadline: None })
    }

    /// Uses an existing channel.
    pub fn from_channel(channel: Channel) -> Api {
        Api { channel, deadline: None }
    }

    /// Returns a client on the same connection that sends `deadline` as the timeout of each call.
    pub fn with_deadline(&self, deadline: Duration) -> Api {
        Api { channel: self.channel.clone(), deadline: Some(deadline) }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline);
        }
        request
    }

    /// Returns the channel, for services that `Api` does not cover.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    calls! {
        /// Creates a collection.
        create: CollectionsClient.create(CreateCollectionRequest) -> CreateCollectionResponse;
        /// Returns a collection and its status.
        collection: CollectionsClient.get(GetCollectionRequest) -> GetCollectionResponse;
        /// Returns all collections.
        list: CollectionsClient.list(ListCollectionsRequest) -> ListCollectionsResponse;
        /// Changes the settings of a collection.
        update: CollectionsClient.update(UpdateCollectionRequest) -> UpdateCollectionResponse;
        /// Deletes a collection.
        drop_collection: CollectionsClient.delete(DeleteCollectionRequest) -> DeleteCollectionResponse;
        /// Changes aliases.
        update_aliases: CollectionsClient.update_aliases(UpdateAliasesRequest) -> UpdateAliasesResponse;
        /// Creates a branch.
        branch: CollectionsClient.branch(BranchRequest) -> BranchResponse;
        /// Replaces the parent of a branch.
        promote: CollectionsClient.promote(PromoteRequest) -> PromoteResponse;
        /// Returns a collection to a moment.
        undo: CollectionsClient.undo(UndoRequest) -> UndoResponse;
        /// Returns a page of changes.
        changes: CollectionsClient.changes(ChangesRequest) -> ChangesResponse;
        /// Upserts records.
        upsert: RecordsClient.upsert(UpsertRequest) -> UpsertResponse;
        /// Returns records by key.
        get: RecordsClient.get(GetRequest) -> GetResponse;
        /// Deletes records.
        delete: RecordsClient.delete(DeleteRequest) -> DeleteResponse;
        /// Patches fields of records.
        patch: RecordsClient.patch(PatchRequest) -> PatchResponse;
        /// Returns one page of records.
        scan: RecordsClient.scan(ScanRequest) -> ScanResponse;
        /// Counts the records that match a filter.
        count: RecordsClient.count(CountRequest) -> CountResponse;
        aggregate: RecordsClient.aggregate(AggregateRequest) -> AggregateResponse;
        /// Returns the nearest records.
        search: SearchClient.search(SearchRequest) -> SearchResponse;
        /// Runs a query of several stages.
        query: SearchClient.query(QueryRequest) -> SearchResponse;
        /// Runs several searches.
        search_batch: SearchClient.search_batch(SearchBatchRequest) -> SearchBatchResponse;
        /// Returns the placement map.
        describe: ClusterClient.describe(DescribeRequest) -> DescribeResponse;
        /// Computes the moves that a goal requires.
        plan: ClusterClient.plan(PlanRequest) -> PlanResponse;
        /// Queues the moves of a plan.
        apply: ClusterClient.apply(ApplyRequest) -> ApplyResponse;
        /// Returns the queued, running and finished moves.
        moves: ClusterClient.moves(MovesRequest) -> MovesResponse;
        /// Pauses, resumes or aborts moves.
        control: ClusterClient.control(ControlRequest) -> ControlResponse;
        /// Returns the current, the desired and the minimum number of shard nodes.
        status: ClusterClient.status(StatusRequest) -> StatusResponse;
        /// Polls all nodes, and returns their state.
        nodes: ClusterClient.nodes(NodesRequest) -> NodesResponse;
        /// Returns notices, nodes, traffic and slow queries.
        summary: ClusterClient.summary(SummaryRequest) -> SummaryResponse;
        /// Returns the replicas of a collection, or the segments of a partition.
        partitions: ClusterClient.partitions(PartitionsRequest) -> PartitionsResponse;
        /// Returns the status for the limits and metrics of an operator.
        operate: ClusterClient.operate(OperateRequest) -> StatusResponse;
        /// Requests a smaller number of shard nodes.
        scale: ClusterClient.scale(ScaleRequest) -> ScaleResponse;
    }

    /// Replaces all records that a filter matches with the records of a stream.
    ///
    /// # Errors
    /// Returns the server's error status, or a connection error.
    pub async fn replace(
        &self,
        messages: impl Stream<Item = v1::ReplaceRequest> + Send + 'static,
    ) -> Result<v1::ReplaceResponse, Status> {
        let mut stub = RecordsClient::new(self.channel.clone());
        Ok(stub.replace(self.request(messages)).await?.into_inner())
    }

    /// Sends batches of upserts as one stream.
    ///
    /// # Errors
    /// Returns the server's error status, or a connection error.
    pub async fn upsert_stream(
        &self,
        batches: Vec<v1::UpsertRequest>,
    ) -> Result<v1::UpsertStreamResponse, Status> {
        let mut stub = RecordsClient::new(self.channel.clone());
        Ok(stub.upsert_stream(self.request(futures::stream::iter(batches))).await?.into_inner())
    }

    /// Compares the replicas of each partition. Returns one response per collection.
    ///
    /// # Errors
    /// Returns the server's error status, or a connection error.
    pub async fn verify(&self, collection: &str, deep: bool) -> Result<Vec<v1::VerifyResponse>, Status> {
        let request = v1::VerifyRequest { collection: collection.to_owned(), deep };
        let mut stub = ClusterClient::new(self.channel.clone());
        let mut responses = stub.verify(self.request(request)).await?.into_inner();
        let mut all = Vec::new();
        while let Some(response) = responses.message().await? {
            all.push(response);
        }
        Ok(all)
    }

    /// Returns the current placement map.
    ///
    /// # Errors
    /// Returns the server's error status, or a connection error.
    pub async fn placement(&self) -> Result<v1::PlacementMap, Status> {
        let response = self.describe(v1::DescribeRequest::default()).await?;
        response.placement.ok_or_else(|| Status::internal("the response contains no placement map"))
    }

    /// Returns every record that matches `filter`, with payload and vectors. Reads page by page.
    ///
    /// # Errors
    /// Returns the error of the first page that fails.
    pub async fn scan_all(
        &self,
        collection: &str,
        filter: Option<v1::Filter>,
    ) -> Result<Vec<v1::Record>, Status> {
        let mut all = Vec::new();
        let mut next = String::new();
        loop {
            let page = v1::ScanRequest {
                collection: collection.to_owned(),
                filter: filter.clone(),
                limit: SCAN_PAGE_RECORDS,
                next,
                with_payload: true,
                with_vectors: true,
                ..Default::default()
            };
            let page = self.scan(page).await?;
            all.extend(page.records);
            next = page.next;
            if next.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Upserts records without a request id.
    ///
    /// # Errors
    /// Returns the server's error status, or a connection error.
    pub async fn upsert_records(
        &self,
        collection: &str,
        records: Vec<v1::Record>,
    ) -> Result<v1::UpsertResponse, Status> {
        self.upsert(v1::UpsertRequest { collection: collection.to_owned(), records, ..Default::default() })
            .await
    }

    /// Deletes keys without a request id. Returns the number of deleted records.
    ///
    /// # Errors
    /// Returns the server's error status, or a connection error.
    pub async fn delete_keys(&self, collection: &str, keys: Vec<v1::Key>) -> Result<u64, Status> {
        let target = Some(v1::delete_request::Target::Keys(v1::KeyList { keys }));
        let request = v1::DeleteRequest {
            permanent: false,
            sync_term: 0,
            undo_step: 0,
            collection: collection.to_owned(),
            target,
            request: None,
        };
        Ok(self.delete(request).await?.deleted)
    }

    /// Returns the number of records that match `filter`.
    ///
    /// # Errors
    /// Returns the server's error status, or a connection error.
    pub async fn count_matching(&self, collection: &str, filter: Option<v1::Filter>) -> Result<u64, Status> {
        Ok(self
            .count(v1::CountRequest { collection: collection.to_owned(), filter, read: None })
            .await?
            .count)
    }
}

/// Creates a text key, which sorts after all numeric keys.
pub fn key(text: impl Into<String>) -> v1::Key {
    v1::Key { kind: Some(v1::key::Kind::Text(text.into())) }
}

/// Creates a numeric key, which sorts before all text keys.
pub fn number_key(number: u64) -> v1::Key {
    v1::Key { kind: Some(v1::key::Kind::Number(number)) }
}

/// Returns a sort key with the order that the server uses for record keys.
pub fn sort_key(key: &v1::Key) -> (bool, u64, String) {
    match &key.kind {
        Some(v1::key::Kind::Number(number)) => (false, *number, String::new()),
        Some(v1::key::Kind::Text(text)) => (true, 0, text.clone()),
        None => (true, 0, String::new()),
    }
}

fn value(kind: v1::value::Kind) -> v1::Value {
    v1::Value { kind: Some(kind) }
}

/// An integer.
pub fn int(number: i64) -> v1::Value {
    value(v1::value::Kind::Integer(number))
}

/// A float.
pub fn float(number: f64) -> v1::Value {
    value(v1::value::Kind::Float(number))
}

/// A text value.
pub fn text(text: impl Into<String>) -> v1::Value {
    value(v1::value::Kind::Text(text.into()))
}

/// A Boolean value.
pub fn boolean(flag: bool) -> v1::Value {
    value(v1::value::Kind::Boolean(flag))
}

/// An explicit null.
pub fn null() -> v1::Value {
    value(v1::value::Kind::Null(true))
}

/// A list value.
pub fn list(values: Vec<v1::Value>) -> v1::Value {
    value(v1::value::Kind::List(v1::ListValue { values }))
}

/// A map of nested fields.
pub fn map(fields: Vec<(&str, v1::Value)>) -> v1::Value {
    value(v1::value::Kind::Map(v1::MapValue { fields: to_map(fields) }))
}

fn to_map<T>(fields: Vec<(&str, T)>) -> BTreeMap<String, T> {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// A record with the vector `default`. If `vector` is empty, the record has no vector.
pub fn record(key: v1::Key, vector: Vec<f32>, payload: Vec<(&str, v1::Value)>) -> v1::Record {
    let vectors = if vector.is_empty() { vec![] } else { vec![("default", dense(vector))] };
    v1::Record { key: Some(key), vectors: to_map(vectors), payload: to_map(payload), ..Default::default() }
}

/// A dense vector.
pub fn dense(values: Vec<f32>) -> v1::Vector {
    v1::Vector { values, ..Default::default() }
}

/// Returns the vector `default` of a record, or an empty slice.
pub fn vector_of(record: &v1::Record) -> &[f32] {
    record.vectors.get("default").map_or(&[], |vector| &vector.values)
}

/// Returns an integer field of a record's payload.
pub fn int_of(record: &v1::Record, field: &str) -> Option<i64> {
    match record.payload.get(field)?.kind {
        Some(v1::value::Kind::Integer(number)) => Some(number),
        _ => None,
    }
}

/// Returns a text field of a record's payload.
pub fn text_of<'a>(record: &'a v1::Record, field: &str) -> Option<&'a str> {
    match &record.payload.get(field)?.kind {
        Some(v1::value::Kind::Text(text)) => Some(text),
        _ => None,
    }
}

/// A collection with the vector `default` and these fields. The server chooses all other settings.
pub fn collection(name: &str, dims: u32, fields: Vec<(&str, v1::FieldType)>) -> v1::CollectionSpec {
    let vector = v1::VectorParams { dims, ..Default::default() };
    v1::CollectionSpec {
        name: name.to_owned(),
        vectors: to_map(vec![("default", vector)]),
        fields: fields.into_iter().map(|(path, kind)| (path.to_owned(), kind.into())).collect(),
        ..Default::default()
    }
}

/// A search by `vector` over the whole collection.
pub fn search(collection: &str, vector: Vec<f32>, limit: u32) -> v1::SearchRequest {
    v1::SearchRequest {
        collection: collection.to_owned(),
        vector: Some(dense(vector)),
        limit: Some(limit),
        ..Default::default()
    }
}

/// Wraps a filter kind in a filter.
pub fn filter(kind: v1::filter::Kind) -> v1::Filter {
    v1::Filter { kind: Some(kind) }
}

/// Matches records with `field == value`.
pub fn equal(field: &str, value: v1::Value) -> v1::Filter {
    filter(v1::filter::Kind::Equal(v1::filter::Equal { field: field.to_owned(), value: Some(value) }))
}

/// Matches records that match all filters.
pub fn all(filters: Vec<v1::Filter>) -> v1::Filter {
    filter(v1::filter::Kind::All(v1::filter::List { filters }))
}

/// Matches records that do not match `part`.
pub fn not(part: v1::Filter) -> v1::Filter {
    filter(v1::filter::Kind::Not(Box::new(part)))
}

/// Matches records with `gte <= field < lt`. Either bound may be absent.
pub fn between(field: &str, gte: Option<v1::Value>, lt: Option<v1::Value>) -> v1::Filter {
    let range = v1::filter::Range { field: field.to_owned(), gte, lt, ..Default::default() };
    filter(v1::filter::Kind::Range(range))
}

/// Matches records in which the field equals one of `values`.
pub fn one_of(field: &str, values: Vec<v1::Value>) -> v1::Filter {
    filter(v1::filter::Kind::In(v1::filter::In { field: field.to_owned(), values }))
}

/// Matches records in which the text field starts with `prefix`.
pub fn prefix(field: &str, prefix: &str) -> v1::Filter {
    filter(v1::filter::Kind::Prefix(v1::filter::Prefix {
        field: field.to_owned(),
        prefix: prefix.to_owned(),
    }))
}

/// Matches records in which the whole text field matches the glob pattern.
pub fn glob(field: &str, pattern: &str) -> v1::Filter {
    filter(v1::filter::Kind::Glob(v1::filter::Glob { field: field.to_owned(), pattern: pattern.to_owned() }))
}

/// Matches records that have the field.
pub fn exists(field: &str) -> v1::Filter {
    filter(v1::filter::Kind::Exists(v1::filter::Exists { field: field.to_owned() }))
}
