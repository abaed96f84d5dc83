//! Test harness for the process tests: starts the real binary as child processes and talks to it over its
//! real ports.
//!
//! - [`process`] starts, signals and reaps child processes.
//! - [`server::Server`] runs the embedded tier, [`cluster::Cluster`] a whole cluster.
//! - [`api::Api`] calls `flotilla.v1` without retries, so that no error stays hidden. [`rpc`] calls any
//!   method by name.
//! - [`http`] fetches plain HTTP pages.
//! - [`seed::Seed`] seeds every random choice, and prints the replay command when a test fails.
//! - [`size`] selects the number of seeds, records and repetitions.
//! - [`wait`] waits for conditions, never for a fixed time.
//! - [`load`] runs concurrent clients and records their calls as a [`history`], which [`checker`] verifies.
//! - [`proxy`] is a TCP proxy that injects link faults.
//! - [`replay`] feeds the fuzz corpora to the parsers, in the tests of the crates that own the parsers.
//!
//! The tests themselves are in `tests/process`. They compile as a test of the package `flotilla`, because
//! Cargo passes the path of the binary only to that package. All traffic stays on loopback or in network
//! namespaces that a test creates. Tests use free ports and temporary folders, and every child process ends
//! with its owner.

pub mod aggregate;
pub mod api;
pub mod checker;
pub mod cluster;
pub mod history;
pub mod http;
pub mod load;
pub mod process;
pub mod proxy;
pub mod replay;
pub mod rpc;
pub mod seed;
pub mod server;
pub mod size;
pub mod wait;
