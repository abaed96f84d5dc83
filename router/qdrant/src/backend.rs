//! Calls of Flotilla's own services within the process. Each call has the identity and the deadline of the
//! request that causes it, so access rights, tenants, limits and slow-query logs apply as to a gRPC call.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue};
use flotilla_meter as meter;
use flotilla_model::action::{Change, Count, Scan, WriteMode};
use flotilla_model::filter::Filter;
use flotilla_model::record::Vector;
use flotilla_port::schedule;
use flotilla_proto::access::{Authenticator, AuthorizedCall, Caller, Right, Rights, check_port};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::passed::records_server::Records;
use flotilla_proto::v1::cluster_server::Cluster;
use flotilla_proto::v1::collections_server::Collections;
use flotilla_proto::{call_timeout, passed, v1};
use flotilla_router::nodes::placement::PinnedPlacement;
use flotilla_router::{
    Aggregate, DeriveRequest, DerivedRecords, EmbedRequest, KeySource, PublicApi, QueryMessage,
    RecordRequest, RequestSteps, SearchMessage, Write, WriteOutcome,
};
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::failure::Failure;
use crate::warnings::Warnings;

/// The header with the number of partitions that answered, and the number of those that the request needed.
const COVERAGE: &str = "flotilla-coverage";
/// The header with the warnings about the request.
const WARNING: &str = "flotilla-warning";

/// Maximum number of retries of a write that continues a request, and the longest delay that is worth waiting
/// for.
const WRITE_RETRIES_MAX: usize = 10;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// After its first write, a request waits at most this long for models. Qdrant's Python client cancels it
/// after 5 s.
const LATE_EMBEDDING_TIME_MAX: Duration = Duration::from_secs(3);

/// The authenticated caller of a request.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) authenticator: Arc<dyn Authenticator>,
    pub(crate) caller: Arc<Caller>,
}

/// Flotilla's services, as the caller of one request may use them.
#[derive(Clone, Debug)]
pub(crate) struct Backend {
    /// Direct calls have all rights.
    pub(crate) api: PublicApi,
    pub(crate) identity: Option<Identity>,
    /// The deadline for the whole request. `None`: each call has the default timeout of the router.
    deadline: Option<Instant>,
    coverage: Arc<LastCoverage>,
    steps: Arc<RequestSteps>,
    /// The time at which the first write of the request has succeeded.
    first_write: Arc<OnceLock<Instant>>,
    /// See [`Write::undo_step`].
    pub(crate) undo_step: u64,
    /// See [`Write::key_source`].
    pub(crate) key_source: KeySource,
}

/// The number of partitions that the last response needed, and the number of those that answered. Also the
/// warnings of all responses.
#[derive(Debug, Default)]
pub(crate) struct LastCoverage(AtomicU64, Mutex<Warnings>);

impl LastCoverage {
    fn set(&self, coverage: Option<&v1::Coverage>) {
        if let Some(coverage) = coverage {
            let numbers =
                (u64::from(coverage.partitions_answered) << 32) | u64::from(coverage.partitions_total);
            self.0.store(numbers, Ordering::Relaxed);
            coverage.warnings.iter().for_each(|warning| self.warnings().add(warning));
        }
    }

    fn warnings(&self) -> MutexGuard<'_, Warnings> {
        self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the coverage and the warnings to a response. Qdrant's messages have no members for them.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        if let Some(value) = self.header().and_then(|value| HeaderValue::try_from(value).ok()) {
            headers.insert(COVERAGE, value);
        }
        if let Some(value) = self.warnings().header().and_then(|value| HeaderValue::try_from(value).ok()) {
            headers.insert(WARNING, value);
        }
    }

    /// Returns the value of the header for the coverage, or `None` if no call needed a partition.
    fn header(&self) -> Option<String> {
        let numbers = self.0.load(Ordering::Relaxed);
        let answered = numbers >> 32;
        let total = numbers & u64::from(u32::MAX);
        (total > 0).then(|| format!("{answered}/{total}"))
    }
}

/// Implements the calls. Each line contains the name of the function, the service and its method, and the
/// messages. `coverage` records the coverage of the response.
macro_rules! impl_calls {
    ($($name:ident = $service:ident :: $method:ident, $path:literal, $request:ty => $response:ty $(, $coverage:ident)?;)*) => {
        impl Backend {
            $(pub(crate) async fn $name(&self, message: $request) -> Result<$response, Failure> {
                let response = $service::$method(&self.api, self.request($path, message)?).await?.into_inner();
                $(self.coverage.set(response.$coverage.as_ref());)?
                // The memory of the response decides which thread converts it.
                schedule::prepare(0).await;
                Ok(response)
            })*
        }
    };
}

impl_calls! {
    create_collection = Collections::create, "flotilla.v1.Collections/Create",
        v1::CreateCollectionRequest => v1::CreateCollectionResponse;
    collection_status = Collections::get, "flotilla.v1.Collections/Get",
        v1::GetCollectionRequest => v1::GetCollectionResponse;
    list_collections = Collections::list, "flotilla.v1.Collections/List",
        v1::ListCollectionsRequest => v1::ListCollectionsResponse;
    update_collection = Collections::update, "flotilla.v1.Collections/Update",
        v1::UpdateCollectionRequest => v1::UpdateCollectionResponse;
    update_aliases = Collections::update_aliases, "flotilla.v1.Collections/UpdateAliases",
        v1::UpdateAliasesRequest => v1::UpdateAliasesResponse;
    delete_collection = Collections::delete, "flotilla.v1.Collections/Delete",
        v1::DeleteCollectionRequest => v1::DeleteCollectionResponse;
    describe_cluster = Cluster::describe, "flotilla.v1.Cluster/Describe", v1::DescribeRequest => v1::DescribeResponse;
    summary = Cluster::summary, "flotilla.v1.Cluster/Summary", v1::SummaryRequest => v1::SummaryResponse;
    partitions = Cluster::partitions, "flotilla.v1.Cluster/Partitions", v1::PartitionsRequest => v1::PartitionsResponse;
    derive = PublicApi::derive, "flotilla.v1.Records/Upsert", DeriveRequest => DerivedRecords;
    get = Records::get, "flotilla.v1.Records/Get", v1::GetRequest => passed::GetResponse, coverage;
    scan = PublicApi::run_scan, "flotilla.v1.Records/Scan",
        RecordRequest<Scan> => passed::ScanResponse, coverage;
    count = PublicApi::run_count, "flotilla.v1.Records/Count",
        RecordRequest<Count> => v1::CountResponse, coverage;
    aggregate = PublicApi::run_aggregate, "flotilla.v1.Records/Aggregate",
        RecordRequest<Aggregate> => v1::AggregateResponse, coverage;
    search = PublicApi::run_search, "flotilla.v1.Search/Search",
        SearchMessage => passed::SearchResponse, coverage;
    query = PublicApi::run_query, "flotilla.v1.Search/Query",
        QueryMessage => passed::SearchResponse, coverage;
    search_batch = PublicApi::run_batch, "flotilla.v1.Search/SearchBatch",
        Vec<SearchMessage> => passed::SearchBatchResponse;
}

impl Backend {
    pub(crate) fn new(
        api: PublicApi,
        identity: Option<Identity>,
        deadline: Option<Instant>,
        coverage: Arc<LastCoverage>,
    ) -> Backend {
        Backend {
            api,
            identity,
            deadline,
            coverage,
            steps: Arc::default(),
            first_write: Arc::default(),
            undo_step: 0,
            key_source: KeySource::Caller,
        }
    }

    /// Sends one of the writes of a request. After the first one, retries while the nodes are behind, because
    /// the request would otherwise stop halfway. All these writes are idempotent.
    pub(crate) async fn write(
        &self,
        collection: &str,
        filter: Option<Arc<Filter>>,
        change: Change,
    ) -> Result<WriteOutcome, Failure> {
        // Qdrant stores zero vectors, and the request has computed its vectors before its first write.
        let write = Write { allows_zero_vectors: true, has_computed_vectors: true, ..Write::new(change) };
        let message = RecordRequest::new(
            collection,
            filter,
            Write {
                embed_until: self.embed_until(),
                undo_step: self.undo_step,
                key_source: self.key_source,
                ..write
            },
        );
        if self.first_write.get().is_none() {
            return self.write_once(message).await.inspect(|_| _ = self.first_write.set(Instant::now()));
        }
        let mut retries = 0;
        loop {
            let mut failure = match self.write_once(message.clone()).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            match failure.retry_after {
                Some(delay) if delay <= RETRY_DELAY_MAX && retries < WRITE_RETRIES_MAX => {
                    tokio::time::sleep(delay).await
                }
                Some(_) => {
                    failure.text.push_str("; the earlier parts of the request were applied");
                    return Err(failure);
                }
                None => return Err(failure),
            }
            retries += 1;
        }
    }

    /// Creates a collection from its template, with an upsert of no records.
    pub(crate) async fn create_from_template(&self, stored_name: &str) -> Result<(), Failure> {
        let change = Change::Upsert { records: Vec::new(), mode: WriteMode::Upsert, ttl_ms: 0 };
        self.write_once(RecordRequest::new(stored_name, None, Write::new(change))).await.map(drop)
    }

    async fn write_once(&self, message: RecordRequest<Write>) -> Result<WriteOutcome, Failure> {
        let method = match message.action.change {
            Change::Upsert { .. } => "flotilla.v1.Records/Upsert",
            Change::Delete(_) | Change::DeleteMatching => "flotilla.v1.Records/Delete",
            Change::Patch(_) | Change::PatchMatching(_) => "flotilla.v1.Records/Patch",
        };
        let outcome = self.api.run_write(self.request(method, message)?).await?.into_inner();
        self.coverage.set(outcome.coverage.as_ref());
        Ok(outcome)
    }

    /// Returns the number of records that match.
    pub(crate) async fn count_matches(
        &self,
        collection: &str,
        filter: Option<Arc<Filter>>,
    ) -> Result<u64, Failure> {
        Ok(self.count(RecordRequest::new(collection, filter, Count)).await?.count)
    }

    /// Computes the vectors of texts. Requires the right for the search or the write that uses them.
    pub(crate) async fn embed(&self, message: EmbedRequest) -> Result<Vec<Vector>, Failure> {
        let method = if message.is_query { "flotilla.v1.Search/Query" } else { "flotilla.v1.Records/Upsert" };
        let response = self.api.embed(self.request(method, message)?).await?;
        response.warning.iter().for_each(|warning| self.warn(warning));
        Ok(response.vectors)
    }

    /// Adds a warning to the response.
    pub(crate) fn warn(&self, text: &str) {
        self.coverage.warnings().add(text);
    }

    /// Returns the schema of a collection with this stored name. Calls no node.
    pub(crate) async fn collection(&self, stored_name: &str) -> Result<PinnedPlacement, Failure> {
        let message = v1::GetCollectionRequest { name: stored_name.to_owned() };
        Ok(self.api.collection(self.request("flotilla.v1.Collections/Get", message)?).await?)
    }

    /// Whether the caller has the right on all collections, and no tenant.
    pub(crate) fn has_right_on_cluster(&self, right: Right) -> bool {
        let caller = self.identity.as_ref().map(|identity| &identity.caller);
        caller.is_none_or(|caller| caller.tenant.is_none() && caller.has_right_on_all(right))
    }

    /// Whether the caller has a row filter or hidden fields.
    pub(crate) fn is_restricted(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.caller.restriction.is_some())
    }

    /// One limit applies to all later writes, so that a slow model leaves them half of the request's time.
    fn embed_until(&self) -> Option<Instant> {
        let start = *self.first_write.get()?;
        let remaining =
            self.deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(start));
        Some(start + LATE_EMBEDDING_TIME_MAX.min(remaining / 2))
    }

    fn request<M>(&self, method: &str, message: M) -> Result<Request<M>, Status> {
        let (metadata, extensions, ()) = self.empty_request(method)?.into_parts();
        Ok(Request::from_parts(metadata, extensions, message))
    }

    fn empty_request(&self, method: &str) -> Result<Request<()>, Status> {
        meter::charge(2_000);
        let mut request = match self.deadline {
            None => Request::new(()),
            Some(deadline) => {
                let remaining = deadline.saturating_duration_since(Instant::now());
                if remaining.is_zero() {
                    let reason = "deadline exceeded before the whole request was processed";
                    return Err(ApiError::DeadlineExceeded(reason.to_owned()).into());
                }
                call_timeout::request((), remaining)
            }
        };
        if let Some(Identity { authenticator, caller }) = &self.identity {
            let (method, right) = check_port(method, Rights::DATA)?;
            let call = AuthorizedCall::new(authenticator, caller.clone(), method, right)?;
            request.extensions_mut().insert(call);
        }
        request.extensions_mut().insert(self.steps.clone());
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_header_contains_both_numbers() {
        let coverage = LastCoverage::default();
        assert_eq!(coverage.header(), None);
        coverage.set(Some(&v1::Coverage {
            partitions_total: 4,
            partitions_answered: 3,
            ..Default::default()
        }));
        coverage.set(None);
        assert_eq!(coverage.header().as_deref(), Some("3/4"));
    }
}
