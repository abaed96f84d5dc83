//! Keeps collections equal to tables and views of PostgreSQL.
//!
//! Logical replication only names the keys that have changed. The runner reads their present rows from the
//! table and writes them, one batch at a time. So a record never returns to an older version, any change can
//! be repeated, and the values that PostgreSQL omits from its stream do not matter.
//!
//! ```text
//! runner        repeats sessions until the sync is removed
//! discovery     adds the tables of whole schemas
//! worker        applies the changes of one table, and copies, repairs or polls it; `plan` starts it
//! session       the status, the terms and the checks that all tables share
//! comparison    finds the keys at which a table and its collection differ
//! mirror        the writes to a collection; `collections` has its schema
//! publication   the checks of the source, the publication and the slot
//! stream        the changed values, from `pgoutput`; `changes` queues them, and derives the positions
//! reader        pages of rows, and rows by key
//! table         the columns, the indexes and the joins in the catalog; `values` and `keys` convert them
//! dependency    the keys that a change of a joined table affects
//! connection    the wire protocol; `address` has the URL and the password, `tls` the certificates
//! pool          the connections that the tables share
//! ```

#![cfg(feature = "protocol")]

mod address;
mod changes;
mod collections;
mod comparison;
mod connection;
mod dependency;
mod discovery;
mod keys;
mod mirror;
mod plan;
mod pool;
mod publication;
mod reader;
mod runner;
mod session;
mod stream;
mod table;
mod tls;
mod values;
mod worker;

pub use address::complete_url;
pub use collections::{
    SOURCE_ANNOTATION, create_collection, find_collection, is_copy_of, schema_change, stored_name,
};
pub use comparison::{Comparison, Difference, DifferenceKind};
pub use connection::{Connection, is_missing_table};
pub use dependency::Dependency;
pub use discovery::find_schema;
pub use mirror::Mirror;
pub use publication::Publication;
pub use reader::TableReader;
pub use runner::{Runner, find_sync};
pub use table::Table;
