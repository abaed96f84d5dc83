//! gRPC without a network: in-memory pipes between a client and a server in one process.
//!
//! [`pair`] returns both ends. The [`Connector`] opens pipes, and the listener passes them to tonic's
//! `serve_with_incoming`. The backlog and the buffer of each pipe are bounded. The encoding is the same as
//! over TCP, so an embedded database runs the same code as a cluster.

use std::io;

use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint, Uri};

/// Maximum number of pipes that are opened and not yet accepted.
const BACKLOG: usize = 64;
/// Buffer size per direction of a pipe, in bytes.
const PIPE_BYTES: usize = 1 << 20;

/// The client end. Clones connect to the same listener.
#[derive(Clone, Debug)]
pub struct Connector {
    dialled: mpsc::Sender<io::Result<DuplexStream>>,
}

/// Creates both ends for connections within the process. The listener ends when the last connector is
/// dropped.
pub fn pair() -> (Connector, ReceiverStream<io::Result<DuplexStream>>) {
    let (dialled, accepted) = mpsc::channel(BACKLOG);
    (Connector { dialled }, ReceiverStream::new(accepted))
}

impl Connector {
    /// Opens a pipe. Waits while the backlog is full.
    ///
    /// # Errors
    /// `ConnectionRefused` if the listener was dropped.
    pub async fn connect(&self) -> io::Result<DuplexStream> {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let stopped =
            |_| io::Error::new(io::ErrorKind::ConnectionRefused, "the in-process server has stopped");
        self.dialled.send(Ok(far)).await.map_err(stopped)?;
        Ok(near)
    }

    /// Returns a channel that connects at the first call and reconnects when the pipe breaks.
    pub fn channel(&self) -> Channel {
        let connector = self.clone();
        Endpoint::from_static("http://inproc").connect_with_connector_lazy(tower::service_fn(
            move |_: Uri| {
                let connector = connector.clone();
                async move { connector.connect().await.map(TokioIo::new) }
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn pipe_transfers_bytes() {
        let (connector, mut listener) = pair();
        let mut near = connector.connect().await.unwrap();
        let mut far = listener.next().await.unwrap().unwrap();
        near.write_all(b"hello").await.unwrap();
        let mut bytes = [0; 5];
        far.read_exact(&mut bytes).await.unwrap();
        assert_eq!(&bytes, b"hello");
    }

    #[tokio::test]
    async fn connect_fails_after_listener_drop() {
        let (connector, listener) = pair();
        drop(listener);
        assert_eq!(connector.connect().await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
