//! Rejects the requests that a foreign web page sends through the browser of its reader.
//!
//! **Cross-site requests.** Browsers mark them with `origin` or `sec-fetch-site`, which a page cannot change.
//!
//! **DNS rebinding.** A page points its own host name at this server, so its requests have the same origin.
//! Only the header `host` reveals this. Other clients use arbitrary names, such as those of containers, so a
//! server in a network checks the name only for browsers. HTTPS needs no check: the certificate must match.

use std::net::IpAddr;

use axum::http::header::{ACCEPT_LANGUAGE, AsHeaderName, HOST, ORIGIN, USER_AGENT};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderName, Method};
use flotilla_proto::access::is_grpc_call;
use flotilla_proto::api_error::ApiError;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
/// Nobody can register these names in the public DNS.
const RESERVED_HOSTS: [&str; 3] = ["localhost", "*.localhost", "*.internal"];

/// The web pages and host names that a TCP port accepts. All entries are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrowserPolicy {
    /// Origins of foreign pages that may send requests, or `*`.
    pub origins: Vec<String>,
    /// Names of this server besides IP addresses and reserved names. A leading `*` matches any text.
    pub hosts: Vec<String>,
    /// Whether to check the host name for all HTTP clients, and not only for recognized browsers.
    pub checks_all_clients: bool,
}

impl BrowserPolicy {
    /// # Errors
    /// [`ApiError::PermissionDenied`], with the configuration key that allows the request.
    pub(crate) fn check(&self, request: &Parts) -> Result<(), ApiError> {
        let origin = header(request, ORIGIN);
        let is_allowed = match origin {
            Some(origin) => self.origins.iter().any(|allowed| allowed == "*" || allowed == origin),
            None => request.method == Method::POST && is_grpc_call(&request.headers),
        };
        if is_allowed {
            return Ok(());
        }
        let host = request.uri.authority().map(Authority::as_str).or_else(|| header(request, HOST));
        if is_cross_origin(request, host) {
            return Err(ApiError::PermissionDenied(format!(
                "a web page of another origin ({:.100}) may not call this server: to allow it, add its \
                 origin to server.cors_origins",
                origin.unwrap_or("unknown")
            )));
        }
        let needs_known_host = (self.checks_all_clients || is_browser(request)) && !is_secure(request);
        match host.map(without_port) {
            Some(name) if needs_known_host && !self.is_known_host(name) => {
                Err(ApiError::PermissionDenied(format!(
                    "the host name `{name:.100}` is not allowed, as a protection against DNS rebinding: add \
                     it to server.allowed_hosts, or use the IP address"
                )))
            }
            _ => Ok(()),
        }
    }

    fn is_known_host(&self, name: &str) -> bool {
        if name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            return true;
        }
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let mut patterns = self.hosts.iter().map(String::as_str).chain(RESERVED_HOSTS);
        patterns.any(|pattern| pattern.strip_prefix('*').map_or(pattern == name, |end| name.ends_with(end)))
    }
}

/// Returns an empty text for a value that is not ASCII, so that the header still counts as present.
fn header(request: &Parts, name: impl AsHeaderName) -> Option<&str> {
    request.headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|_| !host.ends_with(']')).map_or(host, |(name, _)| name)
}

fn is_cross_origin(request: &Parts, host: Option<&str>) -> bool {
    match header(request, FETCH_SITE) {
        // This header stays correct behind a proxy that replaces `host`.
        Some("same-origin" | "none") => false,
        // A link to the console is harmless: the linking page cannot read the response.
        Some(_) => request.method != Method::GET || header(request, FETCH_MODE) != Some("navigate"),
        None => header(request, ORIGIN).is_some_and(|origin| {
            let authority = origin.split_once("://").map(|(_, authority)| authority);
            authority.zip(host).is_none_or(|(authority, host)| !authority.eq_ignore_ascii_case(host))
        }),
    }
}

/// Browsers send `sec-fetch-site` only over HTTPS, and to `localhost` and loopback addresses.
fn is_secure(request: &Parts) -> bool {
    match header(request, ORIGIN) {
        Some(origin) => origin.starts_with("https://"),
        None => request.headers.contains_key(FETCH_SITE),
    }
}

fn is_browser(request: &Parts) -> bool {
    if request.headers.contains_key(ORIGIN) {
        return true;
    }
    // Browsers omit `origin` only for these methods.
    if !matches!(request.method, Method::GET | Method::HEAD) {
        return false;
    }
    // Some browsers let a page replace `user-agent`, but a page cannot remove `accept-language`. Node.js also
    // sends a language, together with `sec-fetch-mode`, which a page cannot add.
    header(request, USER_AGENT).is_some_and(|agent| agent.contains("Gecko"))
        || (request.headers.contains_key(ACCEPT_LANGUAGE) && !request.headers.contains_key(FETCH_MODE))
}
