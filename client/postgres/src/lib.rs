//! Keeps collections equal to tables of PostgreSQL.
//!
//! Logical replication only names the keys that have changed. The runner reads their present rows from the
//! table and writes them, one batch at a time. So a record never returns to an older version, any change can
//! be repeated, and the values that PostgreSQL omits from its stream do not matter.
//!
//! ```text
//! runner        repeats sessions until the sync is removed
//! session       follows the stream, and copies, repairs and compares tables beside it
//! comparison    finds the keys at which a table and its collection differ
//! mirror        a table with its collection: the schema, and the writes
//! publication   the checks of the source, the publication and the slot
//! stream        the changed keys, from `pgoutput`
//! reader        pages of rows, and rows by key
//! table         the columns and the indexes in the catalog; `values` and `keys` convert them
//! connection    the wire protocol; `address` has the URL, the password and TLS
//! ```

#![cfg(feature = "protocol")]

mod address;
mod comparison;
mod connection;
mod keys;
mod mirror;
mod publication;
mod reader;
mod runner;
mod session;
mod stream;
mod table;
mod values;

pub use comparison::{Comparison, Difference, DifferenceKind};
pub use connection::Connection;
pub use mirror::{Mirror, SOURCE_ANNOTATION, schema_change, stored_name};
pub use publication::Publication;
pub use reader::TableReader;
pub use runner::{Runner, find_sync};
pub use table::Table;
