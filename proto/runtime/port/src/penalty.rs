//! Delays clients that violated the HTTP protocol, for example by resetting masses of calls. New connections
//! from the same address wait before the server reads any byte. Detecting such a violation costs about 1 ms
//! of CPU time. Without the delay, a few clients that reconnect immediately could use all of it.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Delay after the last violation. It limits the cost per address to about 1 % of a CPU.
const PENALTY: Duration = Duration::from_secs(1);
/// Maximum number of remembered addresses. Further ones are not remembered.
const ADDRESSES_MAX: usize = 4_096;

/// Addresses with a recent protocol violation.
#[derive(Debug, Default)]
pub(crate) struct AddressPenalties(Mutex<HashMap<IpAddr, Instant>>);

impl AddressPenalties {
    /// Records a violation.
    pub fn record(&self, address: IpAddr, now: Instant) {
        let mut penalties = self.0.lock();
        if penalties.len() >= ADDRESSES_MAX {
            penalties.retain(|_, until| *until > now);
        }
        if penalties.len() < ADDRESSES_MAX || penalties.contains_key(&address) {
            penalties.insert(address, now + PENALTY);
        }
    }

    /// Returns when a new connection from this address may start, or `None` if it can start immediately.
    pub fn delayed_until(&self, address: IpAddr, now: Instant) -> Option<Instant> {
        let mut penalties = self.0.lock();
        let until = penalties.get(&address).copied()?;
        if until <= now {
            penalties.remove(&address);
        }
        (until > now).then_some(until)
    }
}

/// Returns whether the client violated the protocol. Network errors and timeouts do not count.
pub(crate) fn is_protocol_violation(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    let mut is_http = false;
    while let Some(error) = next {
        if error.is::<io::Error>() {
            return false;
        }
        if let Some(http) = error.downcast_ref::<hyper::Error>() {
            is_http |= !http.is_timeout() && !http.is_incomplete_message();
        }
        next = error.source();
    }
    is_http
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn penalty_applies_to_one_address() {
        let penalties = AddressPenalties::default();
        let now = Instant::now();
        let bad = IpAddr::from([10, 0, 0, 1]);
        let good = IpAddr::from([10, 0, 0, 2]);
        penalties.record(bad, now);
        assert_eq!(penalties.delayed_until(bad, now), Some(now + PENALTY));
        assert_eq!(penalties.delayed_until(good, now), None);
        assert_eq!(penalties.delayed_until(bad, now + PENALTY), None);
        assert!(penalties.0.lock().is_empty(), "expired entries are removed");
    }

    #[test]
    fn number_of_addresses_is_limited() {
        let penalties = AddressPenalties::default();
        let now = Instant::now();
        let address = |n: u32| IpAddr::from(n.to_be_bytes());
        for n in 0..ADDRESSES_MAX as u32 + 10 {
            penalties.record(address(n), now);
        }
        assert_eq!(penalties.0.lock().len(), ADDRESSES_MAX);
        penalties.record(address(1), now + PENALTY);
        assert_eq!(penalties.0.lock().len(), 1, "expired entries make room for new ones");
    }

    #[test]
    fn network_errors_are_no_violation() {
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert!(!is_protocol_violation(&reset));
        assert!(!is_protocol_violation(&io::Error::other(reset)));
    }
}
