//! Local models for embeddings and reranking: static ones, and ONNX graphs on `rten`.
//!
//! ```text
//! load:  hub (download once)  ->  files  ->  settings  ->  encoder (graph, weights, pictures)
//! call:  model (small units of work)  ->  workers  ->  tokenizer  ->  encoder
//! ```
//!
//! Invariants:
//!
//! * **Independent results.** The result for a text does not depend on the other texts of a call.
//! * **No guesses.** A model with an unknown pooling or an unsupported step does not load.
//! * **Fixed weights.** A cached model never changes, and needs no network.
//!
//! The crate is empty without its feature `runtime`.

#![cfg(feature = "runtime")]

mod encoder;
mod failure;
mod files;
mod graph;
mod hub;
mod model;
mod options;
mod pictures;
mod settings;
mod sublayers;
mod tokenizer;
mod weights;
mod workers;

#[cfg(test)]
mod tests;

pub use model::Runtime;
pub use options::{LocalModel, ModelSource, Options, PictureDecoder, PictureShape};
