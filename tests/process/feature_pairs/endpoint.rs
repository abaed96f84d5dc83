//! Deterministic models behind OpenAI's API for embeddings.
//!
//! A [`Gate`] holds one request. This stops a write or a fill after it has read the stored records, and
//! before it changes them.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::extract::State;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub const DIMS: usize = 4;
/// A node fills one batch per model at a time. With enough models, a held fill does not stop that of another
/// vector.
const MODELS: u64 = 32;

/// A derived vector. Each one has a new number, which selects its model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DerivedVector(pub u64);

impl DerivedVector {
    pub fn from_name(name: &str) -> Option<DerivedVector> {
        name.strip_prefix('v')?.parse().ok().map(DerivedVector)
    }

    pub fn name(self) -> String {
        format!("v{}", self.0)
    }

    pub fn model(self) -> String {
        format!("model-{}", self.0 % MODELS)
    }

    /// Returns the prefix of passages and queries.
    pub fn prefix(self) -> String {
        format!("v{}: ", self.0)
    }

    pub fn of_text(self, text: &str) -> Vec<f32> {
        embed(&self.model(), &(self.prefix() + text))
    }
}

/// The components are small integers, so that sums of their squares are exact. The files in `tests/compat`
/// contain these vectors.
fn embed(model: &str, input: &str) -> Vec<f32> {
    let digest = ring::digest::digest(&ring::digest::SHA256, format!("{model}{input}").as_bytes());
    digest.as_ref()[..DIMS].iter().map(|byte| f32::from(*byte) + 1.0).collect()
}

/// The side of a gate that a request uses.
struct Trap {
    marker: String,
    has_caught: Arc<AtomicBool>,
    opened: oneshot::Receiver<()>,
}

/// Holds the first request that contains a marker, until the gate is dropped.
pub struct Gate {
    has_caught: Arc<AtomicBool>,
    opener: oneshot::Sender<()>,
}

impl Gate {
    pub fn has_caught(&self) -> bool {
        self.has_caught.load(Ordering::SeqCst)
    }

    /// Whether the server still waits for the response.
    pub fn is_holding(&self) -> bool {
        self.has_caught() && !self.opener.is_closed()
    }
}

type Traps = Arc<Mutex<Vec<Trap>>>;

pub struct ModelEndpoint {
    address: SocketAddr,
    traps: Traps,
    task: JoinHandle<()>,
}

impl ModelEndpoint {
    pub async fn start() -> ModelEndpoint {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let traps = Traps::default();
        let routes = axum::Router::new().route("/embeddings", axum::routing::post(respond));
        let routes = routes.with_state(traps.clone());
        let task = tokio::spawn(async { axum::serve(listener, routes).await.unwrap() });
        ModelEndpoint { address, traps, task }
    }

    /// Returns the setting `models.endpoints`. The server must not repeat a held request, which would pass
    /// its gate.
    pub fn setting(&self) -> String {
        let url = format!("http://{}", self.address);
        let config = json!({"url": url, "dims": DIMS, "concurrency": 64, "timeout_ms": 600_000});
        Value::from_iter((0..MODELS).map(|n| (DerivedVector(n).model(), config.clone()))).to_string()
    }

    pub fn gate(&self, marker: String) -> Gate {
        let (opener, opened) = oneshot::channel();
        let has_caught = Arc::new(AtomicBool::new(false));
        self.traps.lock().unwrap().push(Trap { marker, has_caught: has_caught.clone(), opened });
        Gate { has_caught, opener }
    }
}

impl Drop for ModelEndpoint {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn respond(State(traps): State<Traps>, body: String) -> String {
    // A gate that was dropped without a request must not hide a later one.
    let is_match = |trap: &mut Trap| body.contains(&trap.marker) && Arc::strong_count(&trap.has_caught) > 1;
    let trap = traps.lock().unwrap().extract_if(.., is_match).next();
    if let Some(trap) = trap {
        trap.has_caught.store(true, Ordering::SeqCst);
        // Returns an error when the gate is dropped.
        let _ = trap.opened.await;
    }
    let request: Value = serde_json::from_str(&body).unwrap();
    let model = request["model"].as_str().unwrap();
    let inputs = request["input"].as_array().unwrap().iter().enumerate();
    let data = inputs
        .map(|(index, input)| json!({"index": index, "embedding": embed(model, input.as_str().unwrap())}));
    json!({"data": Value::from_iter(data)}).to_string()
}
