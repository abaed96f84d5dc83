//! The name of a collection, for commands that also accept it without an option.

use clap::Args;

/// The name of a collection: an argument, or the option `--collection` as in all other commands.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct CollectionName {
    /// Name of the collection: 1 to 255 characters of A-Z a-z 0-9 _ - . and not starting with a dot
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Same as NAME
    #[arg(long, value_name = "NAME")]
    collection: Option<String>,
}

impl CollectionName {
    /// Returns NAME or the value of `--collection`. The command line contains exactly one of them.
    pub fn get(&self) -> &str {
        self.name.as_deref().or(self.collection.as_deref()).unwrap_or_default()
    }
}
