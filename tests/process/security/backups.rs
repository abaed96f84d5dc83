//! The role `backup`, and the keys and tenants in a backup.

use flotilla_client::{CollectionSpec, Record};

use super::*;
use crate::backups::{TestRepository, records};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_role_restores_tenants_but_changes_no_records() {
    let dir = crate::folder();
    let (file, audit) = (dir.path().join("keys.json"), dir.path().join("audit.jsonl"));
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

    let (repository, url) = (TestRepository::in_folder(dir.path()), server.url());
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
