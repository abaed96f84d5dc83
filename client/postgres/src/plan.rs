//! Prepares a table for its worker, and decides whether it needs a copy or a repair.

use anyhow::{Context as _, anyhow, bail, ensure};
use flotilla_client::{Collection, CollectionChange, FieldType};
use flotilla_proto::v1;
use flotilla_proto::v1::sync_table_status::Phase;
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::collections::{find_collection, schema_change};
use crate::connection::{Connection, is_missing_table};
use crate::mirror::Mirror;
use crate::session::{Session, SessionError, require_repair};
use crate::table::{Column, Table, TableChanged};

/// A table before its claim.
pub(crate) struct TablePlan {
    pub table: Table,
    /// Covers the table, the server and the options.
    pub fingerprint: String,
    collection: Collection,
    change: CollectionChange,
    has_records: bool,
}

impl TablePlan {
    /// Describes the table, and publishes its dependencies.
    pub async fn new(
        session: &Session<'_>,
        connection: &mut Connection,
        options: &v1::SyncTable,
    ) -> anyhow::Result<TablePlan> {
        let publication = session.publication;
        let mut table = match Table::describe(connection, options, &publication.name).await {
            Err(error) if is_missing_table(&error) => {
                bail!(
                    "{error:#}. To remove it from the sync, run `flotilla sync remove {} --collection {}`",
                    session.name,
                    options.collection
                )
            }
            table => table?,
        };
        if options.every_seconds == 0 && publication.publish(connection, &table.dependencies).await? {
            // Publishing changes the fingerprint. The worker must have the one that the checks have seen.
            table = Table::describe(connection, options, &publication.name).await?;
            ensure!(!publication.publish(connection, &table.dependencies).await?, TableChanged(table.name));
        }
        if options.every_seconds == 0
            && publication.oid(connection).await? != session.status.borrow().publication_oid
        {
            return Err(anyhow!(TableChanged("the publication".to_owned()))).context(SessionError);
        }
        let collection = find_collection(session.client, &options.collection, &table).await?;
        let change = schema_change(&table, options, &collection.spec)?;
        let id = collection.id.to_string();
        let is_known = session.status.borrow().tables.iter().any(|status| status.collection_id == id);
        let has_records = is_known || session.client.count(&options.collection, None).await?.count > 0;
        // A new index can also select another key for a view.
        let key = table.key.iter().filter(|_| !table.is_plain()).map(Column::quoted).collect::<String>();
        let parts = [
            session.generation.as_bytes(),
            table.fingerprint.as_bytes(),
            &options.encode_to_vec(),
            key.as_bytes(),
        ];
        let fingerprint = format!("{:016x}", xxh3_64(&parts.concat()));
        Ok(TablePlan { table, fingerprint, collection, change, has_records })
    }

    /// Continues the `former` status, for a claim. With `has_gap`, some changes since then are unknown.
    pub fn status(&self, former: &v1::SyncTableStatus, has_gap: bool) -> v1::SyncTableStatus {
        let collection_id = self.collection.id.to_string();
        let mut status = v1::SyncTableStatus { fingerprint: self.fingerprint.clone(), ..Default::default() };
        if former.collection_id == collection_id {
            status.clone_from(former);
            // Version 0.2.0 has stored places as texts.
            let needs_values = !self.change.add_vectors.is_empty()
                || self.change.add_fields.values().any(|kind| *kind == FieldType::Geo);
            if has_gap || needs_values || former.fingerprint != self.fingerprint {
                require_repair(&mut status);
            }
        } else if self.has_records {
            status.set_phase(Phase::Repairing);
        }
        v1::SyncTableStatus {
            collection: self.collection.spec.name.clone(),
            collection_id,
            estimated_rows: self.table.estimated_rows,
            error: String::new(),
            term: 0,
            ..status
        }
    }

    /// Changes the schema. The claim of this `term` must have saved the repair that this requires.
    pub async fn apply(self, session: &Session<'_>, term: u64) -> anyhow::Result<Mirror> {
        let TablePlan { table, mut collection, change, .. } = self;
        let client = session.client.clone().with_sync_term(term);
        if change.add_vectors.len() + change.drop_vectors.len() + change.add_fields.len() > 0 {
            collection = client.update_collection(&collection.spec.name, &change).await?;
        }
        Mirror::new(client, table, collection.spec)
    }
}
