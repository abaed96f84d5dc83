//! The aliases of a placement map. Like the collections, its versions share all unchanged parts.

use std::ops::Deref;

use imbl::{OrdMap, OrdSet};

use crate::stored::{EncodedField, InvalidMessage, Stored};

/// The name of the collection of each alias.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AliasTable {
    by_alias: OrdMap<String, String>,
    /// Pairs of a collection and an alias.
    by_collection: OrdSet<(String, String)>,
}

impl Stored for AliasTable {
    fn write(&self, number: u32, out: &mut Vec<u8>) {
        self.by_alias.write(number, out);
    }

    fn read(field: EncodedField<'_>) -> Result<AliasTable, InvalidMessage> {
        OrdMap::read(field).map(AliasTable::from)
    }
}

impl AliasTable {
    /// Returns the aliases of the collection with this name, in order.
    pub fn of<'a>(&'a self, collection: &'a str) -> impl Iterator<Item = &'a String> {
        let rest = self.by_collection.range((collection.to_owned(), String::new())..);
        rest.map_while(move |(name, alias)| (name == collection).then_some(alias))
    }

    /// Creates an alias, or switches it to another collection.
    pub fn insert(&mut self, alias: String, collection: String) {
        self.remove(&alias);
        self.by_collection.insert((collection.clone(), alias.clone()));
        self.by_alias.insert(alias, collection);
    }

    /// Removes an alias, and returns the name of its collection.
    pub fn remove(&mut self, alias: &str) -> Option<String> {
        let collection = self.by_alias.remove(alias)?;
        self.by_collection.remove(&(collection.clone(), alias.to_owned()));
        Some(collection)
    }

    /// Removes all aliases of a collection.
    pub fn remove_collection(&mut self, collection: &str) {
        for alias in self.clone().of(collection) {
            self.remove(alias);
        }
    }
}

impl Deref for AliasTable {
    type Target = OrdMap<String, String>;

    fn deref(&self) -> &OrdMap<String, String> {
        &self.by_alias
    }
}

impl From<OrdMap<String, String>> for AliasTable {
    fn from(by_alias: OrdMap<String, String>) -> AliasTable {
        let by_collection = by_alias.iter().map(|(alias, name)| (name.clone(), alias.clone())).collect();
        AliasTable { by_alias, by_collection }
    }
}
