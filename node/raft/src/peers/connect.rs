//! Creates connections to other nodes.

#[cfg(any(test, feature = "sim"))]
use std::sync::OnceLock;

use flotilla_security::{AuthenticatedChannel, ClusterTrust};
#[cfg(any(test, feature = "sim"))]
use tonic::transport::Channel;
use tonic::transport::Endpoint;

/// Connects through the simulator's network.
#[cfg(any(test, feature = "sim"))]
static SIMULATED: OnceLock<fn(&Endpoint) -> Channel> = OnceLock::new();

/// Uses a simulated network for all later connections. Further calls have no effect.
#[cfg(any(test, feature = "sim"))]
pub fn simulate(connect: fn(&Endpoint) -> Channel) {
    let _ = SIMULATED.set(connect);
}

/// Returns a channel that connects on first use and reconnects after a failure. It authenticates with the
/// credentials in `trust`.
pub fn connect_lazy(endpoint: &Endpoint, trust: &ClusterTrust) -> AuthenticatedChannel {
    #[cfg(any(test, feature = "sim"))]
    if let Some(connect) = SIMULATED.get() {
        return trust.with_key(connect(endpoint));
    }
    trust.connect_lazy(endpoint)
}
