//! Searches and aggregations: requests that rank or summarize the records of all partitions.

pub mod aggregate;
pub(crate) mod combine;
pub mod search;
pub(crate) mod search_batch;
