//! Commit tokens of a session, by which its reads see its own writes on any replica.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use flotilla_model::limits::{COLLECTIONS_MAX, TOKENS_MAX};

use crate::Tokens;

/// The newest commit token of each partition, by collection.
#[derive(Debug, Default)]
pub(crate) struct Session {
    tokens_by_collection: Mutex<HashMap<String, Tokens>>,
}

impl Session {
    /// Stores the tokens of an acknowledged write.
    pub(crate) fn record_write(&self, collection: &str, tokens: &Tokens) {
        let mut tokens_by_collection =
            self.tokens_by_collection.lock().unwrap_or_else(PoisonError::into_inner);
        if tokens_by_collection.len() >= COLLECTIONS_MAX && !tokens_by_collection.contains_key(collection) {
            // The limit exceeds the number of collections that can exist, so some entries belong to deleted
            // ones.
            tokens_by_collection.clear();
        }
        let newest = tokens_by_collection.entry(collection.to_owned()).or_default();
        newest.merge(tokens);
        if newest.iter().count() > TOKENS_MAX {
            // A read may not carry more tokens. Partition ids only grow, so the oldest belong to a deleted
            // collection of the same name.
            *newest = tokens.clone();
        }
    }

    /// Returns the tokens that a read of `collection` must carry.
    pub(crate) fn tokens(&self, collection: &str) -> Tokens {
        let tokens_by_collection = self.tokens_by_collection.lock().unwrap_or_else(PoisonError::into_inner);
        tokens_by_collection.get(collection).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::v1;

    use super::*;

    fn tokens(partition: u64, log_index: u64) -> Tokens {
        let indexes = vec![v1::PartitionIndex { partition, log_index, node: 0 }];
        Tokens::from(&v1::Coverage { indexes, ..Default::default() })
    }

    #[test]
    fn session_keeps_newest_tokens_within_limits() {
        let session = Session::default();
        session.record_write("a", &tokens(1, 7));
        session.record_write("a", &tokens(1, 5));
        assert_eq!(session.tokens("a"), tokens(1, 7));
        assert!(session.tokens("b").is_empty());
        for partition in 0..2 * TOKENS_MAX as u64 {
            session.record_write("b", &tokens(partition, 1));
            assert!(session.tokens("b").iter().count() <= TOKENS_MAX);
        }
        for collection in 0..=COLLECTIONS_MAX {
            session.record_write(&collection.to_string(), &tokens(1, 1));
        }
        assert!(session.tokens_by_collection.lock().unwrap().len() <= COLLECTIONS_MAX);
    }
}
