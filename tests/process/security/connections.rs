//! TLS on the public API: accepted clients, and replacement of certificates at run time.

use flotilla_tests::api::Api;
use flotilla_tests::wait::eventually;

use super::certificates::Authority;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_reloads_without_restart() {
    let dir = crate::folder();
    let folder = dir.path();
    let first = Authority::new(folder, "first");
    let second = Authority::new(folder, "second");
    first.sign(folder, "server", None);
    let keys = folder.join("keys.json");
    let ops = create_key(&keys, "ops", &["admin"], &[]);
    let settings = format!(
        "security:\n  api_keys_file: {}\n  tls:\n    cert_file: {}\n    key_file: {}\n",
        path_str(&keys),
        path_str(&folder.join("server.pem")),
        path_str(&folder.join("server.key"))
    );
    let server = Process::up(folder, &settings);
    let url = server.url();
    assert!(url.starts_with("https://"), "{url}");
    let connect_with = async |authority: &Authority| {
        let connected = client(&url, Some(&ops), Some(&authority.file)).await?;
        connected.list_collections().await.map(|_| connected)
    };
    let old = connect_with(&first).await.unwrap();
    connect_with(&second).await.map(drop).unwrap_err();
    let plain = url.replace("https://", "http://");
    let answered = match Api::connect(&plain).await {
        Ok(api) => api.list(Default::default()).await.is_ok(),
        Err(_) => false,
    };
    assert!(!answered, "the server accepts plain text");
    let ca = path_str(&first.file);
    let listed = run(command_with_key(&["collections", "list", "--to", &url, "--tls-ca", ca], &ops)).unwrap();
    assert_eq!(listed.code, Some(0), "{listed:?}");
    let untrusted = run(command_with_key(&["collections", "list", "--to", &url], &ops)).unwrap();
    assert!(untrusted.code == Some(1) && untrusted.stderr.contains("--tls-ca"), "{untrusted:?}");

    // The server keeps using the previous certificate if the new file is damaged.
    write_file(folder, "server.pem", "no certificate");
    let is_logged = async || server.service.log().contains("damaged").then_some(());
    eventually("the server logs the damaged certificate", RELOAD_TIMEOUT, is_logged).await.unwrap();
    connect_with(&first).await.unwrap();

    second.sign(folder, "server", None);
    let is_active = async || connect_with(&second).await.ok();
    eventually("the server uses the new certificate", RELOAD_TIMEOUT, is_active).await.unwrap();
    connect_with(&first).await.map(drop).unwrap_err();
    old.list_collections().await.expect("existing connections stay open");
    drop(old);
    server.terminate();
    let log = server.wait_for_drain();
    assert_no_secrets(&[("the log", log.as_str())], &[&ops]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificates_are_required_except_for_probes() {
    let dir = crate::folder();
    let folder = dir.path();
    let server_authority = Authority::new(folder, "ours");
    let client_authority = Authority::new(folder, "theirs");
    server_authority.sign(folder, "server", None);
    let (cert, key) = client_authority.sign(folder, "ann", None);
    let settings = format!(
        "security:\n  tls:\n    cert_file: {}\n    key_file: {}\n    client_ca_file: {}\n",
        path_str(&folder.join("server.pem")),
        path_str(&folder.join("server.key")),
        path_str(&client_authority.file)
    );
    let server = Process::up(folder, &settings);
    let url = server.url();
    let ca = path_str(&server_authority.file);
    let with_certificate = [
        "collections",
        "list",
        "--to",
        &url,
        "--tls-ca",
        ca,
        "--tls-cert",
        path_str(&cert),
        "--tls-key",
        path_str(&key),
    ];
    run_ok(&with_certificate);
    let without = run_failing(&["collections", "list", "--to", &url, "--tls-ca", ca]);
    assert!(without.contains("a client certificate is required"), "{without}");
    let without_key =
        run_failing(&["collections", "list", "--to", &url, "--tls-ca", ca, "--tls-cert", path_str(&cert)]);
    assert!(without_key.contains("must be set together"), "{without_key}");
    // Retries would take 30 s.
    let began = std::time::Instant::now();
    for ((cert, key), reason) in [
        (client_authority.sign_expired(folder, "old"), "outside its period of validity"),
        (server_authority.sign(folder, "stranger", None), "the server rejects the client certificate"),
    ] {
        let certificate = ["--tls-cert", path_str(&cert), "--tls-key", path_str(&key)];
        let list = ["collections", "list", "--to", &url, "--tls-ca", ca];
        let error = run_failing(&[&list[..], &certificate].concat());
        assert!(error.contains(reason), "{error}");
    }
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
    let probe = client(&url, None, Some(&server_authority.file)).await.unwrap();
    assert!(probe.health().await.unwrap(), "health checks require no credentials");
    server.terminate();
    server.wait_for_drain();
}

#[test]
fn wrong_url_scheme_is_reported_at_once() {
    let dir = crate::folder();
    let folder = dir.path();
    let authority = Authority::new(folder, "ours");
    authority.sign(folder, "server", None);
    let settings = format!(
        "security:\n  tls:\n    cert_file: {}\n    key_file: {}\n",
        path_str(&folder.join("server.pem")),
        path_str(&folder.join("server.key"))
    );
    let encrypted = Process::up(folder, &settings);
    let began = std::time::Instant::now();
    let plain_url = encrypted.url().replace("https://", "http://");
    let error = run_failing(&["collections", "list", "--to", &plain_url]);
    assert!(error.contains("use https:// instead of http://"), "{error}");
    let page = flotilla_tests::http::get(encrypted.address(), "/readyz").unwrap();
    assert!(page.status == 400 && page.body.contains("use https://"), "{page:?}");
    encrypted.terminate();
    encrypted.wait_for_drain();

    let plain = Process::up(folder, "");
    let encrypted_url = plain.url().replace("http://", "https://");
    let ca = path_str(&authority.file);
    let error = run_failing(&["collections", "list", "--to", &encrypted_url, "--tls-ca", ca]);
    assert!(error.contains("use http:// instead of https://"), "{error}");
    // Without a refusal, each command takes 30 s.
    assert!(began.elapsed() < Duration::from_secs(25), "{:?}", began.elapsed());
    plain.terminate();
    plain.wait_for_drain();
}

#[test]
fn invalid_security_files_prevent_the_start() {
    let dir = crate::folder();
    let folder = dir.path();
    let authority = Authority::new(folder, "a");
    authority.sign(folder, "one", None);
    authority.sign(folder, "two", None);
    let start = |settings: String| {
        let config = write_file(folder, "flotilla.yaml", settings);
        let data = folder.join("data");
        run_failing(&["up", "--data", path_str(&data), "--port", "0", "--config", path_str(&config)])
    };
    let tls = |cert: &str, key: &str| {
        let cert = folder.join(cert);
        let key = folder.join(key);
        format!("security:\n  tls:\n    cert_file: {}\n    key_file: {}\n", path_str(&cert), path_str(&key))
    };
    for (settings, expected) in [
        (tls("one.pem", "two.key"), "security.tls"),
        (tls("none.pem", "one.key"), "none.pem"),
        (tls("one.key", "one.pem"), "security.tls"),
        ("security:\n  tls:\n    cert_file: /x\n".to_owned(), "security.tls.key_file is missing"),
        ("security:\n  api_keys_file: /nowhere/keys\n".to_owned(), "security.api_keys_file"),
        (
            format!("security:\n  jwt:\n    hs_secret_file: {}\n", path_str(&folder.join("one.pem"))),
            "audience",
        ),
    ] {
        let error = start(settings.clone());
        assert!(error.contains(expected) && !error.contains("PRIVATE"), "{settings}: {error}");
    }
}
