//! The HTTP side of OpenID Connect: downloads from the providers, the sign-in settings of the console, and
//! the protected-resource metadata (RFC 9728) that leads MCP clients to the providers.

use std::sync::Arc;

use anyhow::Context as _;
use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, WWW_AUTHENTICATE};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use flotilla_router::server::LoginRoutes;
use flotilla_security::SecurityMetrics;
use flotilla_security::client_auth::credentials;
use flotilla_security::oidc::{IssuerConfig, ProviderClient, TokenIssuer, wait_for_key};
use futures::future::BoxFuture;
use itertools::Itertools as _;
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

const METADATA_PATH: &str = "/.well-known/oauth-protected-resource";
/// The paths of the resources with metadata. The first one is the whole server.
const RESOURCES: [&str; 3] = ["", "/mcp", "/mcp/read-only"];
const DOCUMENT_BYTES_MAX: usize = 1 << 20;

/// The issuers of a server. Refreshes their keys until it is dropped.
#[derive(Debug)]
pub struct Login {
    pub issuers: Vec<Arc<TokenIssuer>>,
    has_tls: bool,
    refresh_tasks: JoinSet<()>,
}

impl Login {
    /// Does not call the providers, so a server also starts while they are down.
    pub fn open(
        configs: Vec<(String, IssuerConfig)>,
        has_tls: bool,
        metrics: &SecurityMetrics,
    ) -> anyhow::Result<Login> {
        let mut login = Login { issuers: Vec::new(), has_tls, refresh_tasks: JoinSet::new() };
        for (name, config) in configs {
            let client = HttpProviderClient::new(&config.issuer).with_context(|| name.clone())?;
            let issuer = TokenIssuer::new(name, config);
            login.refresh_tasks.spawn(issuer.clone().refresh_keys(Arc::new(client), metrics.clone()));
            login.issuers.push(issuer);
        }
        Ok(login)
    }

    fn console_issuers(&self) -> impl Iterator<Item = &Arc<TokenIssuer>> {
        self.issuers.iter().filter(|issuer| issuer.config.client_id.is_some())
    }

    /// Returns the origin that the client has called. Forged headers affect only the forger's own response.
    fn public_origin(&self, request: &Request) -> Option<String> {
        let has_tls = first_entry(request, "x-forwarded-proto").map_or(self.has_tls, |name| name == "https");
        let host = first_entry(request, "x-forwarded-host").or_else(|| first_entry(request, HOST.as_str()));
        let host: Authority = host.or(request.uri().authority().map(Authority::as_str))?.parse().ok()?;
        Some(format!("{}://{host}", if has_tls { "https" } else { "http" }))
    }

    /// Returns `www-authenticate` for a resource with metadata.
    fn challenge(&self, request: &Request) -> Option<HeaderValue> {
        // Clients accept the metadata of a parent path.
        let requested = request.uri().path().split("/branch/").next()?;
        let path = RESOURCES.into_iter().find(|path| *path == requested)?;
        let origin = self.public_origin(request)?;
        format!("Bearer resource_metadata=\"{origin}{METADATA_PATH}{path}\"").parse().ok()
    }

    /// Lets the console call the token endpoints.
    fn extend_policy(&self, policy: &HeaderValue) -> Option<HeaderValue> {
        let origins = self.console_issuers().filter_map(|issuer| issuer.metadata()?.login_origin()).join(" ");
        let sources = format!("connect-src {origins}");
        policy.to_str().ok()?.replace("connect-src", sources.trim_end()).parse().ok()
    }
}

/// Each proxy appends an entry to a header, so the first one describes the client's request.
fn first_entry<'a>(request: &'a Request, header: &str) -> Option<&'a str> {
    request.headers().get(header)?.to_str().ok()?.split(',').next().map(str::trim)
}

impl LoginRoutes for Login {
    fn pages(self: Arc<Self>) -> axum::Router {
        let mut pages = axum::Router::new().route("/dashboard/login.json", get(console_settings));
        for path in RESOURCES {
            pages = pages.route(&format!("{METADATA_PATH}{path}"), get(resource_metadata));
        }
        pages.with_state(self)
    }

    fn wrap(self: Arc<Self>, routes: axum::Router) -> axum::Router {
        routes.layer(from_fn_with_state(self, serve))
    }
}

async fn serve(State(login): State<Arc<Login>>, request: Request, next: Next) -> Response {
    let token = credentials(request.headers());
    if let Some(token) = token {
        wait_for_key(&login.issuers, token).await;
    }
    let challenge = login.challenge(&request);
    let mut response = next.run(request).await;
    if let Some(challenge) = challenge.filter(|_| response.status() == StatusCode::UNAUTHORIZED) {
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    if let Some(policy) = response.headers_mut().get_mut(CONTENT_SECURITY_POLICY)
        && let Some(extended) = login.extend_policy(policy)
    {
        *policy = extended;
    }
    response
}

async fn console_settings(State(login): State<Arc<Login>>) -> Response {
    let providers = login.console_issuers().map(|issuer| {
        json!({
            "name": issuer.name,
            "client_id": issuer.config.client_id,
            "scope": issuer.config.scopes.join(" "),
            "parameters": issuer.config.login_parameters,
            "metadata": issuer.metadata().filter(|metadata| metadata.login_origin().is_some()),
        })
    });
    json_page(&providers.collect())
}

async fn resource_metadata(State(login): State<Arc<Login>>, request: Request) -> Response {
    let Some(origin) = login.public_origin(&request) else {
        return (StatusCode::BAD_REQUEST, "host: is missing or invalid\n").into_response();
    };
    let path = request.uri().path().trim_start_matches(METADATA_PATH);
    json_page(&json!({
        "resource": format!("{origin}{path}"),
        "resource_name": "Flotilla",
        "authorization_servers": login.issuers.iter().map(|issuer| &issuer.config.issuer).collect_vec(),
        // Clients request all of these from the first provider, which would reject the scopes of others.
        "scopes_supported": login.issuers.first().map(|issuer| &issuer.config.scopes),
        "bearer_methods_supported": ["header"],
    }))
}

fn json_page(content: &Json) -> Response {
    ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], content.to_string()).into_response()
}

struct HttpProviderClient(reqwest::Client);

impl HttpProviderClient {
    fn new(issuer: &str) -> reqwest::Result<HttpProviderClient> {
        let builder = flotilla_models::client_builder().redirect(reqwest::redirect::Policy::none());
        // A provider on this machine also works on a system without root certificates.
        let builder = if issuer.starts_with("http://") {
            builder.tls_certs_only([]).no_proxy()
        } else {
            builder.https_only(true)
        };
        builder.build().map(HttpProviderClient)
    }

    async fn download(&self, url: &str) -> anyhow::Result<Vec<u8>> {
        let mut response = self.0.get(url).send().await?;
        anyhow::ensure!(response.status().is_success(), "returned the status {}", response.status());
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            anyhow::ensure!(body.len() <= DOCUMENT_BYTES_MAX, "is longer than {DOCUMENT_BYTES_MAX} bytes");
        }
        Ok(body)
    }
}

impl ProviderClient for HttpProviderClient {
    fn get<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        Box::pin(async move { self.download(url).await.map_err(|error| error.root_cause().to_string()) })
    }
}
