//! Golden scripts: statements with the expected results of the database, checked in every storage layout.
//!
//! [`run`] executes each file in `scripts` against an embedded database, with 1 and with 4 partitions, with
//! growing segments and with segments that are sealed after each write. All results must equal the expected
//! ones. [`sqlite`] compares random filters with SQLite. These tests compile as part of the package
//! `flotilla-cli`, which formats the results:
//!
//! ```text
//! cargo test --workspace --lib golden
//! FLOTILLA_GOLDEN=write cargo test --workspace --lib golden     # updates the expected results
//! ```
//!
//! The module [`script`] describes the script language.

// Test helpers may panic like tests. Clippy exempts only functions marked as tests.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod run;
mod script;
mod sqlite;

use std::time::Duration;

use flotilla::embedded::{Embedded, Options};
use flotilla_client::Client;
use flotilla_tests::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a database that seals segments at `seal_rows` rows.
async fn open(folder: &std::path::Path, seal_rows: usize) -> Embedded {
    let mut options = Options::new(folder.to_owned());
    options.node.store.seal_rows = seal_rows;
    // The test does not need a durable log.
    options.node.log.sync = false;
    Embedded::start(options).await.unwrap()
}

/// Waits until all rows are sealed.
async fn wait_until_sealed(client: &Client, collection: &str) {
    let probe = async || {
        let (_, status) = client.get_collection(collection).await.unwrap();
        (status.growing_records == 0).then_some(())
    };
    eventually("all rows are sealed", TIMEOUT, probe).await.unwrap();
}
