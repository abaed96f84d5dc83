//! Connections over turmoil's network, and functions that break them.
//!
//! turmoil's TCP does not retransmit, so a connection that has lost a segment stays silent forever. After a
//! link was cut and repaired, its connections are therefore [reset](reset), like real connections that time
//! out.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use flotilla_test_env::Disk;
use futures::Stream;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::{TcpListener, TcpStream};

use crate::conditions;

/// The connections of a slow link take turns with packets of this size.
const PACKET_BYTES: usize = 1_500;

/// For each slow host and direction (true: outgoing), when its link is free, and the bytes so far.
static SLOW_LINKS: Mutex<BTreeMap<(String, bool), (Instant, u64)>> = Mutex::new(BTreeMap::new());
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

/// Returns the number of bytes that a host has sent while its link was slow.
pub fn slowly_sent(host: &str) -> u64 {
    SLOW_LINKS.lock().get(&(host.to_owned(), true)).map_or(0, |(_, bytes)| *bytes)
}

/// A turmoil connection that can be reset.
pub struct ResettableStream {
    stream: TcpStream,
    connection: Arc<Connection>,
    /// The host at this end.
    host: String,
    /// The end and the size of a packet on a slow link.
    packet: Option<(Pin<Box<Sleep>>, usize)>,
}

impl ResettableStream {
    fn over(stream: TcpStream, host: String, from: String, to: String) -> ResettableStream {
        let connection = Connection { from, to, is_reset: AtomicBool::new(false), wakers: Mutex::default() };
        let connection = Arc::new(connection);
        OPEN.lock().push(connection.clone());
        CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        ResettableStream { stream, connection, host, packet: None }
    }

    /// Queues a packet with a part of `bytes`, if one of the hosts has a slow link.
    fn queue_packet(&self, bytes: usize) -> Option<(Pin<Box<Sleep>>, usize)> {
        let ends = [&self.connection.from, &self.connection.to];
        let (host, rate) = ends.into_iter().find_map(|host| Some((host, conditions::link_rate(host)?)))?;
        if ends.iter().any(|host| *host == "clients") {
            return None;
        }
        let bytes = bytes.min(PACKET_BYTES);
        let now = Instant::now();
        let mut links = SLOW_LINKS.lock();
        let (free_at, total) = links.entry((host.clone(), *host == self.host)).or_insert((now, 0));
        *free_at = now.max(*free_at) + Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        *total += bytes as u64;
        Some((Box::pin(tokio::time::sleep(*free_at - now)), bytes))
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
        self.packet = self.packet.take().or_else(|| self.queue_packet(bytes.len()));
        if let Some((end, _)) = &mut self.packet {
            ready!(end.as_mut().poll(context));
        }
        let size = self.packet.take().map_or(usize::MAX, |(_, size)| size);
        Pin::new(&mut self.stream).poll_write(context, &bytes[..size.min(bytes.len())])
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
