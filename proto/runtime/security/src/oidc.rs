//! OpenID Connect: the issuers of tokens, and a cache of their signing keys.
//!
//! One task for each issuer downloads its discovery document and its keys (JWKS): periodically, and after a
//! token with an unknown key id. It pauses after each download, so that tokens cannot flood the provider. If
//! a download fails, the cached keys remain valid.
//!
//! The program supplies the HTTP client, because the client library also depends on this crate.

mod discovery;
mod rules;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use jsonwebtoken::Header;
use serde::Deserialize;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};

pub use self::discovery::{ProviderMetadata, secure_origin};
pub use self::rules::ClaimRule;
use crate::SecurityMetrics;
use crate::verification_key::{VerificationKey, read_header};

/// A key that the provider has removed remains valid for this long.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum time between two downloads.
pub(crate) const DOWNLOAD_PAUSE: Duration = Duration::from_secs(5);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the calls that wait for a download, because anyone can send an unknown key id.
pub(crate) const WAITING_CALLS_MAX: usize = 64;
const RULES_MAX: usize = 1_000;

/// An entry of `security.oidc`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IssuerConfig {
    /// Address of the provider, exactly as in the claim `iss`.
    pub issuer: String,
    /// The claim `aud` must contain one of them.
    pub audiences: Vec<String>,
    /// The claim that names the caller in the audit log.
    pub name_claim: String,
    /// Map claims to rights. Their order matters: see [`ClaimRule`].
    pub rules: Vec<ClaimRule>,
    /// The console's public client at the provider. Without it, the console does not offer this issuer.
    pub client_id: Option<String>,
    /// The scopes that the console and MCP clients request.
    pub scopes: Vec<String>,
    /// Further parameters of the console's authorization request.
    pub login_parameters: BTreeMap<String, String>,
}

impl Default for IssuerConfig {
    fn default() -> IssuerConfig {
        IssuerConfig {
            issuer: String::new(),
            audiences: vec!["flotilla".to_owned()],
            name_claim: "sub".to_owned(),
            rules: rules::default_rules(),
            client_id: None,
            scopes: vec!["openid".to_owned()],
            login_parameters: BTreeMap::new(),
        }
    }
}

impl IssuerConfig {
    /// Checks the settings without a call to the provider.
    ///
    /// # Errors
    /// The first invalid field, with the reason.
    pub fn check(&self) -> Result<(), String> {
        secure_origin(&self.issuer).map_err(|error| format!("issuer: {error}"))?;
        if self.audiences.is_empty() || self.audiences.iter().any(String::is_empty) {
            return Err("audiences: must contain at least one audience, and no empty one".to_owned());
        }
        if !(1..=RULES_MAX).contains(&self.rules.len()) {
            return Err(format!("rules: must be 1 to {RULES_MAX}, got {}", self.rules.len()));
        }
        for (index, rule) in self.rules.iter().enumerate() {
            rule.check().map_err(|error| format!("rules[{index}]: {error}"))?;
        }
        Ok(())
    }
}

/// An HTTP client for the documents of a provider.
pub trait ProviderClient: Send + Sync {
    /// Returns the body of a successful response. Limits its size, and follows no redirects.
    fn get<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<Vec<u8>, String>>;
}

#[derive(Debug, Default)]
struct KeyCache {
    metadata: Option<ProviderMetadata>,
    keys: Arc<Vec<VerificationKey>>,
    /// Number of the download that returned the keys, or 0.
    number: u64,
    /// Why the latest download failed.
    error: Option<String>,
}

impl KeyCache {
    fn has_key(&self, header: &Header) -> bool {
        self.keys.iter().any(|key| key.fits(header))
    }
}

/// A provider, with its cached keys.
#[derive(Debug)]
pub struct TokenIssuer {
    /// Name of the entry in the configuration.
    pub name: String,
    /// Settings that have passed [`IssuerConfig::check`].
    pub config: IssuerConfig,
    cache: watch::Sender<KeyCache>,
    started_downloads: AtomicU64,
    download_request: Notify,
    waiting_calls: Semaphore,
}

impl TokenIssuer {
    /// The issuer has no keys unless [`TokenIssuer::refresh_keys`] runs.
    pub fn new(name: String, config: IssuerConfig) -> Arc<TokenIssuer> {
        Arc::new(TokenIssuer {
            name,
            config,
            cache: watch::Sender::default(),
            started_downloads: AtomicU64::new(0),
            download_request: Notify::new(),
            waiting_calls: Semaphore::new(WAITING_CALLS_MAX),
        })
    }

    /// Returns the latest valid discovery document.
    pub fn metadata(&self) -> Option<ProviderMetadata> {
        self.cache.borrow().metadata.clone()
    }

    /// Returns at once. All requests during a pause share one download.
    pub fn request_download(&self) {
        self.download_request.notify_one();
    }

    /// Keeps the cache current, and never returns. It is idle until the first request for a download, so a
    /// process that validates no tokens never calls the provider.
    pub async fn refresh_keys(self: Arc<Self>, client: Arc<dyn ProviderClient>, metrics: SecurityMetrics) {
        self.download_request.notified().await;
        loop {
            let number = self.started_downloads.fetch_add(1, Ordering::SeqCst) + 1;
            let download = timeout(DOWNLOAD_TIMEOUT, discovery::download(&self.config.issuer, &*client));
            let result = download.await.unwrap_or(Err(format!("no response within {DOWNLOAD_TIMEOUT:?}")));
            let has_succeeded = result.is_ok();
            match result {
                Ok((metadata, keys)) => {
                    let keys = Arc::new(keys);
                    self.cache.send_replace(KeyCache { metadata: Some(metadata), keys, number, error: None });
                }
                Err(error) => self.record_failure(error, &metrics),
            }
            sleep(DOWNLOAD_PAUSE).await;
            if has_succeeded {
                let _ = timeout(REFRESH_INTERVAL - DOWNLOAD_PAUSE, self.download_request.notified()).await;
            }
        }
    }

    fn record_failure(&self, error: String, metrics: &SecurityMetrics) {
        // The counter raises an alert, which a single lost response does not justify.
        if self.cache.borrow().error.is_some() {
            metrics.reload_failed("oidc");
        }
        if self.cache.borrow().error.as_ref() != Some(&error) {
            tracing::error!(issuer = self.name, error, "cannot download the keys; known keys remain valid");
        }
        self.cache.send_modify(|cache| cache.error = Some(error));
    }

    /// Returns the cached keys if one of them fits the token. Otherwise requests a download.
    pub(crate) fn keys_for(&self, header: &Header) -> Result<Arc<Vec<VerificationKey>>, String> {
        let cache = self.cache.borrow();
        if cache.has_key(header) {
            return Ok(cache.keys.clone());
        }
        self.request_download();
        let name = &self.name;
        if cache.error.is_some() || cache.metadata.is_none() {
            return Err(format!(
                "the server has no current keys of `{name}`: retry, or see the server's log"
            ));
        }
        Err(format!(
            "`{name}` publishes no RS256 or ES256 key with the key id (kid) and algorithm of the token"
        ))
    }
}

/// Selects the issuer by the unverified claim `iss`. Only the keys of that issuer can then verify the token.
pub(crate) fn find_issuer<'a>(issuers: &'a [Arc<TokenIssuer>], token: &str) -> Option<&'a TokenIssuer> {
    #[derive(Deserialize)]
    struct IssuerClaim {
        iss: String,
    }
    if issuers.is_empty() {
        return None;
    }
    let claim: IssuerClaim = jsonwebtoken::dangerous::insecure_decode_claims(token).ok()?;
    issuers.iter().find(|issuer| issuer.config.issuer == claim.iss).map(Arc::as_ref)
}

/// Waits for the next download if the key of a token is unknown, so that the first call after a rotation
/// succeeds. Does not wait for a provider that is down. The validation itself never waits.
pub async fn wait_for_key(issuers: &[Arc<TokenIssuer>], token: &str) {
    let Ok(header) = read_header(token) else { return };
    let Some(issuer) = find_issuer(issuers, token) else { return };
    let started = issuer.started_downloads.load(Ordering::SeqCst);
    if issuer.keys_for(&header).is_ok() {
        return;
    }
    let Ok(_permit) = issuer.waiting_calls.try_acquire() else { return };
    let mut cache = issuer.cache.subscribe();
    // A download that started before the call can lack the key.
    let outcome =
        cache.wait_for(|cache| cache.has_key(&header) || cache.error.is_some() || cache.number > started);
    drop(timeout(DOWNLOAD_PAUSE + DOWNLOAD_TIMEOUT, outcome).await);
}
