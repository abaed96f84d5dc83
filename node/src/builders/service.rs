//! The server side of a build. Its input stays in memory, and never reaches a disk.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::task;
use flotilla_index::clusters::BaseIndex;
use flotilla_index::{
    AnyIndex, BuildInput, BuildJob, BuildMethod, BuildThreads, Clusters, Device, Progress, Rows,
    VectorIndex as _,
};
use flotilla_proto::peer::BuildPiece;
use flotilla_proto::peer::builder_server::{Builder, BuilderServer};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::messages::{
    JobDescription, MethodDescription, QUEUED_PIECES_MAX, REVISION, next_piece, pieces_of,
};

/// With two, the first index of new rows does not wait for a merge.
const BUILDS_MAX: usize = 2;
/// The builds may use this fraction (1/n) of the memory limit less than all of it.
const SPARE_MEMORY_DIVISOR: u64 = 4;
const MEMORY_UNIT_BYTES: u64 = 1 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

type Responses = mpsc::Sender<Result<BuildPiece, Status>>;

/// Serves the builds of nodes.
#[derive(Debug)]
pub struct BuilderService {
    threads: usize,
    shared_threads: Arc<BuildThreads>,
    device: Arc<dyn Device>,
    builds: Arc<Semaphore>,
    /// One permit for each [`MEMORY_UNIT_BYTES`].
    memory: Arc<Semaphore>,
    memory_units: u32,
}

/// An accepted build.
struct Build {
    description: JobDescription,
    threads: usize,
    progress: Arc<Progress>,
    _permits: [OwnedSemaphorePermit; 2],
}

impl BuilderService {
    /// `memory_bytes` is the limit of the process; 0 if it is unknown.
    pub fn new(threads: usize, memory_bytes: u64, device: Arc<dyn Device>) -> BuilderService {
        let units = (memory_bytes - memory_bytes / SPARE_MEMORY_DIVISOR) / MEMORY_UNIT_BYTES;
        let memory_units = u32::try_from(units).ok().filter(|_| memory_bytes > 0).unwrap_or(u32::MAX);
        BuilderService {
            threads,
            shared_threads: Arc::new(BuildThreads::new(|threads| threads)),
            device,
            builds: Arc::new(Semaphore::new(BUILDS_MAX)),
            memory: Arc::new(Semaphore::new(memory_units as usize)),
            memory_units,
        }
    }

    /// Returns the service without access control.
    pub fn into_routes(self) -> Routes {
        Routes::new(BuilderServer::new(self))
    }

    fn accept(&self, description: JobDescription) -> Result<Build, Status> {
        let needed = description.total_bytes().div_ceil(MEMORY_UNIT_BYTES);
        let Some(units) = u32::try_from(needed).ok().filter(|units| *units <= self.memory_units) else {
            return Err(Status::failed_precondition(format!(
                "the build needs {needed} MiB, but the builder has {} MiB for builds; raise its memory limit",
                self.memory_units
            )));
        };
        let busy = |_| Status::resource_exhausted("the builder is busy");
        let turn = self.builds.clone().try_acquire_owned().map_err(busy)?;
        let memory = self.memory.clone().try_acquire_many_owned(units).map_err(busy)?;
        let progress = Progress::on_device(self.device.clone()).with_threads(self.shared_threads.clone());
        Ok(Build {
            description,
            threads: self.threads,
            progress: Arc::new(progress),
            _permits: [turn, memory],
        })
    }
}

#[flotilla_proto::async_service]
impl Builder for BuilderService {
    type BuildStream = ReceiverStream<Result<BuildPiece, Status>>;

    async fn build(
        &self,
        request: Request<Streaming<BuildPiece>>,
    ) -> Result<Response<Self::BuildStream>, Status> {
        let mut pieces = request.into_inner();
        let first = next_piece(&mut pieces).await?.unwrap_or_default();
        let description = postcard::from_bytes::<JobDescription>(&first.data).ok();
        let description = description.filter(|description| description.revision == REVISION);
        let build =
            self.accept(description.ok_or_else(|| {
                Status::failed_precondition("the builder has another version than the node")
            })?)?;
        let (responses, stream) = mpsc::channel(QUEUED_PIECES_MAX);
        task::spawn(async move {
            if let Err(status) = build.serve(pieces, &responses).await {
                tracing::info!(reason = status.message(), "a build has ended without an index");
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Returns the next `len` values of the stream. Reports each piece, because a large input takes long.
async fn receive<T: bytemuck::Pod>(
    pieces: &mut Streaming<BuildPiece>,
    len: usize,
    responses: &Responses,
) -> Result<Vec<T>, Status> {
    let mut values = vec![T::zeroed(); len];
    let mut rest: &mut [u8] = bytemuck::cast_slice_mut(&mut values);
    while !rest.is_empty() {
        let piece = next_piece(pieces).await?;
        let (piece, target) = piece
            .and_then(|piece| rest.split_off_mut(..piece.data.len()).map(|target| (piece, target)))
            .ok_or_else(|| Status::invalid_argument("the input has another length than its description"))?;
        target.copy_from_slice(&piece.data);
        let _ = responses.try_send(Ok(BuildPiece::default()));
    }
    Ok(values)
}

impl Build {
    async fn serve(self, mut pieces: Streaming<BuildPiece>, responses: &Responses) -> Result<(), Status> {
        let JobDescription { rows, words, method, .. } = self.description;
        let values = receive(&mut pieces, rows as usize * words as usize, responses).await?;
        let mut base = None;
        if let MethodDescription::Update { base_rows, base_bytes } = method {
            let new_rows = receive(&mut pieces, base_rows as usize, responses).await?;
            base = Some((new_rows, receive(&mut pieces, base_bytes as usize, responses).await?));
        }
        let progress = self.progress.clone();
        // The permits last as long as the computation, and then as long as its result.
        let mut work = std::pin::pin!(task::spawn_cpu(move || (self.run(&values, base), self)));
        let mut reported = 0;
        let (index, _build) = loop {
            let result = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await;
            let done = progress.done();
            let piece =
                BuildPiece { rows_done: done - std::mem::replace(&mut reported, done), ..Default::default() };
            if responses.send(Ok(piece)).await.is_err() {
                progress.cancel();
                return Err(Status::cancelled("the node has ended the call"));
            }
            if let Ok(result) = result {
                break result.map_err(|lost| Status::internal(lost.to_string()))?;
            }
        };
        for section in index?.sections() {
            for piece in pieces_of(&section) {
                responses
                    .send(Ok(piece))
                    .await
                    .map_err(|_| Status::cancelled("the node has ended the call"))?;
            }
        }
        Ok(())
    }

    fn run(&self, values: &[f32], base: Option<(Vec<u32>, Vec<u8>)>) -> Result<AnyIndex, Status> {
        let JobDescription { words, distance, method, memory_bytes, .. } = self.description;
        let rows =
            Rows::new(values, words as usize).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let (new_rows, bytes) = base.unwrap_or_default();
        let index;
        let method = match method {
            MethodDescription::New(params) => BuildMethod::New(params),
            MethodDescription::Coarse => BuildMethod::Coarse,
            MethodDescription::Update { .. } => {
                let opened = Clusters::open(bytes.into()).ok().filter(|index| index.len() == new_rows.len());
                index = opened.ok_or_else(|| Status::invalid_argument("the index to update is invalid"))?;
                BuildMethod::Update(BaseIndex { index: &index, new_rows: &new_rows })
            }
        };
        let input = BuildInput { rows, distance, threads: self.threads, progress: &self.progress };
        BuildJob { input, method, memory_bytes }.run().map_err(|error| Status::cancelled(error.to_string()))
    }
}
