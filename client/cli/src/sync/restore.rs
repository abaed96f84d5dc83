//! Defines the syncs of a backup again.

use std::hash::{BuildHasher as _, RandomState};

use flotilla_client::Client;
use flotilla_proto::v1;
use flotilla_proto::v1::update_sync_request::Action;

/// The name has a random part, because another cluster can follow the same tables.
pub(super) fn new_slot_name(sync: &str) -> String {
    format!("flotilla_{sync}_{:08x}", RandomState::new().hash_one(sync) as u32)
}

/// Defines those of the `syncs` that the server lacks, for the tables of these `collections`. Each one gets a
/// new slot, because the former cluster can still use its own.
pub async fn restore(client: &Client, syncs: &[v1::TableSync], collections: &[&str]) -> anyhow::Result<()> {
    let present = client.list_syncs("").await?;
    for v1::TableSync { name, spec, .. } in syncs {
        let mut spec = spec.clone().unwrap_or_default();
        let table_count = spec.tables.len();
        spec.tables.retain(|table| collections.contains(&table.collection.as_str()));
        if spec.tables.len() < table_count {
            // The runner would add the other tables again.
            spec.schemas.clear();
        }
        if spec.tables.is_empty() && spec.schemas.is_empty() {
            continue;
        }
        if present.iter().any(|sync| sync.name == *name) {
            eprintln!("skipped sync {name}: it exists");
            continue;
        }
        let former_slot = std::mem::replace(&mut spec.slot, new_slot_name(name));
        let has_slot = spec.needs_slot();
        let sync = v1::TableSync { name: name.clone(), spec: Some(spec), ..Default::default() };
        client.update_sync(Action::Define, sync).await?;
        eprintln!("restored sync {name}: see `flotilla sync status`");
        if has_slot {
            eprintln!(
                "warning: its former slot keeps WAL. If the former cluster is gone, run:\n  \
                 SELECT pg_drop_replication_slot('{former_slot}');"
            );
        }
    }
    Ok(())
}
