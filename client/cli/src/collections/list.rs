//! `flotilla collections list`.

use flotilla_client::{Client, Collection, CollectionPage};
use flotilla_proto::v1;
use itertools::Itertools as _;
use serde_json::{Value, json};

use super::describe::spec_json;
use super::vector_format::format_dims;
use crate::output::{self, OutputFormat, counted, size_text, thousands};
use crate::table::ItemTable;

pub(super) async fn list(client: &Client, prefix: String, format: OutputFormat) -> anyhow::Result<()> {
    let request = v1::ListCollectionsRequest { prefix, with_sizes: true, ..Default::default() };
    let page = client.find_collections(request).await?;
    let missing: u64 = page.sizes.values().map(|size| size.partitions_missing).sum();
    if missing > 0 {
        eprintln!("warning: the figures lack {}; see `flotilla status`", counted(missing, "partition"));
    }
    output::print(format, table(&page).trim_end(), &document(&page))
}

fn table(page: &CollectionPage) -> String {
    ItemTable::new(&page.collections)
        .left("collection", 40, |collection| &collection.spec.name)
        .right("records", 20, |collection| size_cell(page, collection, |size| thousands(size.records)))
        .right("size", 20, |collection| size_cell(page, collection, |size| size_text(size.stored_bytes)))
        .right("on disk", 20, |collection| size_cell(page, collection, |size| size_text(size.disk_bytes)))
        .right("partitions", 20, |collection| collection.spec.partitions)
        .right("replicas", 20, |collection| collection.replicas)
        .left("vectors", 60, |Collection { spec, .. }| {
            spec.vectors.iter().map(|(name, vector)| format!("{name}:{}", format_dims(vector))).join(" ")
        })
        .right("fields", 8, |collection| collection.spec.fields.len())
        .render()
}

fn document(page: &CollectionPage) -> Value {
    let documents = page.collections.iter().map(|collection| {
        let mut document = spec_json(&collection.spec, collection.replicas);
        if let Some(size) = page.sizes.get(&collection.spec.name) {
            document["records"] = json!(size.records);
            document["stored_bytes"] = json!(size.stored_bytes);
            document["disk_bytes"] = json!(size.disk_bytes);
            document["partitions_missing"] = json!(size.partitions_missing);
        }
        document
    });
    documents.collect()
}

/// Formats a size. It is a lower bound if partitions are missing.
fn size_cell(
    page: &CollectionPage,
    collection: &Collection,
    text: fn(&v1::CollectionSize) -> String,
) -> String {
    let Some(size) = page.sizes.get(&collection.spec.name) else { return "–".to_owned() };
    if size.partitions_missing > 0 { format!("≥ {}", text(size)) } else { text(size) }
}
