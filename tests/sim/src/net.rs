//! Connections over turmoil's network, and functions that break them.
//!
//! turmoil's TCP does not retransmit, so a connection that has lost a segment stays silent forever. After a
//! link was cut and repaired, its connections are therefore [reset](reset), like real connections that time
//! out.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use flotilla_test_env::Disk;
use futures::Stream;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::{TcpListener, TcpStream};

/// Open connections, registered by the connecting and the accepting side.
static OPEN: Mutex<Vec<Arc<Connection>>> = Mutex::new(Vec::new());
/// A host that stops sending as soon as its disk has stopped.
static SILENCED: Mutex<Option<(String, Arc<Disk>)>> = Mutex::new(None);
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);

/// One end of a connection.
struct Connection {
    from: String,
    to: String,
    is_reset: AtomicBool,
    wakers: Mutex<Vec<Waker>>,
}

/// Returns the number of connection ends created so far.
pub fn ends_created() -> u64 {
    CONNECTIONS.load(Ordering::Relaxed)
}

/// Resets the connections between two hosts, or all connections of one host. Returns the number of affected
/// connection ends.
pub fn reset(a: &str, b: Option<&str>) -> usize {
    let is_affected = |connection: &Connection| {
        let has_end = |name: &str| connection.from == name || connection.to == name;
        has_end(a) && b.is_none_or(has_end)
    };
    let mut connections = OPEN.lock();
    connections.retain(|connection| Arc::strong_count(connection) > 1);
    let affected: Vec<Arc<Connection>> =
        connections.iter().filter(|connection| is_affected(connection)).cloned().collect();
    drop(connections);
    for connection in &affected {
        connection.is_reset.store(true, Ordering::SeqCst);
        std::mem::take(&mut *connection.wakers.lock()).into_iter().for_each(Waker::wake);
    }
    affected.len()
}

/// Stops all traffic from a host at the moment when its disk stops, instead of at the end of the tick. Data
/// sent before still arrives.
pub fn silence_with(host: &str, disk: &Arc<Disk>) {
    *SILENCED.lock() = Some((host.to_owned(), disk.clone()));
}

fn is_silent(host: &str) -> bool {
    SILENCED.lock().as_ref().is_some_and(|(name, disk)| name == host && disk.stopped_at().is_some())
}

/// A turmoil connection that can be reset.
pub struct ResettableStream {
    stream: TcpStream,
    connection: Arc<Connection>,
    /// The host at this end.
    host: String,
}

impl ResettableStream {
    fn over(stream: TcpStream, host: String, from: String, to: String) -> ResettableStream {
        let connection = Connection { from, to, is_reset: AtomicBool::new(false), wakers: Mutex::default() };
        let connection = Arc::new(connection);
        OPEN.lock().push(connection.clone());
        CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        ResettableStream { stream, connection, host }
    }

    fn check_open(&self, context: &Context<'_>) -> io::Result<()> {
        if self.connection.is_reset.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let mut wakers = self.connection.wakers.lock();
        if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            wakers.push(context.waker().clone());
        }
        Ok(())
    }
}

impl AsyncRead for ResettableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_read(context, bytes)
    }
}

impl AsyncWrite for ResettableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        if is_silent(&self.host) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Connected for ResettableStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

fn host_name(address: std::net::IpAddr) -> String {
    turmoil::reverse_lookup(address).unwrap_or_else(|| address.to_string())
}

async fn dial(uri: Uri) -> io::Result<TokioIo<ResettableStream>> {
    let host = uri.host().unwrap_or_default().to_owned();
    let port = uri.port_u16().unwrap_or(0);
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    let from = host_name(stream.local_addr()?.ip());
    Ok(TokioIo::new(ResettableStream::over(stream, from.clone(), from, host)))
}

/// Returns a channel to an endpoint. It connects on first use.
pub fn connect(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(dial))
}

/// Accepts connections on a port of the calling host.
///
/// # Errors
/// Returns an error if the port is in use.
pub async fn listen(
    port: u16,
) -> io::Result<impl Stream<Item = io::Result<ResettableStream>> + Send + 'static> {
    let listener = TcpListener::bind((std::net::Ipv4Addr::UNSPECIFIED, port)).await?;
    Ok(futures::stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.and_then(|(stream, from)| {
            let to = host_name(stream.local_addr()?.ip());
            Ok(ResettableStream::over(stream, to.clone(), host_name(from.ip()), to))
        });
        Some((accepted, listener))
    }))
}
