//! Writes records as CSV and Parquet, in the layouts that [`crate::read`] recognizes.

pub mod csv;
pub mod export_output;
pub mod parquet;
