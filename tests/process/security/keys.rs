//! API keys and tokens: access of every kind of caller to every public method, reloading of keys, and secrets
//! in logs and files.

use std::collections::BTreeMap;

use flotilla_proto::access::{RULES, Right};
use flotilla_proto::v1;
use flotilla_tests::api::{self, Api};
use flotilla_tests::wait::eventually;
use flotilla_tests::{http, rpc};
use prost::Message as _;
use tonic::Code;

use super::*;

/// For each public method: whether callers with read, write and admin access to `docs` may call it.
const ACCESS_TABLE: &[(&str, [bool; 3])] = &[
    ("flotilla.v1.Backups/Commit", ADMIN),
    ("flotilla.v1.Backups/Create", ADMIN),
    ("flotilla.v1.Backups/Cut", ADMIN),
    ("flotilla.v1.Backups/Describe", ADMIN),
    ("flotilla.v1.Backups/Jobs", ADMIN),
    ("flotilla.v1.Backups/Keep", ADMIN),
    ("flotilla.v1.Backups/List", ADMIN),
    ("flotilla.v1.Backups/Read", ADMIN),
    ("flotilla.v1.Backups/Restore", ADMIN),
    ("flotilla.v1.Backups/Stage", ADMIN),
    ("flotilla.v1.Cluster/Apply", ADMIN),
    ("flotilla.v1.Cluster/CancelRequest", ADMIN),
    ("flotilla.v1.Cluster/Control", ADMIN),
    ("flotilla.v1.Cluster/CreateKey", ADMIN),
    ("flotilla.v1.Cluster/Describe", ALL),
    ("flotilla.v1.Cluster/Identify", ALL),
    ("flotilla.v1.Cluster/ListKeys", ADMIN),
    ("flotilla.v1.Cluster/ListRequests", ALL),
    ("flotilla.v1.Cluster/ListSyncs", ADMIN),
    ("flotilla.v1.Cluster/Moves", ALL),
    ("flotilla.v1.Cluster/Nodes", ALL),
    ("flotilla.v1.Cluster/Operate", ADMIN),
    ("flotilla.v1.Cluster/Partitions", ALL),
    ("flotilla.v1.Cluster/Plan", ADMIN),
    ("flotilla.v1.Cluster/RevokeKey", ADMIN),
    ("flotilla.v1.Cluster/Scale", ADMIN),
    ("flotilla.v1.Cluster/Status", ALL),
    ("flotilla.v1.Cluster/Summary", ALL),
    ("flotilla.v1.Cluster/UpdateSync", ADMIN),
    ("flotilla.v1.Cluster/Usage", ALL),
    ("flotilla.v1.Cluster/Verify", ADMIN),
    ("flotilla.v1.Cluster/Watch", ALL),
    ("flotilla.v1.Collections/Analyze", ALL),
    ("flotilla.v1.Collections/ListModels", ALL),
    ("flotilla.v1.Collections/Branch", ADMIN),
    ("flotilla.v1.Collections/Changes", ALL),
    ("flotilla.v1.Collections/Compact", ADMIN),
    ("flotilla.v1.Collections/Create", ADMIN),
    ("flotilla.v1.Collections/Delete", ADMIN),
    ("flotilla.v1.Collections/Get", ALL),
    ("flotilla.v1.Collections/History", ALL),
    ("flotilla.v1.Collections/List", ALL),
    ("flotilla.v1.Collections/Promote", ADMIN),
    ("flotilla.v1.Collections/Rename", ADMIN),
    ("flotilla.v1.Collections/Undo", ADMIN),
    ("flotilla.v1.Collections/Update", ADMIN),
    ("flotilla.v1.Collections/UpdateAliases", ADMIN),
    ("flotilla.v1.Records/Aggregate", ALL),
    ("flotilla.v1.Records/Count", ALL),
    ("flotilla.v1.Records/Delete", WRITERS),
    ("flotilla.v1.Records/Get", ALL),
    ("flotilla.v1.Records/Patch", WRITERS),
    ("flotilla.v1.Records/Pipeline", ALL),
    ("flotilla.v1.Records/PlanScan", ALL),
    ("flotilla.v1.Records/Replace", WRITERS),
    ("flotilla.v1.Records/Scan", ALL),
    ("flotilla.v1.Records/ScanStream", ALL),
    ("flotilla.v1.Records/Upsert", WRITERS),
    ("flotilla.v1.Records/UpsertStream", WRITERS),
    ("flotilla.v1.Search/Neighbors", ALL),
    ("flotilla.v1.Search/Query", ALL),
    ("flotilla.v1.Search/Search", ALL),
    ("flotilla.v1.Search/SearchBatch", ALL),
];
const ALL: [bool; 3] = [true, true, true];
const WRITERS: [bool; 3] = [false, true, true];
const ADMIN: [bool; 3] = [false, false, true];

/// Methods that concern no single collection. Callers with access to any collection may call them, and the
/// response contains only the data that they may access.
const FILTERED_METHODS: &[&str] = &[
    "flotilla.v1.Collections/ListModels",
    "flotilla.v1.Cluster/CancelRequest",
    "flotilla.v1.Cluster/Describe",
    "flotilla.v1.Cluster/Identify",
    "flotilla.v1.Cluster/ListRequests",
    "flotilla.v1.Cluster/Moves",
    "flotilla.v1.Cluster/Nodes",
    "flotilla.v1.Cluster/Status",
    "flotilla.v1.Cluster/Summary",
    "flotilla.v1.Cluster/Usage",
    "flotilla.v1.Cluster/Watch",
    "flotilla.v1.Collections/List",
    // A pipeline checks the access of each of its requests separately.
    "flotilla.v1.Records/Pipeline",
];
/// Methods that concern the whole cluster. They require the admin role for all collections.
const CLUSTER_METHODS: &[&str] = &[
    "flotilla.v1.Backups/Commit",
    "flotilla.v1.Backups/Create",
    "flotilla.v1.Backups/Cut",
    "flotilla.v1.Backups/Describe",
    "flotilla.v1.Backups/Jobs",
    "flotilla.v1.Backups/Keep",
    "flotilla.v1.Backups/List",
    "flotilla.v1.Backups/Read",
    "flotilla.v1.Backups/Restore",
    "flotilla.v1.Backups/Stage",
    "flotilla.v1.Cluster/Apply",
    "flotilla.v1.Cluster/Control",
    "flotilla.v1.Cluster/CreateKey",
    "flotilla.v1.Cluster/ListKeys",
    "flotilla.v1.Cluster/ListSyncs",
    "flotilla.v1.Cluster/Operate",
    "flotilla.v1.Cluster/Plan",
    "flotilla.v1.Cluster/RevokeKey",
    "flotilla.v1.Cluster/Scale",
    "flotilla.v1.Cluster/UpdateSync",
];

/// Returns a request that concerns the collection `docs` and changes nothing.
fn request_message(method: &str) -> Vec<u8> {
    let request = v1::GetCollectionRequest { name: "docs".to_owned() };
    match method {
        // The collection does not exist, so that an authorized call deletes nothing.
        "flotilla.v1.Collections/Delete" => {
            v1::DeleteCollectionRequest { name: "docs-no-more".to_owned(), ..Default::default() }
                .encode_to_vec()
        }
        "flotilla.v1.Collections/Create" => {
            let spec = Some(api::collection("docs", 4, vec![]));
            v1::CreateCollectionRequest { spec, exist_ok: false }.encode_to_vec()
        }
        // Both requests consist of two names. Equal ones change nothing.
        "flotilla.v1.Collections/Branch" | "flotilla.v1.Collections/Rename" => {
            v1::RenameRequest { name: "docs".to_owned(), to: "docs".to_owned() }.encode_to_vec()
        }
        // No such alias exists.
        "flotilla.v1.Collections/UpdateAliases" => {
            let change = v1::AliasChange {
                alias: "docs".to_owned(),
                action: Some(v1::alias_change::Action::Remove(true)),
            };
            v1::UpdateAliasesRequest { changes: vec![change] }.encode_to_vec()
        }
        "flotilla.v1.Search/SearchBatch" => {
            let search = v1::SearchRequest { collection: "docs".to_owned(), ..Default::default() };
            v1::SearchBatchRequest { searches: vec![search] }.encode_to_vec()
        }
        _ if FILTERED_METHODS.contains(&method) || CLUSTER_METHODS.contains(&method) => vec![],
        // In all other requests the collection is the first field.
        _ => request.encode_to_vec(),
    }
}

/// Returns the status code of a call. `Ok` means that the call was authorized, whatever its result.
async fn access_code(api: &Api, method: &str, key: Option<&str>) -> Code {
    let timeout = Duration::from_millis(500);
    let response = rpc::call_with_key(&api.channel(), method, request_message(method), key, timeout).await;
    match response.map_err(|status| status.code()) {
        Err(code @ (Code::Unauthenticated | Code::PermissionDenied)) => code,
        Err(Code::Internal | Code::Unknown | Code::Cancelled | Code::Unavailable) => Code::Internal,
        _ => Code::Ok,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_methods_follow_the_access_table() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let create = |name: &str, grants: &[&str], options: &[&str]| create_key(&file, name, grants, options);
    let read = create("r", &["read:docs*"], &[]);
    let write = create("w", &["write:docs*"], &[]);
    let admin = create("a", &["admin:docs*"], &[]);
    let cluster_admin = create("ops", &["admin"], &[]);
    let other = create("o", &["admin:other"], &[]);
    let revoked = create("gone", &["admin"], &[]);
    let expired = create("old", &["admin"], &["--days", "0"]);
    run_ok(&["keys", "revoke", "--file", path_str(&file), "gone"]);
    let wrong_key = format!(
        "{}{}",
        &cluster_admin[..cluster_admin.len() - 4],
        if cluster_admin.ends_with("0000") { "1111" } else { "0000" }
    );
    let server = Process::up(dir.path(), &format!("security:\n  api_keys_file: {}\n", path_str(&file)));

    let ops = client(&server.url(), Some(&cluster_admin), None).await.unwrap();
    for name in ["docs", "other"] {
        let api = Api::connect(&server.url()).await.unwrap();
        let spec =
            v1::CreateCollectionRequest { spec: Some(api::collection(name, 4, vec![])), exist_ok: false };
        let channel = api.channel();
        let method = "flotilla.v1.Collections/Create";
        let cluster_admin = Some(cluster_admin.as_str());
        rpc::call_with_key(&channel, method, spec.encode_to_vec(), cluster_admin, CALL_TIMEOUT)
            .await
            .unwrap();
    }

    let api = Api::connect(&server.url()).await.unwrap();
    let table: BTreeMap<&str, [bool; 3]> = ACCESS_TABLE.iter().copied().collect();
    let public: Vec<String> =
        rpc::methods().unwrap().into_iter().filter(|name| name.starts_with("flotilla.v1.")).collect();
    assert_eq!(public.len(), table.len(), "{public:?}");
    let mut failed = Vec::new();
    for method in &public {
        let Some([reads, writes, administers]) = table.get(method.as_str()) else {
            failed.push(format!("{method} is missing in the table"));
            continue;
        };
        let granted = |is_granted: bool| if is_granted { Code::Ok } else { Code::PermissionDenied };
        let is_filtered = FILTERED_METHODS.contains(&method.as_str());
        let is_cluster_method = CLUSTER_METHODS.contains(&method.as_str());
        for (caller, key, expected) in [
            ("no key", None, Code::Unauthenticated),
            ("a wrong key", Some(&wrong_key), Code::Unauthenticated),
            ("an expired key", Some(&expired), Code::Unauthenticated),
            ("a revoked key", Some(&revoked), Code::Unauthenticated),
            ("read", Some(&read), granted(*reads)),
            ("write", Some(&write), granted(*writes)),
            ("admin", Some(&admin), granted(*administers && !is_cluster_method)),
            ("admin of all", Some(&cluster_admin), Code::Ok),
            ("admin of another collection", Some(&other), granted(is_filtered)),
        ] {
            let actual = access_code(&api, method, key.map(String::as_str)).await;
            if actual != expected {
                failed.push(format!("{method} by {caller}: expected {expected:?}, got {actual:?}"));
            }
        }
    }
    for (method, right) in RULES.iter().filter(|(_, right)| *right == Right::Open) {
        if access_code(&api, method, None).await != Code::Ok {
            failed.push(format!("{method} ({right:?}) requires credentials"));
        }
    }
    assert!(failed.is_empty(), "{} of {}:\n{}", failed.len(), public.len() * 9, failed.join("\n"));

    // Collections without access are not listed, and errors do not reveal whether they exist.
    let other_client = client(&server.url(), Some(&other), None).await.unwrap();
    let names: Vec<String> =
        other_client.list_collections().await.unwrap().into_iter().map(|c| c.spec.name).collect();
    assert_eq!(names, ["other"]);
    let (map, _) = other_client.describe().await.unwrap();
    assert_eq!(map.collections.iter().map(|c| c.spec.name.as_str()).collect::<Vec<_>>(), ["other"]);
    let hidden = other_client.count("docs", None).await.unwrap_err();
    let absent = other_client.count("nowhere", None).await.unwrap_err();
    assert_eq!(hidden.to_string().replace("docs", "nowhere"), absent.to_string());
    let pipelined = other_client.pipelined().count("docs", None).await.unwrap_err();
    assert_eq!((pipelined.kind(), pipelined.to_string()), (hidden.kind(), hidden.to_string()));
    assert_eq!(ops.list_collections().await.unwrap().len(), 2);

    // Commands read the key from a file or from the environment.
    write_file(dir.path(), "key", &read);
    let url = server.url();
    let listed =
        run_ok(&["collections", "list", "--to", &url, "--api-key-file", path_str(&dir.path().join("key"))]);
    assert!(listed.contains("docs") && !listed.contains("other"), "{listed}");
    let counted = run(command_with_key(&["count", "--to", &url, "--collection", "docs"], &read)).unwrap();
    assert_eq!(counted.code, Some(0), "{counted:?}");
    let without = run_failing(&["count", "--to", &url, "--collection", "docs"]);
    assert!(without.contains("credentials are required"), "{without}");
    server.terminate();
    server.wait_for_drain();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_reload_without_restart_and_secrets_stay_hidden() {
    let dir = crate::folder();
    let file = dir.path().join("keys.json");
    let audit = dir.path().join("audit.jsonl");
    let ops = create_key(&file, "ops", &["admin"], &[]);
    let app = create_key(&file, "app", &["read"], &[]);
    let token_secret = "canary-0123456789abcdef-0123456789";
    let tokens = write_file(dir.path(), "hs", token_secret);
    let settings = format!(
        "security:\n  api_keys_file: {}\n  audit_file: {}\n  jwt:\n    hs_secret_file: {}\n    \
         audience: flotilla\n",
        path_str(&file),
        path_str(&audit),
        path_str(&tokens)
    );
    let server = Process::up(dir.path(), &settings);
    let api = Api::connect(&server.url()).await.unwrap();
    let list = async |key: &str| access_code(&api, "flotilla.v1.Collections/List", Some(key)).await;
    let wait_for_code = async |condition: &str, key: &str, expected: Code| {
        let has_code = async || (list(key).await == expected).then_some(());
        eventually(condition, RELOAD_TIMEOUT, has_code).await.unwrap();
    };
    assert_eq!((list(&ops).await, list(&app).await), (Code::Ok, Code::Ok));
    let by_token = token(token_secret, "read");
    assert_eq!(list(&by_token).await, Code::Ok);
    assert_eq!(list(&token("another-secret-of-32-bytes-or-more", "read")).await, Code::Unauthenticated);

    let next = create_key(&file, "app", &["read"], &[]);
    wait_for_code("the new key is accepted", &next, Code::Ok).await;
    assert_eq!(list(&app).await, Code::Ok, "two keys with the same name are valid at the same time");
    let id = app.split('_').nth(1).unwrap();
    run_ok(&["keys", "revoke", "--file", path_str(&file), id]);
    wait_for_code("the old key is refused", &app, Code::Unauthenticated).await;
    assert_eq!(list(&next).await, Code::Ok);

    // A damaged file changes nothing and increments a counter.
    let valid = std::fs::read(&file).unwrap();
    write_file(dir.path(), "keys.json", "{\"version\":1,\"keys\":[{\"canary-broken\":1}]}");
    let failures = "flotilla_security_reload_failures_total{file=\"keys\"} 1";
    let address = server.address();
    let admin = ops.clone();
    let page = async || {
        let admin = admin.clone();
        let actual = tokio::task::spawn_blocking(move || http::get_with_key(address, "/metrics", &admin));
        let actual = actual.await.unwrap().unwrap().body;
        Some(actual).filter(|page| page.contains(failures))
    };
    let page = eventually("the damaged file is counted", RELOAD_TIMEOUT, page).await.unwrap();
    assert_eq!((list(&ops).await, list(&app).await), (Code::Ok, Code::Unauthenticated));
    write_file(dir.path(), "keys.json", valid);
    for open in ["/livez", "/readyz"] {
        assert_eq!(http::get(address, open).unwrap().status, 200);
    }
    assert_eq!(http::get(address, "/metrics").unwrap().status, 401);

    let finished =
        run(command_with_key(&["collections", "delete", "nothing", "--yes", "--to", &server.url()], &ops))
            .unwrap();
    assert!(finished.code == Some(1) && finished.stderr.contains("nothing"), "{finished:?}");
    server.terminate();
    let log = server.wait_for_drain();
    let audit_log = std::fs::read_to_string(&audit).unwrap();
    let deletion =
        audit_log.lines().find(|line| line.contains("flotilla.v1.Collections/Delete")).expect(&audit_log);
    assert!(deletion.contains("(ops)") && deletion.contains("\"nothing\"") && deletion.contains("NotFound"));
    assert!(audit_log.contains("Unauthenticated"), "{audit_log}");
    let config_output = run_ok(&["config", "show", "--config", path_str(&dir.path().join("flotilla.yaml"))]);
    let key_file = std::fs::read_to_string(&file).unwrap();
    let texts = [
        ("the log", log.as_str()),
        ("the audit log", audit_log.as_str()),
        ("config show", config_output.as_str()),
        ("the metrics", page.as_str()),
        ("the file of keys", key_file.as_str()),
    ];
    assert_no_secrets(&texts, &[&ops, &app, &next, token_secret, &by_token, "canary"]);
}

/// Returns a token signed with HS256.
fn token(secret: &str, role: &str) -> String {
    let exp = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs() + 1_000;
    let claims = format!(r#"{{"sub":"ann","role":"{role}","aud":"flotilla","exp":{exp}}}"#);
    let text = format!("{}.{}", base64(br#"{"alg":"HS256","typ":"JWT"}"#), base64(claims.as_bytes()));
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret.as_bytes());
    format!("{text}.{}", base64(ring::hmac::sign(&key, text.as_bytes()).as_ref()))
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for group in bytes.chunks(3) {
        let bits =
            group.iter().fold(0u32, |bits, byte| bits << 8 | u32::from(*byte)) << (8 * (3 - group.len()));
        let digits = (0..=group.len()).map(|i| (bits >> (18 - 6 * i)) as usize & 63);
        text.extend(digits.map(|digit| char::from(DIGITS[digit])));
    }
    text
}
