//! Nobody reads through a branch or the past what they cannot read now.

use flotilla_client::{Changes, CollectionSpec, ErrorKind, Record, Undo, filter};
use futures::TryStreamExt as _;

use super::*;

async fn changes(client: &Client, changes: Changes) -> flotilla_client::Result<usize> {
    client.changes(changes).try_fold(0, async |sum, page| Ok(sum + page.changes.len())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_requires_the_rights_of_the_present() {
    let dir = crate::folder();
    let keys = dir.path().join("keys.json");
    let owner = create_key(&keys, "owner", &["admin"], &["--tenant", "acme"]);
    let stranger = create_key(&keys, "stranger", &["admin"], &["--tenant", "beta"]);
    let agent = create_key(&keys, "agent", &["admin:try*"], &["--tenant", "acme"]);
    let writer = create_key(&keys, "writer", &["write:docs"], &["--tenant", "acme"]);
    let settings = format!("security: {{api_keys_file: {}}}\nhub: {{enabled: true}}", path_str(&keys));
    let server = Process::up(dir.path(), &settings);
    let url = server.url();
    let connect = async |key: &str| client(&url, Some(key), None).await.unwrap();
    let (owner, stranger, agent, writer) =
        tokio::join!(connect(&owner), connect(&stranger), connect(&agent), connect(&writer));
    let spec = CollectionSpec { name: "docs".into(), partitions: 2, ..Default::default() };
    owner.create_collection(&spec).await.unwrap();
    owner.upsert("docs", (0..10).map(|n| Record::new(n).field("n", n as i64)).collect()).await.unwrap();
    owner.branch("docs", "docs@kept").await.unwrap();
    owner.branch("docs", "try").await.unwrap();
    let undo = writer.delete_filter("docs", &filter::eq("n", 1)).await.unwrap().undo;
    let moment = format!("docs@{undo}");
    let event = writer.history("docs", 1).await.unwrap().events.remove(0);
    assert!(event.caller.contains("writer") && event.collection == "docs", "{event:?}");
    assert_eq!(changes(&writer, Changes::between(&moment, "docs")).await.unwrap(), 1);
    assert_eq!(writer.history("docs", 1).await.unwrap().branches, [""; 0]);

    for name in [moment.as_str(), "docs@kept"] {
        assert_eq!(writer.count(name, None).await.unwrap().count, 10);
        assert_eq!(*stranger.count(name, None).await.unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(*stranger.branch(name, "copy").await.unwrap_err().kind(), ErrorKind::NotFound);
    }
    assert_eq!(stranger.history("", 0).await.unwrap().moments, []);
    let refusals = [
        agent.count(&moment, None).await.map(drop),
        agent.count("docs@kept", None).await.map(drop),
        agent.history("docs", 0).await.map(drop),
        agent.branch("docs", "try2").await.map(drop),
        agent.promote("try", true).await.map(drop),
        agent.rename_collection("try", "other").await,
        changes(&agent, Changes::between("docs", "try")).await.map(drop),
        writer.count("try", None).await.map(drop),
        writer.undo("docs", Undo::default()).await.map(drop),
        writer.clone().with_permanent_deletes(true).delete_keys("docs", [2]).await.map(drop),
    ];
    for (position, refusal) in refusals.into_iter().enumerate() {
        assert_eq!(*refusal.unwrap_err().kind(), ErrorKind::Denied, "call {position}");
    }
    assert_eq!(owner.promote("try", true).await.unwrap().name, "docs");
    assert_eq!(writer.count("docs", None).await.unwrap().count, 10);
}
