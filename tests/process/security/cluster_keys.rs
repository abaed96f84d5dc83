//! The keys that the cluster stores, and the tokens that are derived from them.

use flotilla_client::{ApiKeySpec, CollectionSpec, Record, TokenScope};
use flotilla_tests::http;
use flotilla_tests::wait::eventually;

use super::*;
use crate::backups::TestRepository;

fn spec(grant: &str) -> ApiKeySpec {
    ApiKeySpec { name: "app".to_owned(), grants: vec![grant.to_owned()], ..Default::default() }
}

async fn connect(server: &Process, key: &str) -> Client {
    client(&server.url(), Some(key), None).await.unwrap()
}

async fn wait_for_response(server: &Process, key: &Secret, expected: &str) {
    let headers = format!("authorization: Bearer {}\r\n", key.expose());
    let has_response = async || {
        let page = http::send_json(server.address(), "POST", "/v1/cluster/identify", &headers, "{}");
        page.unwrap().body.contains(expected).then_some(())
    };
    eventually(expected, CALL_TIMEOUT, has_response).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_and_its_tokens_work_on_all_routers_until_the_revocation() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let first_key = create_key(&file, "ops", &["admin"], &[]);
    let config =
        write_file(dir.path(), "router.yaml", format!("security: {{api_keys_file: {}}}", file.display()));
    let data = dir.path().join("node");
    let node = Process::start(&[
        "node",
        "--bootstrap",
        "--data",
        path_str(&data),
        "--port",
        "0",
        "--peer-port",
        "0",
    ]);
    let address = node.address().to_string();
    let args = ["router", "--node", &address, "--port", "0", "--config", path_str(&config)];
    let [near, far] = [Process::start(&args), Process::start(&args)];
    let ops = connect(&near, &first_key).await;
    let collection = CollectionSpec { name: "docs".to_owned(), partitions: 1, ..Default::default() };
    ops.create_collection(&collection).await.unwrap();
    let records =
        [(1, "ann"), (2, "bob")].map(|(key, owner): (u64, _)| Record::new(key).field("owner", owner));
    ops.upsert("docs", records.into()).await.unwrap();

    let (id, key) = ops.create_key(spec("write:docs")).await.unwrap();
    let row_filter = Some("owner = $token.sub".to_owned());
    let scope = TokenScope { subject: "ann".to_owned(), row_filter, ..Default::default() };
    let token = scope.sign(&key, Duration::from_secs(600)).unwrap();
    wait_for_response(&far, &token, "token of ann").await;
    let stream = connect(&far, token.expose()).await.pipelined();
    assert_eq!(stream.count("docs", None).await.unwrap().count, 1);
    let headers = format!("api-key: {}\r\n", key.expose());
    let map = http::send_json(far.address(), "POST", "/v1/cluster/describe", &headers, "{}").unwrap();
    assert!(map.status == 200 && !map.body.contains(&id), "{map:?}");

    let revoked = run(command_with_key(&["keys", "revoke", "app", "--to", &near.url()], &first_key)).unwrap();
    assert_eq!(revoked.code, Some(0), "{revoked:?}");
    wait_for_response(&far, &key, "is revoked").await;
    wait_for_response(&far, &token, "is revoked").await;
    assert!(stream.count("docs", None).await.unwrap_err().to_string().contains("is revoked"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_stay_within_their_creator_and_survive_restart_and_backup() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let audit = dir.path().join("audit.jsonl");
    let first_key = create_key(&file, "ops", &["admin"], &[]);
    let tenant_key = create_key(&file, "shop", &["admin"], &["--tenant", "acme", "--days", "1"]);
    let settings = format!(
        "security: {{api_keys_file: {}, audit_file: {}}}\nhub: {{enabled: true}}",
        file.display(),
        audit.display()
    );
    let server = Process::up(dir.path(), &settings);
    let (foreign_id, foreign) = connect(&server, &first_key).await.create_key(spec("admin")).await.unwrap();
    let tenant = connect(&server, &tenant_key).await;
    for wider in [
        ApiKeySpec { tenant: "beta".to_owned(), ..spec("read") },
        ApiKeySpec { tenant_class: "enterprise".to_owned(), ..spec("read") },
        ApiKeySpec { expires_ms: u64::MAX, ..spec("read") },
    ] {
        assert!(tenant.create_key(wider).await.unwrap_err().to_string().contains("that of the caller"));
    }
    let restricted = ApiKeySpec { hidden_fields: vec!["cost".to_owned()], ..spec("admin") };
    let (id, key) = tenant.create_key(restricted).await.unwrap();
    connect(&server, key.expose()).await.create_key(spec("read")).await.unwrap_err();
    let listed = tenant.list_keys().await.unwrap().into_iter().filter_map(|key| key.spec);
    let listed: Vec<_> = listed.map(|spec| (spec.tenant, spec.expires_ms)).collect();
    assert_eq!(listed, [("acme".to_owned(), tenant.identify().await.unwrap().expires_ms)]);
    assert!(tenant.revoke_key(&foreign_id).await.unwrap_err().to_string().contains("does not exist"));
    tenant.revoke_key(&id).await.unwrap();
    server.terminate();
    let log = server.wait_for_drain();
    let audit_log = std::fs::read_to_string(&audit).unwrap();
    for method in ["CreateKey", "RevokeKey"] {
        assert!(audit_log.contains(&format!(r#"{method}","key":"{id}""#)), "{audit_log}");
    }

    let server = Process::up(dir.path(), &settings);
    wait_for_response(&server, &key, "is revoked").await;
    let repository = TestRepository::in_folder(dir.path());
    let key_path = write_file(dir.path(), "key", foreign.expose());
    repository.run(&server.url(), &format!("backup create --api-key-file {}", key_path.display()));
    repository.run("", &format!("restore --no-collections --apply-keys {}", file.display()));
    let restored = std::fs::read_to_string(&file).unwrap();
    assert!(restored.contains(&foreign_id), "{restored}");
    let texts = [("the log", log.as_str()), ("the audit log", &audit_log), ("the backup", &restored)];
    assert_no_secrets(&texts, &[key.expose(), foreign.expose()]);
}
