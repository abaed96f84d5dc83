//! The [`Router`](crate::Router), and the steps that every request passes: access rights, limits, admission,
//! warnings and logs.

pub mod admission;
pub(crate) mod datetime_warning;
pub(crate) mod embedding;
mod first_write;
pub(crate) mod model_budget;
pub(crate) mod moment_queue;
pub(crate) mod pattern_warning;
pub(crate) mod read_context;
pub(crate) mod record_request;
pub(crate) mod request_ids;
pub(crate) mod restriction;
pub(crate) mod router;
pub(crate) mod scope;
pub(crate) mod server_files;
pub(crate) mod slow_queries;
pub(crate) mod steps;
mod synced;
pub(crate) mod tenant;
pub(crate) mod unknown_fields;
