//! Stores a few articles, and finds them by a vector, by words, and by both.
//!
//! ```sh
//! flotilla up --data ./data &
//! cargo run -p flotilla-client --example hybrid_search -- http://127.0.0.1:15002
//! ```

use flotilla_client::{
    Client, CollectionSpec, Distance, FieldType, Fusion, Highlight, IndexKind, Record, Search, TextQuery,
    VectorSpec, filter,
};

const COLLECTION: &str = "example-articles";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), flotilla_client::Error> {
    let url = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:15002".to_owned());
    let client = Client::connect(&url).await?;

    // A search by words needs a field of the type `text`. Other fields need no declaration.
    let spec = CollectionSpec {
        name: COLLECTION.into(),
        vectors: [("default".into(), VectorSpec::new(3, Distance::Cosine, IndexKind::default()))].into(),
        fields: [("title".into(), FieldType::TEXT)].into(),
        ..Default::default()
    };
    client.create_collection(&spec).await?;

    let articles = [
        ("disks", "Replace a full disk", 2024, [0.9, 0.1, 0.0]),
        ("backups", "Restore a backup to a new disk", 2025, [0.7, 0.7, 0.0]),
        ("keys", "Rotate the API keys", 2026, [0.0, 0.1, 0.9]),
    ];
    let records = articles.map(|(key, title, year, vector)| {
        Record::new(key).field("title", title).field("year", year).vector("default", vector.to_vec())
    });
    client.upsert(COLLECTION, records.into()).await?;

    // An application gets this vector from its embedding model.
    let question = vec![1.0, 0.2, 0.0];
    let words = TextQuery::new("title", "restore disk");
    let searches = [
        ("vector, since 2025", Search::new(question.clone()).filter(filter::gte("year", 2025))),
        ("words", Search::text(words.clone()).highlight(Highlight::new().marks("[", "]"))),
        ("both", Search::new(question).with_text(words, Fusion::default())),
    ];
    for (name, search) in searches {
        println!("{name}:");
        for hit in client.search(COLLECTION, search.limit(2)).await?.hits {
            println!("  {:.3} {} {}", hit.score, hit.record.key, hit.highlights.join(" "));
        }
    }
    client.delete_collection(COLLECTION).await?;
    Ok(())
}
