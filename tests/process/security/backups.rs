//! The role `backup`, and the keys and tenants in a backup.

use flotilla_client::{CollectionSpec, Record};
use flotilla_tests::wait::eventually;

use super::*;
use crate::backups::{TestRepository, records};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_role_restores_tenants_but_changes_no_records() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let audit = dir.path().join("audit.jsonl");
    let backup = create_key(&file, "backup", &["backup"], &[]);
    let tenant = create_key(&file, "shop", &["admin"], &["--tenant", "acme"]);
    let limited = create_key(&file, "limited", &["backup:docs"], &[]);
    let security =
        format!("security:\n  api_keys_file: {}\n  audit_file: {}\n", path_str(&file), path_str(&audit));
    let server =
        Process::up(dir.path(), &format!("{security}hub:\n  enabled: true\n  tenant_isolation: storage\n"));
    let shop = client(&server.url(), Some(&tenant), None).await.unwrap();
    shop.create_collection(&CollectionSpec { name: "docs".into(), ..Default::default() }).await.unwrap();
    shop.upsert("docs", vec![Record::new(1_u64)]).await.unwrap();

    let repository = TestRepository::in_folder(dir.path());
    let url = server.url();
    let with_key = |line: &str, key: &str| {
        format!("{line} --api-key-file {}", path_str(&write_file(dir.path(), "key", key)))
    };
    repository.fail(&url, &with_key("backup create", &tenant), "has no access to the whole cluster");
    repository.fail(&url, &with_key("backup create", &limited), "has no tenant");
    repository.run(&url, &with_key("backup create", &backup));
    repository.fail(&url, &with_key("restore --as copy", &tenant), "has no access to the whole cluster");
    let restored = repository.run(&url, &with_key("restore --as copy", &backup));
    assert_eq!(records(&shop, "copy").await, [Record::new(1_u64)]);
    let name = restored["collections"][0]["name"].as_str().unwrap();
    let operator = client(&url, Some(&backup), None).await.unwrap();
    assert_eq!(
        operator.delete_keys(name, [1_u64]).await.unwrap_err().kind(),
        &flotilla_client::ErrorKind::Denied
    );
    assert_eq!(
        operator.delete_collection(name).await.unwrap_err().kind(),
        &flotilla_client::ErrorKind::Denied
    );

    let stored = |name: &str| {
        repository.run("", &format!("backup show --file {name}"))["content"].as_str().unwrap().to_owned()
    };
    assert_eq!(stored("keys.json"), std::fs::read_to_string(&file).unwrap());
    assert!(stored("settings.env").contains("FLOTILLA_HUB_ENABLED=true\n"));
    assert_no_secrets(&[("keys.json", &stored("keys.json"))], &[&backup, &tenant]);
    server.terminate();
    server.wait_for_drain();
    let audit = std::fs::read_to_string(audit).unwrap();
    assert!(
        audit.contains("Backups/Cut") && audit.contains("Backups/Commit") && !audit.contains("Backups/Read"),
        "{audit}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automatic_backup_has_the_keys_of_the_routers_and_a_restore_applies_them() {
    let dir = crate::folder();
    let repository = TestRepository::in_folder(dir.path());
    let keys = dir.path().join("router-keys.json");
    let admin = create_key(&keys, "ops", &["admin"], &[]);
    let former = create_key(&keys, "former", &["admin"], &[]);
    let settings = format!("backup: {{to: {}}}\nstorage: {{seal_rows: 777}}\n", path_str(&repository.folder));
    let config = write_file(dir.path(), "node.yaml", settings);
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
        "--config",
        path_str(&config),
    ]);
    let is_reported = async || node.service.log().contains("the backup lacks the API keys").then_some(());
    eventually("a backup before the first router", RELOAD_TIMEOUT, is_reported).await.unwrap();
    let target = dir.path().join("new-keys.json");
    let apply_keys = format!("restore --no-collections --apply-keys {}", path_str(&target));
    repository.fail("", &apply_keys, "the backup contains no API keys");

    let settings = format!(
        "security: {{api_keys_file: {}}}\nlog: {{slow_ms: 1234}}\nserver: {{max_connections: 55}}\n",
        path_str(&keys)
    );
    let config = write_file(dir.path(), "router.yaml", settings);
    let address = node.address().to_string();
    let _router =
        Process::start(&["router", "--node", &address, "--port", "0", "--config", path_str(&config)]);
    let has_backup = async || (repository.objects("backups").len() == 2).then_some(());
    eventually("a backup with the keys", RELOAD_TIMEOUT, has_backup).await.unwrap();
    let stored = repository.run("", "backup show --file keys.json");
    assert_eq!(stored["content"], std::fs::read_to_string(&keys).unwrap());

    // The new installation keeps its own keys, revocations and settings.
    let own = create_key(&target, "new", &["admin"], &[]);
    assert_eq!(repository.run("", &apply_keys)["added_keys"], 2);
    run_ok(&["keys", "revoke", "--file", path_str(&target), "former"]);
    let config = write_file(dir.path(), "new.yaml", "server: {max_connections: 66}\n");
    assert_eq!(
        repository.run("", &format!("{apply_keys} --apply-settings {}", path_str(&config)))["added_keys"],
        0
    );
    let values: serde_json::Value =
        serde_json::from_str(&run_ok(&["config", "show", "--config", path_str(&config), "--output", "json"]))
            .unwrap();
    let names =
        ["storage.seal_rows", "log.slow_ms", "server.max_connections", "server.port", "storage.data_dir"];
    assert_eq!(names.map(|name| values[name].to_string()), ["777", "1234", "66", "15002", "null"]);
    let server = Process::up(dir.path(), &std::fs::read_to_string(config).unwrap());
    for (key, is_valid) in [(&admin, true), (&own, true), (&former, false)] {
        let listed = client(&server.url(), Some(key), None).await.unwrap().list_collections().await;
        assert_eq!(listed.is_ok(), is_valid, "{listed:?}");
    }

    // The node follows changes of the file.
    run_ok(&["keys", "revoke", "--file", path_str(&keys), "former"]);
    let is_current = async || {
        (std::fs::read(data.join("routers/keys.json")).unwrap() == std::fs::read(&keys).unwrap())
            .then_some(())
    };
    eventually("the node has the revocation", RELOAD_TIMEOUT, is_current).await.unwrap();
}
