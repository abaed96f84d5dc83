//! Searches and aggregations: requests that rank or summarize the records of all partitions.

pub(crate) mod aggregate;
pub(crate) mod batch_calls;
mod execute;
pub(crate) mod model_results;
pub(crate) mod search;
