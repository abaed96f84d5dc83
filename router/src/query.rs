//! Searches and aggregations: requests that rank or summarize the records of all partitions.

pub(crate) mod aggregate;
mod execute;
pub(crate) mod model_results;
pub(crate) mod search;
pub(crate) mod shared_calls;
