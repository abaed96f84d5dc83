//! A TCP proxy between two processes that injects link faults.
//!
//! It can delay bytes, limit their rate, silently hold them in one or both directions, close one direction
//! while the other stays open, and reset all connections. Like TCP, it never loses, changes or reorders
//! bytes. Its memory is bounded by the number of connections times the bytes in flight per connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// Maximum number of simultaneous connections. Further connections wait to be accepted.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of bytes per read.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of chunks in flight per direction of a connection.
const CHUNKS_MAX: usize = 32;

/// A direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    ToServer,
    /// From the server to the client.
    ToClient,
}

/// Both directions, for faults that affect the whole connection.
pub const BOTH: [Direction; 2] = [Direction::ToServer, Direction::ToClient];

/// The faults that apply to all connections.
#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    delay: Duration,
    /// Over all connections, in each direction.
    bytes_per_second: Option<u32>,
    /// Per direction: when the bytes so far have passed the limit.
    free_at: [Option<Instant>; 2],
    /// Per direction.
    is_held: [bool; 2],
    /// Per direction: the number of requested closes.
    closes: [u64; 2],
    /// The number of requested resets.
    resets: u64,
}

/// A running proxy. Dropping it closes its connections.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    conditions: watch::Sender<Faults>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Listens on `listen` and forwards connections to `target`. Requires a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the proxy cannot listen.
    pub fn start(listen: SocketAddr, target: SocketAddr) -> io::Result<Proxy> {
        let listener = std::net::TcpListener::bind(listen)?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let address = listener.local_addr()?;
        let conditions = watch::Sender::new(Faults::default());
        let task = tokio::spawn(accept(listener, target, conditions.clone()));
        Ok(Proxy { address, conditions, task })
    }

    /// Returns the address that the proxy listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Delays all bytes that are read from now on.
    pub fn delay(&self, delay: Duration) {
        self.conditions.send_modify(|conditions| conditions.delay = delay);
    }

    /// Limits the rate of all connections together, in each direction.
    pub fn limit(&self, bytes_per_second: u32) {
        self.conditions.send_modify(|conditions| conditions.bytes_per_second = Some(bytes_per_second));
    }

    /// Holds all bytes in these directions until [`Proxy::release`]. The proxy still accepts connections.
    pub fn hold(&self, directions: &[Direction]) {
        self.conditions.send_modify(|conditions| {
            directions.iter().for_each(|direction| conditions.is_held[*direction as usize] = true);
        });
    }

    /// Forwards bytes again, starting with those that were held.
    pub fn release(&self) {
        self.conditions.send_modify(|conditions| conditions.is_held = [false; 2]);
    }

    /// Closes one direction of all current connections. The other direction stays open.
    pub fn half_close(&self, direction: Direction) {
        self.conditions.send_modify(|conditions| conditions.closes[direction as usize] += 1);
    }

    /// Resets all current connections on both sides.
    pub fn reset(&self) {
        self.conditions.send_modify(|conditions| conditions.resets += 1);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, target: SocketAddr, conditions: watch::Sender<Faults>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    // Dropping the set aborts the connections.
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let Ok((near, _)) = listener.accept().await else { continue };
        let conditions = conditions.clone();
        let initial = *conditions.borrow();
        connections.spawn(async move {
            // If the target is not reachable, the client sees a closed connection.
            if let Ok(far) = TcpStream::connect(target).await {
                forward(near, far, initial, conditions).await;
            }
            drop(permit);
        });
        while connections.try_join_next().is_some() {}
    }
}

/// Forwards both directions until both have ended or a reset is requested.
async fn forward(
    mut near: TcpStream,
    mut far: TcpStream,
    initial: Faults,
    conditions: watch::Sender<Faults>,
) {
    let mut reset_watcher = conditions.subscribe();
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let (from_near, to_near) = near.split();
    let (from_far, to_far) = far.split();
    let requests = forward_one_way(from_near, to_far, Direction::ToServer, initial, conditions.clone());
    let responses = forward_one_way(from_far, to_near, Direction::ToClient, initial, conditions);
    tokio::select! {
        _ = futures::future::join(requests, responses) => {}
        _ = reset_watcher.wait_for(|faults| faults.resets != initial.resets) => {
            // With a linger time of 0, closing the socket sends a reset.
            let _ = (near.set_zero_linger(), far.set_zero_linger());
        }
    }
}

async fn forward_one_way(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    direction: Direction,
    initial: Faults,
    conditions: watch::Sender<Faults>,
) {
    let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let read = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = from.read(&mut chunk).await {
            let mut due = Instant::now();
            conditions.send_if_modified(|faults| {
                if let Some(rate) = faults.bytes_per_second {
                    let free_at = faults.free_at[direction as usize].get_or_insert(due);
                    *free_at = due.max(*free_at) + Duration::from_secs(count as u64) / rate;
                    due = *free_at;
                }
                due += faults.delay;
                false
            });
            if sender.send((due, chunk[..count].to_vec())).await.is_err() {
                break;
            }
        }
        drop(sender);
    };
    let mut hold_watcher = conditions.subscribe();
    let mut close_watcher = conditions.subscribe();
    let write = async {
        while let Some((due, chunk)) = chunks.recv().await {
            tokio::time::sleep_until(due).await;
            let is_free = hold_watcher.wait_for(|faults| !faults.is_held[direction as usize]).await.is_ok();
            if !is_free || to.write_all(&chunk).await.is_err() {
                break;
            }
        }
    };
    let closed = close_watcher
        .wait_for(|faults| faults.closes[direction as usize] != initial.closes[direction as usize]);
    tokio::select! {
        _ = futures::future::join(read, write) => {}
        _ = closed => {}
    }
    // The other side may have closed the connection.
    let _ = to.shutdown().await;
}

#[cfg(test)]
mod tests;
