//! Searches and aggregations: requests that rank or summarize the records of all partitions.

pub mod aggregate;
mod execute;
mod model_results;
pub mod search;
pub(crate) mod search_batch;
mod shared_calls;
