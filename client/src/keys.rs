//! The API keys of the cluster. These calls need the role `admin` on all collections.

use flotilla_proto::v1;

use crate::services::{self, rpc};
use crate::{Client, Result, Secret};

impl Client {
    /// Creates a key, and returns its id and the key. The server cannot return the key again.
    /// [`TokenScope::sign`](crate::TokenScope::sign) derives tokens from it.
    pub async fn create_key(&self, spec: v1::ApiKeySpec) -> Result<(String, Secret)> {
        let message = v1::CreateKeyRequest { spec: Some(spec) };
        let response = self.call_once(message, rpc!(services::cluster, create_key)).await?;
        Ok((response.id, Secret::new(response.key)))
    }

    /// Returns the keys of the caller's tenant or of the whole cluster, oldest first, without their secrets.
    pub async fn list_keys(&self) -> Result<Vec<v1::ApiKey>> {
        Ok(self.call(v1::ListKeysRequest {}, rpc!(services::cluster, list_keys)).await?.keys)
    }

    /// Revokes a key and all tokens that are derived from it.
    pub async fn revoke_key(&self, id: &str) -> Result<()> {
        let message = v1::RevokeKeyRequest { id: id.to_owned() };
        self.call(message, rpc!(services::cluster, revoke_key)).await.map(drop)
    }
}
