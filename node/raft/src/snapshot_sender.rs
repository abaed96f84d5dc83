//! Sender of a Raft snapshot. It creates hard links to the durable state, offers the files with their
//! checksums, and sends only the missing data, in pieces and with a rate limit.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::transfer::{TemporaryFolder, Throttle, checksum, read_piece};
use flotilla_env::{fs, task};
use flotilla_proto::peer;
use flotilla_proto::peer::raft_client::RaftClient;
use flotilla_security::AuthenticatedChannel;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::types::{Mark, Vote, encode};

/// Maximum size of one piece in bytes.
pub(super) const PIECE_BYTES: usize = 1 << 20;
/// Number of pieces to read before the network has sent them.
const PIECES_AHEAD: usize = 4;
/// Maximum number of files in a snapshot.
pub(super) const FILES_MAX: usize = 1 << 16;
/// Timeout for the receiver to compare its files, and to install the snapshot.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

/// Infix in the names of folders with links, between the name of the original folder and a random suffix.
pub(super) const LINKS_INFIX: &str = ".out-";

/// Header of a snapshot offer.
pub(super) type OfferHead = (Vote, Mark);

/// Sends a snapshot. Returns the receiver's vote.
pub(super) async fn send(
    mut client: RaftClient<AuthenticatedChannel>,
    to: peer::To,
    vote: Vote,
    state: DurableState,
    throttle: Arc<Throttle>,
) -> Result<Vote, Status> {
    let links = state.links.clone().ok_or_else(|| internal("this replica has no durable state to send"))?;
    let listed_links = links.clone();
    let files = task::spawn_cpu(move || list(&listed_links.0)).await;
    let files = files.map_err(internal)?.map_err(internal)?;
    let head: OfferHead = (vote, state.mark.clone());
    let head = encode(&head).map_err(internal)?;
    let offer = peer::SnapshotOffer { to: Some(to.clone()), head, files: files.clone() };
    let mut request = tonic::Request::new(offer);
    request.set_timeout(RESPONSE_TIMEOUT);
    let response = client.offer(request).await?.into_inner();
    // A refusal contains the vote of the receiver, which is a result for Raft and not an error.
    if !response.refused.is_empty() {
        return postcard::from_bytes(&response.refused).map_err(internal);
    }
    // The receiver returns one offset per file, so that an interrupted transfer resumes.
    if response.from.len() != files.len() {
        return Err(internal(format!(
            "the receiver responded with {} offsets for {} files",
            response.from.len(),
            files.len()
        )));
    }
    let bytes: u64 =
        files.iter().zip(&response.from).map(|(file, offset)| file.bytes.saturating_sub(*offset)).sum();
    tracing::info!(group = to.group, node = to.node, files = files.len(), bytes, "sending a Raft snapshot");
    let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
    let reader = task::spawn(read(links, to, files, response.from, sender, throttle));
    let result = client.send(ReceiverStream::new(pieces)).await;
    reader.abort();
    let installed = result?.into_inner();
    postcard::from_bytes(&installed.body).map_err(internal)
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

/// Lists all files below `folder` with their lengths and checksums, sorted by path.
pub(super) fn list(folder: &Path) -> std::io::Result<Vec<peer::SnapshotFile>> {
    let paths = fs::read_tree(folder)?.files;
    if paths.len() > FILES_MAX {
        return Err(std::io::Error::other(format!("the snapshot has more than {FILES_MAX} files")));
    }
    let files = paths.into_iter().map(|path| {
        let (bytes, crc) = checksum(&folder.join(&path))?;
        Ok(peer::SnapshotFile { path, bytes, crc })
    });
    files.collect()
}

async fn read(
    links: Arc<TemporaryFolder>,
    to: peer::To,
    files: Vec<peer::SnapshotFile>,
    offsets: Vec<u64>,
    sender: mpsc::Sender<peer::SnapshotPiece>,
    throttle: Arc<Throttle>,
) {
    assert_eq!(files.len(), offsets.len(), "the caller rejects a response without one offset per file");
    // The first piece contains the group, even if no data is missing.
    let first = peer::SnapshotPiece {
        to: Some(to),
        file: 0,
        offset: offsets.first().copied().unwrap_or(0),
        bytes: Bytes::new(),
    };
    if sender.send(first).await.is_err() {
        return;
    }
    for (n, (file, start)) in files.iter().zip(offsets).enumerate() {
        let mut offset = start;
        while offset < file.bytes {
            let path = links.0.join(&file.path);
            let length = usize::try_from(file.bytes - offset).unwrap_or(usize::MAX).min(PIECE_BYTES);
            throttle.take(length).await;
            let bytes = task::spawn_cpu(move || {
                let mut bytes = vec![0; length];
                read_piece(&path, offset, &mut bytes).map(|()| bytes)
            });
            let bytes = match bytes.await.unwrap_or_else(|lost| Err(std::io::Error::other(lost))) {
                Ok(bytes) => bytes,
                Err(error) => return tracing::warn!(file = file.path, %error, "cannot read a Raft snapshot"),
            };
            let piece = peer::SnapshotPiece { to: None, file: n as u32, offset, bytes: Bytes::from(bytes) };
            if sender.send(piece).await.is_err() {
                return;
            }
            offset += length as u64;
        }
    }
}

/// The durable state at a mark, as the content of a snapshot.
#[derive(Clone, Debug)]
pub struct DurableState {
    pub(super) mark: Mark,
    /// Hard links to the files, if the snapshot is sent.
    pub(super) links: Option<Arc<TemporaryFolder>>,
}
