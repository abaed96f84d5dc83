//! The client side of a build: tries the builders, and then builds on the node.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_env::clock::{self, Instant};
use flotilla_index::any_index::IndexBuildParams;
use flotilla_index::{AnyIndex, BuildDispatcher, BuildJob, BuildMethod, Cancelled, Rows, VectorIndex as _};
use flotilla_proto::api_error::status_text;
use flotilla_proto::peer::BuildPiece;
use flotilla_proto::peer::builder_client::BuilderClient;
use flotilla_raft::peers;
use flotilla_security::ClusterTrust;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::messages::{
    JobDescription, MethodDescription, PIECE_BYTES, QUEUED_PIECES_MAX, REVISION, next_piece, piece_of,
    pieces_of,
};

/// A build waits this long for busy builders.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(30);
const BUSY_PAUSE: Duration = Duration::from_millis(250);
/// Time in which a builder must accept or reject a build.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);
/// A builder that has failed receives no builds for this time.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
const CANCELLATION_INTERVAL: Duration = Duration::from_millis(20);
/// An index can exceed twice the estimated memory of its build by this size.
const INDEX_SLACK_BYTES: u64 = 64 << 20;
/// Number of pieces that the disk reads ahead.
const READ_AHEAD_PIECES: usize = 8;

/// Totals since the start of the node.
#[derive(Debug, Default)]
pub struct BuildCounters {
    /// Duration of the builds that a builder has completed, with the waits and the transfers.
    pub builder_micros: AtomicU64,
    /// Duration of all other builds.
    pub node_micros: AtomicU64,
}

/// The builders of a node. Without any, all builds run on the node.
#[derive(Debug, Default)]
pub struct BuilderPool {
    builders: Vec<RemoteBuilder>,
    trust: ClusterTrust,
    runtime: Option<Handle>,
    next: AtomicUsize,
    /// The time that builds have taken.
    pub counters: BuildCounters,
}

#[derive(Debug)]
struct RemoteBuilder {
    address: String,
    /// The last failure, unless a build has succeeded since.
    failure: Mutex<Option<Instant>>,
}

impl BuildDispatcher for BuilderPool {
    fn dispatch(&self, mut job: BuildJob<'_>) -> Result<AnyIndex, Cancelled> {
        let started = clock::now();
        let mut built = None;
        if let Some(runtime) =
            self.runtime.as_ref().filter(|_| self.builders.iter().any(RemoteBuilder::is_usable))
        {
            // The transfer computes new checksums, so it must not start with a damaged index.
            if matches!(job.method, BuildMethod::Update(base) if !base.is_reusable(job.input)) {
                job.method = BuildMethod::New(IndexBuildParams::Clusters);
            }
            built = runtime.block_on(async {
                tokio::select! {
                    index = self.try_builders(job) => Ok(index),
                    () = cancellation(job) => Err(Cancelled),
                }
            })?;
        }
        let counter =
            if built.is_some() { &self.counters.builder_micros } else { &self.counters.node_micros };
        let result = built.map_or_else(|| job.run(), Ok);
        counter.fetch_add(started.elapsed().as_micros() as u64, Ordering::Relaxed);
        result
    }
}

async fn cancellation(job: BuildJob<'_>) {
    while !job.input.progress.is_cancelled() {
        clock::sleep(CANCELLATION_INTERVAL).await;
    }
}

impl BuilderPool {
    /// Each of the `addresses` is `host:port`, and can lead to several builders. Must be called within a
    /// runtime.
    pub fn new(addresses: &[String], trust: ClusterTrust) -> BuilderPool {
        let builders = addresses
            .iter()
            .map(|address| RemoteBuilder { address: address.clone(), failure: Mutex::default() });
        BuilderPool {
            builders: builders.collect(),
            trust,
            runtime: Some(Handle::current()),
            ..Default::default()
        }
    }

    /// Returns `None` if all builders have failed, or have stayed busy.
    async fn try_builders(&self, job: BuildJob<'_>) -> Option<AnyIndex> {
        let deadline = clock::now() + BUSY_WAIT_MAX;
        let mut candidates: Vec<_> = self.builders.iter().collect();
        candidates.rotate_left(self.next.fetch_add(1, Ordering::Relaxed) % self.builders.len());
        while clock::now() < deadline {
            let mut busy = Vec::new();
            for builder in candidates.into_iter().filter(|builder| builder.is_usable()) {
                match builder.build(job, &self.trust).await {
                    Ok(index) => {
                        *builder.failure.lock() = None;
                        return Some(index);
                    }
                    Err(status) if status.code() == Code::ResourceExhausted => busy.push(builder),
                    Err(status) => builder.record_failure(&status),
                }
            }
            if busy.is_empty() {
                break;
            }
            candidates = busy;
            clock::sleep(BUSY_PAUSE).await;
        }
        None
    }
}

impl RemoteBuilder {
    fn is_usable(&self) -> bool {
        self.failure.lock().is_none_or(|at| at.elapsed() >= FAILURE_PAUSE)
    }

    fn record_failure(&self, status: &Status) {
        // Such a rejection concerns only this build. Builders that are scaled to zero fail each time.
        if status.code() == Code::FailedPrecondition || self.failure.lock().replace(clock::now()).is_none() {
            tracing::warn!(
                builder = self.address,
                reason = status_text(status),
                "a builder has not built an index"
            );
        }
    }

    async fn build(&self, job: BuildJob<'_>, trust: &ClusterTrust) -> Result<AnyIndex, Status> {
        let endpoint =
            peers::endpoint(&self.address, trust).map_err(|error| Status::unavailable(error.to_string()))?;
        // With a connection for each call, a load balancer can select another builder.
        let mut client = BuilderClient::new(trust.connect_lazy(&endpoint));
        let mut buffers = Vec::new();
        let method = match job.method {
            BuildMethod::New(params) => MethodDescription::New(params),
            BuildMethod::Coarse => MethodDescription::Coarse,
            BuildMethod::Update(base) => {
                buffers = base.index.sections();
                let base_bytes = buffers.iter().map(|section| section.len() as u64).sum();
                buffers.insert(0, bytemuck::cast_slice(base.new_rows).into());
                MethodDescription::Update { base_rows: base.new_rows.len() as u32, base_bytes }
            }
        };
        let rows = job.input.rows;
        let description = JobDescription {
            revision: REVISION,
            rows: rows.len() as u32,
            words: rows.dims() as u32,
            distance: job.input.distance,
            method,
            memory_bytes: job.memory_bytes,
        };
        let description =
            postcard::to_vec(&description).map_err(|error| Status::internal(error.to_string()))?;
        let (requests, stream) = mpsc::channel(QUEUED_PIECES_MAX);
        let _ = requests.send(piece_of(description)).await;
        let accepted = tokio::time::timeout(ACCEPT_TIMEOUT, client.build(ReceiverStream::new(stream))).await;
        let responses = accepted
            .map_err(|_| Status::deadline_exceeded(format!("no answer within {ACCEPT_TIMEOUT:?}")))??;
        let send = async {
            for piece in row_pieces(rows).chain(buffers.iter().flat_map(|buffer| pieces_of(buffer))) {
                // The response contains the reason.
                if requests.send(piece).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        let ((), index) = tokio::try_join!(send, receive_index(job, responses.into_inner()))?;
        Ok(index)
    }
}

fn row_pieces(rows: Rows<'_>) -> impl Iterator<Item = BuildPiece> {
    let row_bytes = 4 * rows.dims();
    let step = PIECE_BYTES.div_ceil(row_bytes);
    (0..rows.len()).step_by(step).map(move |start| {
        let end = rows.len().min(start + step);
        let ahead = start + READ_AHEAD_PIECES * step;
        rows.will_read(if start == 0 { 0 } else { ahead }..ahead + step);
        let mut data = Vec::with_capacity(step * row_bytes);
        (start..end).for_each(|row| data.extend_from_slice(bytemuck::cast_slice(rows.row(row as u32))));
        rows.release(start..end);
        piece_of(data)
    })
}

async fn receive_index(job: BuildJob<'_>, mut pieces: Streaming<BuildPiece>) -> Result<AnyIndex, Status> {
    let bytes_max = 2 * job.memory_bytes + INDEX_SLACK_BYTES;
    let mut bytes = Vec::new();
    while let Some(piece) = next_piece(&mut pieces).await? {
        job.input.progress.count(piece.rows_done);
        if (bytes.len() + piece.data.len()) as u64 > bytes_max {
            return Err(Status::data_loss(format!("the index exceeds {bytes_max} bytes")));
        }
        bytes.extend_from_slice(&piece.data);
    }
    let index = AnyIndex::open(bytes.into()).map_err(|error| Status::data_loss(error.to_string()))?;
    // The node would replace an outdated index again and again.
    let is_outdated = matches!(&index, AnyIndex::Clusters(clusters) if clusters.is_outdated());
    if is_outdated || index.len() != job.input.rows.len() {
        return Err(Status::data_loss("the index is outdated, or has another number of rows"));
    }
    Ok(index)
}
