//! `flotilla collections list`.

use flotilla_client::{Client, Collection, CollectionPage};
use flotilla_proto::v1;
use serde_json::{Value, json};

use super::spec_json;
use super::vector_format::format_dims;
use crate::output::{self, OutputFormat, counted, size_text, thousands};
use crate::table::{Align, Table};

pub(super) async fn list(client: &Client, format: OutputFormat) -> anyhow::Result<()> {
    let request = v1::ListCollectionsRequest { with_sizes: true, ..Default::default() };
    let page = client.find_collections(request).await?;
    let missing: u64 = page.sizes.values().map(|size| size.partitions_missing).sum();
    if missing > 0 {
        eprintln!("warning: the figures lack {}; see `flotilla status`", counted(missing, "partition"));
    }
    output::print(format, table(&page).trim_end(), &document(&page))
}

fn table(page: &CollectionPage) -> String {
    let mut columns = vec![("collection", Align::Left, 40)];
    columns.extend(
        ["records", "size", "on disk", "partitions", "replicas"].map(|name| (name, Align::Right, 20)),
    );
    columns.extend([("vectors", Align::Left, 60), ("fields", Align::Right, 8)]);
    let mut table = Table::new(&columns);
    for Collection { spec, replicas, .. } in &page.collections {
        let vectors: Vec<String> =
            spec.vectors.iter().map(|(name, vector)| format!("{name}:{}", format_dims(vector))).collect();
        let mut cells = vec![spec.name.clone()];
        cells.extend(size_cells(page.sizes.get(&spec.name)));
        cells.extend([spec.partitions.to_string(), replicas.to_string()]);
        cells.extend([vectors.join(" "), spec.fields.len().to_string()]);
        table.row(cells);
    }
    table.render()
}

fn size_cells(size: Option<&v1::CollectionSize>) -> [String; 3] {
    let Some(size) = size else { return ["–"; 3].map(str::to_owned) };
    let cells = [thousands(size.records), size_text(size.stored_bytes), size_text(size.disk_bytes)];
    if size.partitions_missing > 0 { cells.map(|cell| format!("≥ {cell}")) } else { cells }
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
