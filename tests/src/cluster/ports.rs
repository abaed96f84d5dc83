//! Free ports that stay free while their owner is stopped.
//!
//! The operating system assigns ports from the ephemeral range, which it also uses for outgoing connections.
//! A client could therefore take the port of a stopped node. So this module chooses random ports below that
//! range and checks that they are free. Tests in other threads and processes must not choose them either,
//! so a UDP socket with the same number reserves each port until this process ends.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

use anyhow::bail;
use rand::RngExt as _;

use crate::seed::generator;

/// Maximum number of attempts.
const ATTEMPTS_MAX: usize = 200;
/// Lowest port to use.
const PORT_MIN: u16 = 10_240;
/// Start of the ephemeral range if the system does not define it.
const EPHEMERAL_START: u16 = 32_768;

/// Returns a port that is currently free on all of these addresses.
///
/// # Errors
/// Returns an error if no free port is found.
pub fn free_port(hosts: &[IpAddr]) -> anyhow::Result<u16> {
    // Not seeded, so that two test processes choose different ports. No result depends on this choice.
    let mut rng = generator(RandomState::new().build_hasher().finish());
    let end = ephemeral_start().max(PORT_MIN + 1);
    for _ in 0..ATTEMPTS_MAX {
        let port = rng.random_range(PORT_MIN..end);
        if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
            && hosts.iter().all(|host| TcpListener::bind((*host, port)).is_ok())
        {
            std::mem::forget(reservation);
            return Ok(port);
        }
    }
    bail!("no free port on {hosts:?} in {ATTEMPTS_MAX} tries")
}

fn ephemeral_start() -> u16 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    range.split_whitespace().next().and_then(|first| first.parse().ok()).unwrap_or(EPHEMERAL_START)
}
