//! The addresses of the routers, and the order in which the client tries them.
//!
//! Every router can serve every call, so the roles only set the order: writes and master reads first use the
//! `master` addresses, replica reads first use the `replicas` addresses. A host that failed moves to the end
//! of the order for 2 s. Equal hosts take turns.
//!
//! A load balancer such as a Kubernetes Service assigns whole connections. So a client with many concurrent
//! calls opens several connections to each address.

use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use flotilla_proto::api_error::root_cause;
use flotilla_security::tls::permanent_reason;
use flotilla_security::{AuthenticatedChannel, ConnectionProbe};
use futures::future::BoxFuture;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::credentials::LoadedCredentials;
use crate::error::is_connection_error;
use crate::{Error, ErrorKind, ReadPreference, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a failed host stays at the end of the order.
const FAILED_HOST_PENALTY: Duration = Duration::from_secs(2);
/// Weight of the newest sample in the moving average of the latency.
const LATENCY_SMOOTHING: f64 = 0.2;
/// Number of consecutive calls to one host.
const CALLS_PER_TURN: usize = 8;
/// Number of concurrent calls for which one connection suffices.
const CALLS_PER_CONNECTION: usize = 8;
/// Maximum number of connections to one host.
const CONNECTIONS_MAX: usize = 8;

/// Port of an address that has neither a scheme nor a port: that of `flotilla up`.
const PORT_DEFAULT: u16 = 15_002;

/// Router addresses by role, such as `http://router-0:15010`. An address without a scheme, such as
/// `localhost:15002`, uses TLS if the credentials contain a CA file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    /// Preferred for writes and for reads from masters. Balanced reads use both roles.
    pub master: Vec<String>,
    /// Preferred for reads from replicas.
    pub replicas: Vec<String>,
}

/// The connections to all hosts.
#[derive(Debug, Default)]
pub(crate) struct HostChannels {
    hosts: Vec<Host>,
    /// The numbers of all calls, and of the running ones.
    calls: AtomicUsize,
    pub(crate) running: AtomicUsize,
}

#[derive(Debug)]
struct Host {
    /// Never empty. Each connects on its first use.
    channels: Vec<AuthenticatedChannel>,
    is_master: bool,
    calls: AtomicUsize,
    health: Mutex<HostHealth>,
    /// `None` for a channel that the caller has opened.
    probe: Option<ConnectionProbe>,
    /// The end of the last successful check. The running check holds the lock.
    alive_at: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct HostHealth {
    failed_at: Option<Instant>,
    latency_s: f64,
}

impl Host {
    fn new(channels: Vec<AuthenticatedChannel>, is_master: bool) -> Host {
        let (calls, health, alive_at) = Default::default();
        Host { channels, is_master, calls, health, probe: None, alive_at }
    }

    fn health(&self) -> std::sync::MutexGuard<'_, HostHealth> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HostChannels {
    /// A single connection, used for all calls.
    pub(crate) fn single(channel: AuthenticatedChannel) -> HostChannels {
        HostChannels { hosts: vec![Host::new(vec![channel], true)], ..HostChannels::default() }
    }

    /// Connects to the first host that responds. The other connections are opened on first use.
    pub(crate) async fn connect(hosts: &Hosts, credentials: &LoadedCredentials) -> Result<HostChannels> {
        let urls = hosts.master.iter().map(|url| (url, true));
        let urls = urls.chain(hosts.replicas.iter().map(|url| (url, false)));
        let mut endpoints = Vec::new();
        for (url, is_master) in urls {
            let url = complete_url(url, credentials.dialer.is_some())?;
            let endpoint = endpoint(&url)?;
            let dialer = credentials.dialer(&url)?;
            endpoints.push((url, endpoint, dialer, is_master));
        }
        let mut result =
            Err(Error::new(ErrorKind::FixRequest, "no router address given: add one to `hosts`"));
        for (index, (url, endpoint, dialer, _)) in endpoints.iter().enumerate() {
            let channel = match dialer.clone() {
                Some(dialer) => endpoint.connect_with_connector(dialer).await,
                None => endpoint.connect().await,
            };
            result = channel.map(|channel| (index, channel)).map_err(|error| connect_error(url, &error));
            if result.is_ok() {
                break;
            }
        }
        let (connected_index, connected) = result?;
        let mut opened = Vec::with_capacity(endpoints.len());
        for (index, (url, endpoint, dialer, is_master)) in endpoints.iter().enumerate() {
            let channels = (0..CONNECTIONS_MAX).map(|number| {
                credentials.authenticated(match dialer.clone() {
                    _ if index == connected_index && number == 0 => connected.clone(),
                    Some(dialer) => endpoint.connect_with_connector_lazy(dialer),
                    None => endpoint.connect_lazy(),
                })
            });
            let probe = Some(ConnectionProbe::new(url, dialer.clone()));
            opened.push(Host { probe, ..Host::new(channels.collect::<Result<_>>()?, *is_master) });
        }
        Ok(HostChannels { hosts: opened, ..HostChannels::default() })
    }

    pub(crate) fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Returns the connection for the next call to `host`.
    pub(crate) fn channel(&self, host: usize) -> AuthenticatedChannel {
        let Host { channels, calls, .. } = &self.hosts[host];
        let needed =
            self.running.load(Ordering::Relaxed).div_ceil(CALLS_PER_CONNECTION).clamp(1, channels.len());
        channels[calls.fetch_add(1, Ordering::Relaxed) % needed].clone()
    }

    /// Returns the hosts in the order in which the next call tries them.
    pub(crate) fn order(&self, preference: ReadPreference) -> Vec<usize> {
        let now = Instant::now();
        let ranks = self.hosts.iter().map(|host| {
            let health = *host.health();
            let is_penalized = health
                .failed_at
                .is_some_and(|since| now.saturating_duration_since(since) < FAILED_HOST_PENALTY);
            match preference {
                ReadPreference::Balanced => (is_penalized, 0),
                ReadPreference::Master => (is_penalized, u64::from(!host.is_master)),
                ReadPreference::Replica => (is_penalized, u64::from(host.is_master)),
                ReadPreference::Nearest => (is_penalized, (health.latency_s * 1e6) as u64),
            }
        });
        let mut order: Vec<_> = ranks.zip(0..).collect();
        order.sort_unstable();
        let equals = order.partition_point(|(rank, _)| *rank == order[0].0);
        order[..equals].rotate_left(self.calls.fetch_add(1, Ordering::Relaxed) / CALLS_PER_TURN % equals);
        order.into_iter().map(|(_, host)| host).collect()
    }

    /// Returns the reason for `status` if the connection failed, and all hosts reject all connections of this
    /// client.
    pub(crate) fn rejection(&self, status: &Status) -> BoxFuture<'_, Option<Error>> {
        let is_connection_error = is_connection_error(status);
        Box::pin(async move {
            let mut rejection = None;
            for host in self.hosts.iter().filter(|_| is_connection_error) {
                let probe = host.probe.as_ref()?;
                rejection = Some(rejected_connection(probe.url(), &probe.rejection().await?));
            }
            rejection
        })
    }

    /// Checks a host with a separate connection, because a check could wait behind the calls. Never ends for
    /// a frozen server. Concurrent callers share the check.
    pub(crate) fn is_alive(&self, host: usize) -> BoxFuture<'_, bool> {
        let Host { probe, alive_at, .. } = &self.hosts[host];
        let asked_at = Instant::now();
        Box::pin(async move {
            let mut alive_at = alive_at.lock().await;
            if let Some(probe) = probe.as_ref().filter(|_| *alive_at < Some(asked_at)) {
                // A refusal proves nothing: a server that shuts down still finishes its calls.
                let failure = probe.is_available().await.err().map(|error| error.kind());
                if matches!(failure, Some(HostUnreachable | NetworkUnreachable | TimedOut)) {
                    return false;
                }
                *alive_at = Some(Instant::now());
            }
            true
        })
    }

    /// Records a successful call and its latency.
    pub(crate) fn record_success(&self, host: usize, time: Duration) {
        let mut health = self.hosts[host].health();
        let new = time.as_secs_f64();
        let old = if health.latency_s == 0.0 { new } else { health.latency_s };
        *health = HostHealth { failed_at: None, latency_s: old + (new - old) * LATENCY_SMOOTHING };
    }

    /// Records that a host failed or was unavailable.
    pub(crate) fn record_failure(&self, host: usize) {
        self.hosts[host].health().failed_at = Some(Instant::now());
    }
}

fn invalid_address(address: &str, reason: impl std::fmt::Display) -> Error {
    let message = format!("`{address}` is not a valid address (host:port or http://host:port): {reason}");
    Error::new(ErrorKind::FixRequest, message)
}

/// Returns the URL of an address that may lack the scheme and the port.
fn complete_url(address: &str, uses_tls: bool) -> Result<String> {
    if let Some((scheme, _)) = address.split_once("://") {
        if !["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known)) {
            return Err(invalid_address(address, "the scheme must be http or https"));
        }
        return Ok(address.to_owned());
    }
    let authority = address.trim_end_matches('/');
    if authority.is_empty() || authority.starts_with(['.', ':']) || authority.contains('/') {
        return Err(invalid_address(address, "expected the name or the IP address of a host"));
    }
    let scheme = if uses_tls { "https" } else { "http" };
    // An IPv6 address contains colons between its brackets.
    match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        None => Ok(format!("{scheme}://{authority}:{PORT_DEFAULT}")),
        Some((_, port)) if port.parse::<u16>().is_ok() => Ok(format!("{scheme}://{authority}")),
        Some((_, port)) => {
            Err(invalid_address(address, format!("the port must be 0 to 65535, got `{port}`")))
        }
    }
}

fn endpoint(url: &str) -> Result<Endpoint> {
    Ok(Endpoint::from_shared(url.to_owned())
        .map_err(|error| invalid_address(url, error))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(10))
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20))
}

fn connect_error(url: &str, e: &tonic::transport::Error) -> Error {
    let cause = root_cause(e);
    match cause.downcast_ref().and_then(permanent_reason) {
        Some(reason) => rejected_connection(url, &reason),
        None => Error::new(ErrorKind::Retry, format!("no server answers at {url}: {cause}")),
    }
}

/// Returns the error for a server that answers, but does not fit the address or the credentials.
fn rejected_connection(url: &str, reason: &str) -> Error {
    Error::new(ErrorKind::FixRequest, format!("cannot connect to {url}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_may_lack_scheme_and_port() {
        for (address, uses_tls, url) in [
            ("localhost:15010", false, "http://localhost:15010"),
            ("localhost:15010/", true, "https://localhost:15010"),
            ("db", false, "http://db:15002"),
            ("[::1]", false, "http://[::1]:15002"),
            ("[::1]:7", false, "http://[::1]:7"),
            ("http://db", true, "http://db"),
        ] {
            assert_eq!(complete_url(address, uses_tls).unwrap(), url);
        }
        for address in ["", "./backups", "/var/backups", "s3://bucket", ":15002", "db:70000"] {
            assert_eq!(complete_url(address, false).unwrap_err().kind(), &ErrorKind::FixRequest, "{address}");
        }
    }

    fn channels(roles: &[bool]) -> HostChannels {
        let host = |is_master: &bool| {
            Host::new(vec![Endpoint::from_static("http://127.0.0.1:1").connect_lazy().into()], *is_master)
        };
        HostChannels { hosts: roles.iter().map(host).collect(), ..HostChannels::default() }
    }

    #[tokio::test]
    async fn host_order_follows_roles_and_failures() {
        let channels = channels(&[true, false, false]);
        assert_eq!(channels.order(ReadPreference::Master), [0, 1, 2]);
        assert_eq!(channels.order(ReadPreference::Replica), [1, 2, 0]);
        channels.record_success(0, Duration::from_millis(9));
        channels.record_success(1, Duration::from_millis(5));
        channels.record_success(2, Duration::from_millis(2));
        assert_eq!(channels.order(ReadPreference::Nearest), [2, 1, 0]);
        channels.record_failure(2);
        channels.record_failure(0);
        assert_eq!(channels.order(ReadPreference::Nearest), [1, 2, 0]);
        assert_eq!(channels.order(ReadPreference::Master), [1, 0, 2]);
        channels.record_success(0, Duration::from_millis(9));
        assert_eq!(channels.order(ReadPreference::Master), [0, 1, 2]);
    }
}
