//! The syncs from PostgreSQL. These calls need the role `admin` for the whole cluster.

use flotilla_proto::v1;
use flotilla_proto::v1::update_sync_request::Action;

use crate::services::{self, rpc};
use crate::{Client, Result};

impl Client {
    /// Returns the sync with this name if it exists, or all syncs for an empty name.
    pub async fn list_syncs(&self, name: &str) -> Result<Vec<v1::TableSync>> {
        let message = v1::ListSyncsRequest { name: name.to_owned() };
        Ok(self.call(message, rpc!(services::cluster, list_syncs)).await?.syncs)
    }

    /// Applies a step of `flotilla sync` or of a runner, and returns the term of the sync.
    pub async fn update_sync(&self, action: Action, sync: v1::TableSync) -> Result<u64> {
        let message = v1::UpdateSyncRequest { sync: Some(sync), action: action.into() };
        Ok(self.call_once(message, rpc!(services::cluster, update_sync)).await?.term)
    }

    /// Makes upserts, patches and deletes fail unless their collection has this term in its sync.
    pub fn with_sync_term(mut self, term: u64) -> Client {
        self.sync_term = term;
        self
    }
}
