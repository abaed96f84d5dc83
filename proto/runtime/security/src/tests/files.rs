//! Tests of the key file, of reloading, and of the audit log files.

use flotilla_proto::access::{AuditRecord, Caller, Right, Rights};
use tonic::Code;

use super::*;
use crate::audit::AuditLog;
use crate::credentials::{GrantRow, KeyFile, Keys, NewKey};
use crate::reload::{RELOAD_INTERVAL, Reload as _, Reloaded, start_reloading};

fn new_key(name: &str, grants: &[&str]) -> NewKey {
    let grants = grants.iter().map(|text| GrantRow::parse(text).unwrap()).collect();
    NewKey { name: name.to_owned(), grants, ..NewKey::default() }
}

#[test]
fn keys_are_valid_until_expiry_or_revocation() {
    let folder = TestFolder::new();
    let mut file = KeyFile::default();
    let tenant = Some("acme".to_owned());
    let first = file.create(NewKey { tenant, ..new_key("app", &["write:docs,logs-*", "read"]) }).unwrap();
    let second = file.create(NewKey { expires: Some(100), ..new_key("app", &["write:docs"]) }).unwrap();
    let other = file.create(new_key("ops", &["admin"])).unwrap();
    let path = folder.at("keys.json");
    file.save(&path).unwrap();
    let written = text(&path);
    for key in [&first, &second, &other] {
        let secret = key.expose().rsplit('_').next().unwrap();
        assert!(secret.len() == 64 && !written.contains(secret), "{written}");
    }
    use std::os::unix::fs::PermissionsExt as _;
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    let keys = Keys::parse(written.as_bytes()).unwrap();
    let caller = keys.find(first.expose(), 99).unwrap();
    assert!(
        caller.has_right_on(Right::Write, "logs-7")
            && caller.has_right_on(Right::Read, "x")
            && !caller.has_right_on(Right::Write, "x")
    );
    assert!(caller.name.ends_with("(app)") && caller.tenant.as_deref() == Some("acme"));
    assert!(keys.find(second.expose(), 99).is_ok(), "two keys with the same name are valid");
    assert_eq!(keys.find(second.expose(), 100), Err("the API key has expired"));

    assert_eq!(file.revoke("app"), 2);
    assert_eq!(file.revoke("app"), 0);
    file.save(&path).unwrap();
    let keys = Keys::parse(text(&path).as_bytes()).unwrap();
    assert_eq!(keys.find(first.expose(), 1), Err("the API key is revoked"));
    assert!(keys.find(other.expose(), 1).is_ok());
    let wrong = format!("{}0", &other.expose()[..other.expose().len() - 1]);
    let wrong = if wrong == other.expose() { format!("{wrong}1") } else { wrong };
    for key in [wrong.as_str(), "", "fl_", "fl__", "fl_x_y", "x", &other.expose()[3..], &format!("{wrong} ")]
    {
        assert_eq!(keys.find(key, 1), Err("the API key is unknown"), "{key}");
    }
}

#[test]
fn damaged_key_files_are_rejected_without_revealing_content() {
    let key_file = |row: &str| format!(r#"{{"version":1,"keys":[{row}]}}"#);
    let hash = "ab".repeat(32);
    let row = |grants: &str, hash: &str| {
        format!(r#"{{"id":"1","name":"canary","sha256":"{hash}","grants":{grants},"created":1}}"#)
    };
    Keys::parse(key_file(&row(r#"[{"role":"read"}]"#, &hash)).as_bytes()).unwrap();
    let twice = format!("{0},{0}", row(r#"[{"role":"read"}]"#, &hash));
    for (text, expected) in [
        (String::new(), "is not a valid key file: line 1"),
        ("{".to_owned(), "is not a valid key file: line 1"),
        (r#"{"version":2}"#.to_owned(), "version: must be 1, got 2"),
        (key_file(r#"{"id":"canary"}"#), "is not a valid key file: line 1"),
        (key_file(&row("[]", &hash)), "keys[0].grants: must be 1 to 64, got 0"),
        (
            key_file(&row(r#"[{"role":"root"}]"#, &hash)),
            "keys[0].role: must be monitor | read | backup | write | admin, got `root`",
        ),
        (
            key_file(&row(r#"[{"role":"read","collections":[]}]"#, &hash)),
            "keys[0].collections: must be 1 to 64",
        ),
        (key_file(&row(r#"[{"role":"read"}]"#, "canary")), "keys[0].sha256: must be 64 hexadecimal digits"),
        (key_file(&row(r#"[{"role":"read"}]"#, &"zz".repeat(32))), "keys[0].sha256: must be 64"),
        (key_file(&twice), "keys[1].id: another key has the same id"),
        (r#"{"version":1,"keys":[],"more":"canary"}"#.to_owned(), "is not a valid key file"),
    ] {
        let error = Keys::parse(text.as_bytes()).unwrap_err();
        assert!(error.starts_with(expected) && !error.contains("canary"), "{text}: {error}");
    }
}

#[test]
fn grants_contain_only_possible_names() {
    let invalid = ["", "reader", "read:", "read:a,,b", "READ", "read:a\nb"];
    for text in invalid.into_iter().chain(["read:a*b", "read:**", "read:Ünder", "read:a b", "read:.a*"]) {
        assert!(GrantRow::parse(text).is_err(), "{text:?}");
    }
    let names = |text: &str| GrantRow::parse(text).unwrap().collections.unwrap();
    assert_eq!(names("write:orders, logs-*"), ["orders", "logs-*"]);
    assert_eq!(names(" read : *,acme/*,acme/docs "), ["*", "acme/*", "acme/docs"]);
}

#[test]
fn keys_are_accepted_in_both_headers() {
    let folder = TestFolder::new();
    let mut file = KeyFile::default();
    let key = file.create(new_key("app", &["read"])).unwrap();
    let path = folder.at("keys.json");
    file.save(&path).unwrap();
    let keys = Reloaded::open("keys", vec![path], |bytes| Keys::parse(&bytes[0])).unwrap();
    let authenticator = ClientAuthenticator { keys: Some(keys), ..callers() };
    let bearer = format!("Bearer {}", key.expose());
    for header in [
        ("authorization", bearer.as_str()),
        ("authorization", &format!("bearer  {} ", key.expose())),
        ("api-key", key.expose()),
    ] {
        assert!(call(&authenticator, Some(header)).unwrap().ends_with("(app)"), "{header:?}");
    }
    assert!(call(&authenticator, None).unwrap_err().contains("credentials are required"));
    for header in [
        ("authorization", key.expose()),
        ("authorization", &format!("Basic {}", key.expose())),
        ("authorization", "Bearer"),
        ("api-key", ""),
        ("api-key", "a.b.c"),
    ] {
        assert!(call(&authenticator, Some(header)).is_err(), "{header:?}");
    }
    assert_eq!(call(&callers(), None).unwrap(), "anybody");
}

#[test]
fn changed_files_are_reloaded_and_damaged_ones_ignored() {
    let folder = TestFolder::new();
    let path = folder.put("n", "1");
    let parse = |bytes: &[zeroize::Zeroizing<Vec<u8>>]| {
        let text = std::str::from_utf8(&bytes[0]).map_err(|_| "no text")?;
        text.parse::<u64>().map_err(|_| "no number".to_owned())
    };
    let reloaded = Reloaded::open("keys", vec![path.clone()], parse).unwrap();
    let metrics = metrics();
    let refresh = || {
        reloaded.refresh(&metrics);
        (*reloaded.get(), metrics.reload_failures("keys"))
    };
    assert_eq!(refresh(), (1, 0));
    folder.put("n", "2");
    assert_eq!(refresh(), (2, 0));
    folder.put("n", "x");
    assert_eq!((refresh(), refresh()), ((2, 1), (2, 1)));
    std::fs::remove_file(&path).unwrap();
    assert_eq!(refresh(), (2, 2));
    folder.put("n", vec![b'1'; usize::try_from(crate::reload::FILE_BYTES_MAX).unwrap() + 1]);
    assert_eq!(refresh(), (2, 3));
    // Same length, and with a coarse clock the same time. The inode reveals the replacement.
    folder.put("n", "3");
    assert_eq!(refresh(), (3, 3));
    std::fs::remove_file(&path).unwrap();
    Reloaded::open("keys", vec![path], parse).unwrap_err();
}

#[tokio::test]
async fn reload_task_detects_changes() {
    let folder = TestFolder::new();
    let path = folder.put("key", "0123456789abcdef-one\n");
    let keys = crate::ClusterTrust::load_key(path).unwrap();
    let _task = start_reloading(vec![keys.clone()], metrics());
    folder.put("key", "0123456789abcdef-two\n0123456789abcdef-one\n");
    let two = async {
        while keys.get().len() < 2 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(RELOAD_INTERVAL * 60, two).await.unwrap();
    assert!(keys.get()[0].equals(b"0123456789abcdef-two"));
    let short = crate::ClusterTrust::load_key(folder.put("short", "0123")).unwrap_err().to_string();
    assert!(short.contains("at least 16 bytes, got 4"), "{short}");
    assert!(crate::ClusterTrust::load_key(folder.put("none", "\n \n")).is_err());
}

#[test]
fn audit_log_rotates() {
    let folder = TestFolder::new();
    let path = folder.at("audit.jsonl");
    let audit = Arc::new(AuditLog::open(&path, 4_000, &metrics()).unwrap());
    let recorder = AuditRecorder::new(Some(audit), metrics());
    let caller = Caller::with_all_collections("key 1 (ops)", Rights::DATA);
    let long = "n".repeat(10_000);
    for n in 0..30 {
        let collection = if n == 29 { long.as_str() } else { "do\"cs\n" };
        let record = AuditRecord {
            caller: (n % 2 == 0).then_some(&caller),
            method: "flotilla.v1.Collections/Delete",
            collection: Some(collection),
            outcome: Code::PermissionDenied,
        };
        recorder.record(&record);
    }
    drop(recorder);
    let old = text(&folder.at("audit.jsonl.1"));
    let new = text(&path);
    assert!(old.len() <= 4_000 && new.len() <= 4_000, "{} and {} bytes", old.len(), new.len());
    let lines: Vec<serde_json::Value> =
        old.lines().chain(new.lines()).map(|line| serde_json::from_str(line).unwrap()).collect();
    let last = lines.last().unwrap();
    assert_eq!(last["collection"].as_str().unwrap().len(), 256);
    assert_eq!(last["outcome"], "PermissionDenied");
    assert!(last["caller"].is_null() && last["time"].as_str().unwrap().ends_with('Z'));
    assert_eq!(lines[lines.len() - 2]["caller"], "key 1 (ops)");
    assert_eq!(lines[lines.len() - 2]["collection"], "do\"cs\n");
}

#[test]
fn stream_ends_when_its_token_expires_or_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys.json");
    std::fs::write(&path, r#"{"version":1,"revoked_tokens":["gone"]}"#).unwrap();
    let keys = Reloaded::open("keys", vec![path], |files| Keys::parse(&files[0])).unwrap();
    let authenticator = ClientAuthenticator { keys: Some(keys), ..callers() };
    let now = crate::unix_seconds();
    for (id, expires, is_valid) in
        [("a", now + 600, true), ("gone", now + 600, false), ("a", now - 600, false)]
    {
        let caller = Caller::with_all_collections("token of ann", Rights::DATA);
        let caller = Caller { token_id: Some(id.to_owned()), expires: Some(expires), ..caller };
        assert_eq!(authenticator.check_still_valid(&caller).is_ok(), is_valid, "{caller:?}");
    }
}
