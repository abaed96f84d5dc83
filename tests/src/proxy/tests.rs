use std::net::Ipv4Addr;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);
const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Starts a server and a proxy in front of it. Returns the proxy and both ends of a connection through it.
async fn connect_through_proxy() -> (Proxy, TcpStream, TcpStream) {
    let server = TcpListener::bind(LOOPBACK).await.unwrap();
    let proxy = Proxy::start(LOOPBACK, server.local_addr().unwrap()).unwrap();
    let (near, far) = tokio::join!(TcpStream::connect(proxy.address()), server.accept());
    (proxy, near.unwrap(), far.unwrap().0)
}

async fn assert_arrives(stream: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    tokio::time::timeout(TIMEOUT, stream.read_exact(&mut received)).await.unwrap().unwrap();
    assert_eq!(received, bytes);
}

/// Returns whether no bytes have arrived.
fn has_no_data(stream: &TcpStream) -> bool {
    matches!(stream.try_read(&mut [0; 1]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

#[tokio::test]
async fn proxy_forwards_bytes_and_closes_in_both_directions() {
    let (_proxy, mut near, mut far) = connect_through_proxy().await;
    near.write_all(b"there").await.unwrap();
    assert_arrives(&mut far, b"there").await;
    far.write_all(b"back").await.unwrap();
    assert_arrives(&mut near, b"back").await;
    near.shutdown().await.unwrap();
    assert_eq!(far.read(&mut [0; 1]).await.unwrap(), 0);
    far.write_all(b"still").await.unwrap();
    assert_arrives(&mut near, b"still").await;
}

#[tokio::test]
async fn held_bytes_arrive_after_release() {
    let (proxy, mut near, mut far) = connect_through_proxy().await;
    proxy.hold(&[Direction::ToServer]);
    near.write_all(b"held").await.unwrap();
    far.write_all(b"back").await.unwrap();
    assert_arrives(&mut near, b"back").await;
    assert!(has_no_data(&far));
    proxy.release();
    assert_arrives(&mut far, b"held").await;
}

#[tokio::test]
async fn delayed_bytes_arrive_late_and_in_order() {
    let (proxy, mut near, mut far) = connect_through_proxy().await;
    let delay = Duration::from_millis(80);
    proxy.delay(delay);
    let begin = Instant::now();
    near.write_all(b"late").await.unwrap();
    assert_arrives(&mut far, b"late").await;
    assert!(begin.elapsed() >= delay);
    near.write_all(b"one").await.unwrap();
    proxy.delay(Duration::ZERO);
    near.write_all(b"two").await.unwrap();
    assert_arrives(&mut far, b"onetwo").await;
}

#[tokio::test]
async fn half_closed_proxy_forwards_other_direction() {
    let (proxy, near, mut far) = connect_through_proxy().await;
    proxy.half_close(Direction::ToClient);
    let mut near = near;
    assert_eq!(tokio::time::timeout(TIMEOUT, near.read(&mut [0; 1])).await.unwrap().unwrap(), 0);
    near.write_all(b"there").await.unwrap();
    assert_arrives(&mut far, b"there").await;
}

#[tokio::test]
async fn reset_closes_both_sides_and_allows_new_connections() {
    let server = TcpListener::bind(LOOPBACK).await.unwrap();
    let proxy = Proxy::start(LOOPBACK, server.local_addr().unwrap()).unwrap();
    let (near, far) = tokio::join!(TcpStream::connect(proxy.address()), server.accept());
    let mut near = near.unwrap();
    let (mut far, _) = far.unwrap();
    near.write_all(b"x").await.unwrap();
    assert_arrives(&mut far, b"x").await;
    proxy.reset();
    for end in [&mut near, &mut far] {
        let result = tokio::time::timeout(TIMEOUT, end.read(&mut [0; 1])).await.unwrap();
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
    let (near, far) = tokio::join!(TcpStream::connect(proxy.address()), server.accept());
    near.unwrap().write_all(b"anew").await.unwrap();
    assert_arrives(&mut far.unwrap().0, b"anew").await;
}
