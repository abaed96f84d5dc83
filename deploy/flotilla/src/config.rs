//! Configuration of a server: environment variables override the YAML file, and flags override both.
//!
//! The type [`Config`] defines every key with its meaning, default, bounds and unit. An unknown key is an
//! error, which suggests the most similar known key. All problems are reported at once, each with its
//! location. This module does not use the network or the data folder.

mod file;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod keys;
pub mod member;
mod named_entries;
mod problem_list;
pub mod reload;
mod restored;
mod sections;
pub mod security;
pub(crate) mod settings;
mod shards;
pub(crate) mod show;
mod start_check;
#[cfg(test)]
mod tests;
mod units;
mod value;
mod yaml;

pub use problem_list::{ConfigProblem, InvalidConfig, ProblemList};
pub use restored::RestoredSettings;
pub use sections::*;
pub use settings::Settings;
pub use value::Setting;
