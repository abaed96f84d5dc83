//! Serves the console at `/dashboard/`. Its files contain no data, so they need no credentials.
//!
//! `npm run build` in `client/console` writes the files. They are committed, so that Cargo needs no Node.js.
//! All redirects are relative, so that a proxy can serve the console below any path.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::OnceLock;

use axum::extract::Request;
use axum::http::header::{
    ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY,
};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use flate2::Compression;
use flate2::read::GzEncoder;
use flotilla_port::pages::accepts_gzip;

const FOLDER: &str = "dashboard/";
const HEADERS: [(&str, &str); 8] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
         worker-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    // The names stay the same after an upgrade, so browsers must compare the tag before each use.
    ("cache-control", "no-cache"),
    ("vary", "accept-encoding"),
];

macro_rules! embed {
    ($name:literal, $content_type:literal) => {
        ConsoleFile {
            name: $name,
            content_type: concat!($content_type, "; charset=utf-8"),
            content: include_bytes!(concat!("../../../client/console/dist/", $name)),
            tag: OnceLock::new(),
            compressed: OnceLock::new(),
        }
    };
}

/// The first file is the start page.
static FILES: [ConsoleFile; 6] = [
    embed!("index.html", "text/html"),
    embed!("console.js", "text/javascript"),
    embed!("console.css", "text/css"),
    embed!("map-worker.js", "text/javascript"),
    embed!("icon.svg", "image/svg+xml"),
    embed!("licenses.txt", "text/plain"),
];

/// The first request computes the tag and the compressed form, so an unused console costs nothing.
struct ConsoleFile {
    name: &'static str,
    content_type: &'static str,
    content: &'static [u8],
    tag: OnceLock<String>,
    compressed: OnceLock<Option<Vec<u8>>>,
}

impl ConsoleFile {
    async fn respond(&'static self, request: HeaderMap) -> Response {
        // The tag is weak, because both encodings share it.
        let tag = self.tag.get_or_init(|| {
            format!("W/\"{:016x}\"", BuildHasherDefault::<DefaultHasher>::new().hash_one(self.content))
        });
        let own_headers = [(CONTENT_TYPE, self.content_type), (ETAG, tag.as_str())];
        if header_contains(&request, IF_NONE_MATCH, tag) {
            return (StatusCode::NOT_MODIFIED, HEADERS, own_headers).into_response();
        }
        if request.get(ACCEPT_ENCODING).is_some_and(accepts_gzip)
            && let Ok(Some(compressed)) = tokio::task::spawn_blocking(|| self.compressed()).await
        {
            return (HEADERS, own_headers, [(CONTENT_ENCODING, "gzip")], compressed).into_response();
        }
        (HEADERS, own_headers, self.content).into_response()
    }

    fn compressed(&self) -> Option<&[u8]> {
        let compressed = self.compressed.get_or_init(|| {
            let mut bytes = Vec::new();
            GzEncoder::new(self.content, Compression::default()).read_to_end(&mut bytes).ok()?;
            Some(bytes)
        });
        compressed.as_deref()
    }
}

fn header_contains(headers: &HeaderMap, name: HeaderName, text: &str) -> bool {
    headers.get(name).and_then(|value| value.to_str().ok()).is_some_and(|value| value.contains(text))
}

/// Adds the console to `index`, the route of the page `/`.
pub fn add_routes(index: axum::Router) -> axum::Router {
    let mut routes = index
        .route_layer(from_fn(redirect_browsers))
        .route("/dashboard", get(async || Redirect::temporary(FOLDER)))
        .route("/dashboard/", get(|headers| FILES[0].respond(headers)));
    for file in &FILES {
        routes = routes.route(&format!("/{FOLDER}{}", file.name), get(|headers| file.respond(headers)));
    }
    routes
}

async fn redirect_browsers(request: Request, next: Next) -> Response {
    // `text/html` alone would also match the default header of Java's HTTP client.
    let is_browser = header_contains(request.headers(), ACCEPT, "application/xhtml+xml")
        || request.headers().get(ACCEPT).is_some_and(|accept| accept == "text/html");
    let response = if is_browser && request.method() == Method::GET {
        Redirect::temporary(FOLDER).into_response()
    } else {
        next.run(request).await
    };
    ([(VARY, "accept")], response).into_response()
}

/// Returns the console's URL for a browser on the machine of the server.
pub fn url(scheme: &str, address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        format!("{scheme}://localhost:{}/{FOLDER}", address.port())
    } else {
        format!("{scheme}://{address}/{FOLDER}")
    }
}
