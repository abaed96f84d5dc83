//! Keeps an inventory of machines up to date: each import replaces the records of one site atomically.
//!
//! ```sh
//! flotilla up --data ./data &
//! cargo run -p flotilla-client --example inventory -- http://127.0.0.1:15002
//! ```

use flotilla_client::{Aggregate, Aggregation, Client, CollectionSpec, Record, Scan, filter};
use futures::TryStreamExt as _;

const COLLECTION: &str = "example-machines";

/// Replaces all machines of a site. Readers see either the old or the new set.
async fn import(client: &Client, site: &str, machines: &[(&str, i64)]) -> Result<(), flotilla_client::Error> {
    let records: Vec<Record> = machines
        .iter()
        .map(|(name, cpus)| Record::new(*name).field("site", site).field("cpus", *cpus))
        .collect();
    let result =
        client.replace(COLLECTION, filter::eq("site", site), futures::stream::iter([records])).await?;
    println!("{site}: {} written, {} removed", result.written, result.removed);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:15002".to_owned());
    let client = Client::connect(&url).await?;
    // Records need no vectors.
    client.create_collection(&CollectionSpec { name: COLLECTION.into(), ..Default::default() }).await?;

    import(&client, "north", &[("web-1", 4), ("web-2", 4), ("db-1", 32)]).await?;
    import(&client, "south", &[("web-3", 8)]).await?;
    import(&client, "north", &[("web-1", 8), ("db-1", 32)]).await?;

    // The stream reads further pages when it needs them.
    let scan = Scan::new().filter(filter::parse("cpus >= 8 and site = 'north'")?);
    let large: Vec<Record> = client.scan_all(COLLECTION, scan).await?.try_collect().await?;
    for record in large {
        println!("large machine in the north: {}", record.key);
    }

    let totals =
        client.aggregate(COLLECTION, Aggregate::new().with("cpus", Aggregation::sum("cpus"))).await?;
    println!("{} machines with {:?} processors", totals.count, totals.results["cpus"]);
    client.delete_collection(COLLECTION).await?;
    Ok(())
}
