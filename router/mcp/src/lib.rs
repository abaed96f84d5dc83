//! The Model Context Protocol in front of a router.
//!
//! Each tool translates its arguments to calls of the public API with JSON, so it has no rights of its own.
//! The router checks the credentials, the tenant and the limits of each call. The two transports differ only
//! in the path of these calls.
//!
//! ```text
//! http, stdio   the transports: calls stay in the process, or use a gRPC channel
//! server        the protocol: lists the permitted tools, and runs them
//! tools         the arguments, descriptions and translations
//! api, output   calls as the caller, and results of bounded size
//! ```

#![cfg(feature = "server")]

mod api;
mod http;
mod output;
mod server;
mod stdio;
mod tools;

pub use http::routes;
pub use stdio::serve_stdio;
