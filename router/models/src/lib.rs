//! Models that embed and rerank texts.
//!
//! Each provider implements [`Model`]. This crate contains the client of HTTP endpoints; `flotilla-onnx` runs
//! local models. Callers reach a model only by its name in [`Models`], which the operator configures.

mod endpoint;
mod error;
mod model;
mod models;
mod paid_vectors;
mod splitting;
mod tokens;

pub use endpoint::{Endpoint, EndpointConfig, client_builder};
pub use error::Error;
pub use model::{Model, ModelDescription, Outcome, Output, PASSAGE_TOKENS_MAX, Priority, is_picture};
pub use models::{Models, QUANTIZED_PREFIX};
pub use tokens::{TokenCount, estimate_tokens};
