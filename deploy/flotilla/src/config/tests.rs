mod certificates;
mod chart_schema;
mod models;

use std::time::Duration;

use flotilla_model::schema::IndexKind;
use flotilla_node::meta::autoscale;

use super::keys::{KEYS, ValueKind};
use super::*;
use crate::config_command;

fn load(text: &str) -> Result<Settings, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.yaml");
    std::fs::write(&path, text).unwrap();
    let result = Settings::load(Some(&path), std::iter::empty(), &[]);
    result.map_err(|error| error.to_string().replace(&format!("{}/", dir.path().display()), ""))
}

#[test]
fn unset_keys_keep_defaults() {
    let settings = load("server:\n  port: 16000\nindex:\n  hnsw:\n    m: 32\nlog:\n").unwrap();
    let config = Config::from(&settings);
    assert_eq!(config.server.port, 16_000);
    let index = config.index_kind();
    let Some(hnsw) = index.hnsw() else { panic!("the default index is a graph") };
    assert_eq!((hnsw.m, hnsw.ef_construction), (32, 200));
    assert_eq!(config.log, Config::default().log);
    assert_eq!(settings.get("server.port").unwrap().1.rsplit(':').next(), Some("2"));
    assert_eq!(load("").unwrap().len(), 0);
}

#[test]
fn check_uses_the_shard_id_of_the_environment() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.yaml");
    let shards = "cluster:\n  enabled: true\n  shards:\n    - {id: 4, address: \"a:1\"}\n    - {id: 5, address: \"b:1\"}\n";
    let check = |text: &str, variables: &[(&str, &str)]| {
        std::fs::write(&path, text).unwrap();
        let variables = || variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        config_command::check(&path, false, variables).map_err(|error| format!("{error:#}"))
    };
    assert!(check(shards, &[("SHARD_ID", "db-5")]).unwrap().ends_with("valid, 3 keys set"));
    let error = check(shards, &[("SHARD_ID", "6")]).unwrap_err();
    assert!(error.contains("must be the id of one of cluster.shards, got 6"), "{error}");
    assert!(check(shards, &[]).unwrap().ends_with("2 keys set; each shard also needs its own SHARD_ID"));
    let router = format!("{shards}  mode: router\n");
    assert!(check(&router, &[]).unwrap().ends_with("valid, 3 keys set"));
    assert!(check("server:\n  port: 1\n", &[("FLOTILLA_SERVER_PORT", "x")]).unwrap_err().contains("got x"));
}

#[test]
fn check_rejects_configurations_that_cannot_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.yaml");
    let check = |text: &str| {
        std::fs::write(&path, text).unwrap();
        config_command::check(&path, false, std::iter::empty).map_err(|error| format!("{error:#}"))
    };
    for (text, expected) in [
        ("hub: {enabled: true}", "hub.enabled requires authentication"),
        ("security:\n  api_keys_file:\n", "f.yaml:2: security.api_keys_file: is empty"),
        ("security: {api_keys_file: ''}", "security.api_keys_file: must be"),
        ("security: {tls: {client_ca_file: ~}}", "security.tls.client_ca_file: is empty"),
        ("security: {jwt: {issuer: null}}", "security.jwt.issuer: is empty"),
        ("security:\n  peer_tls:\n", "security.peer_tls: is empty"),
        ("security:\n  oidc:\n", "security.oidc: is empty"),
        ("security:\n", "security: is empty"),
        ("backup:\n  key_file:\n", "backup.key_file: is empty"),
        ("backup:\n  to:\n", "backup.to: is empty"),
        ("storage:\n  objects_key_file:\n", "storage.objects_key_file: is empty"),
        ("security: {tls: {cert_file: a.pem}}", "security.tls.key_file is missing"),
        ("security: {jwt: {hs_secret_file: a}}", "security.jwt.audience"),
        ("security: {api_keys_file: /missing/keys.json}", "/missing/keys.json"),
        ("security: {audit_file: /missing/audit.log}", "security.audit_file: the folder /missing does not"),
        ("autoscale: {nodes_min: 5, nodes_max: 2}", "must be at most autoscale.nodes_max (2), got 5"),
        (
            "cluster: {enabled: true}\nsecurity: {peer_tls: {cert_file: a.pem}}",
            "security.peer_tls.key_file is missing",
        ),
    ] {
        let error = check(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
    for (settings, expected) in [
        ("issuer: 'http://a.example'", "issuer: must be a URL with https://"),
        ("issuer: 'https://a;b'", "issuer: must be a URL with https://"),
        ("issuer: 'https://a', audiences: []", "audiences: must contain"),
        ("issuer: 'https://a'}, b: {issuer: 'https://a'", "two entries have the issuer"),
        ("issuer: 'https://a', rules: [{grants: [read]}]", "missing field `when`"),
        ("issuer: 'https://a', rules: [{when: {}, grants: [root]}]", "rules[0]: role: must be"),
        ("issuer: 'https://a', rules: [{when: {}, grants: [read], filter: a}]", "unknown field `filter`"),
        ("issuer: 'https://a', rules: [{when: {}, grants: [read], row_filter: 'a ='}]", "rules[0]: "),
        ("issuer: 'https://a', rules: [{when: {}, grants: [read], row_filter: ~}]", "row_filter: is empty"),
        ("issuer: 'https://a', rules: [{when: {}, grants: [read], tenant: a}]", "requires hub.enabled"),
    ] {
        let error = check(&format!("security:\n  oidc: {{a: {{{settings}}}}}")).unwrap_err();
        assert!(error.contains(expected), "{settings}: {error}");
    }
    // Flags can complete these files.
    for (text, expected) in [
        ("server: {bind: 0.0.0.0}", "or --insecure-bind"),
        ("cluster: {enabled: true, mode: router}", "or --node"),
        ("replication: {enabled: true, role: replica}", "or --seed"),
    ] {
        let message = check(text).unwrap();
        assert!(message.contains(": valid, ") && message.ends_with(expected), "{text}: {message}");
    }
}

#[test]
fn check_reports_all_problems_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.yaml");
    let problems = |text: &str, skip_files| {
        std::fs::write(&path, text).unwrap();
        let result = config_command::check(&path, skip_files, std::iter::empty);
        result.map_or_else(|error| format!("{error:#}"), |_| String::new())
    };
    let text = "server:\n  port: 70000\nautoscale: {nodes_min: 5, nodes_max: 2}\nhub: {enabled: true}\n\
                security: {tls: {cert_file: /missing/a.pem}, audit_file: /missing/audit.log}\n";
    let all = [
        "f.yaml:2: server.port: must be 0 to 65535, got 70000",
        "autoscale.nodes_min: must be at most autoscale.nodes_max (2), got 5",
        "hub.enabled requires authentication",
        "security.tls.key_file is missing",
        "security.audit_file: the folder /missing does not exist",
    ];
    for (skip_files, expected) in [(false, &all[..]), (true, &all[..4])] {
        let found = problems(text, skip_files);
        assert_eq!(found.lines().count(), expected.len(), "{found}");
        assert!(found.lines().zip(expected).all(|(line, part)| line.contains(part)), "{found}");
    }
    let files = "security: {tls: {cert_file: /missing/a, key_file: /missing/b}, api_keys_file: /missing/c}\n";
    let found = problems(files, false);
    assert!(["/missing/a", "/missing/b", "/missing/c"].iter().all(|file| found.contains(file)), "{found}");
    assert_eq!(problems(files, true), "");
    // An invalid value is the only problem, although the default of the key would not fit the other keys.
    for text in [
        "hub: {enabled: true}\nsecurity: {api_keys_file: [a]}",
        "hub: {enabled: true}\ncluster: {mode: shards}",
        "hub: {enabled: true}\nsecurity: 5",
        "hub: {enabled: true}\nserver: [",
    ] {
        let found = problems(text, false);
        assert_eq!(found.lines().count(), 1, "{found}");
    }
}

#[test]
fn unknown_key_suggests_similar_key() {
    assert_eq!(
        load("server:\n  # comment: no key\n  prot: 1\n").unwrap_err(),
        "f.yaml:3: unknown key `server.prot`; did you mean `server.port`?"
    );
    assert_eq!(
        load("hnsw:\n  ef_serch: 50\n").unwrap_err(),
        "f.yaml:1: unknown key `hnsw.ef_serch`; did you mean `index.hnsw.ef_search`?"
    );
    assert_eq!(load("zzzzzzzz: 1").unwrap_err(), "f.yaml:1: unknown key `zzzzzzzz`");
}

#[test]
fn invalid_value_names_key_and_limit() {
    for (text, expected) in [
        ("server: {port: 70000}", "f.yaml:1: server.port: must be 0 to 65535, got 70000"),
        ("server:\nlog: {lanes: 0}", "f.yaml:2: log.lanes: must be 1 to 256, got 0"),
        ("{server: {port: 1}, log: {lanes: 0}}", "f.yaml:1: log.lanes: must be 1 to 256, got 0"),
        ("server:\n  port: -1", "f.yaml:2: server.port: must be 0 to 65535, got -1"),
        ("log:\n  lanes: many", "f.yaml:2: log.lanes: expected 1 to 256, got the text \"many\""),
        ("log:\n  lanes: 1.5", "f.yaml:2: log.lanes: must be 1 to 256, got 1.5"),
        ("index:\n  type: annoy", "f.yaml:2: index.type: must be hnsw | flat | lsh, got annoy"),
        ("storage:\n  sync: 3", "f.yaml:2: storage.sync: must be true | false, got 3"),
        ("server:\n  bind: here", "f.yaml:2: server.bind: must be an IP address, got here"),
        ("server: 7", "f.yaml:1: server: expected nested keys, got 7"),
        ("server:\n  port: [1]", "f.yaml:2: server.port: expected 0 to 65535, got a list"),
    ] {
        assert_eq!(load(text).unwrap_err(), expected, "{text}");
    }
    assert!(load("server: [").unwrap_err().contains("invalid YAML"));
}

#[test]
fn all_problems_are_reported_at_once() {
    let error = load("server:\n  port: 70000\nmemory:\n  mmap_enable: true\n").unwrap_err();
    assert_eq!(error.lines().count(), 2, "{error}");
}

#[test]
fn flags_override_environment_and_file() {
    let environment = || {
        let set =
            [("FLOTILLA_SERVER_PORT", "1"), ("FLOTILLA_LOG_LANES", "2"), ("FLOTILLA_SERVICE_HOST", "x")];
        set.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()))
    };
    let flags = [("server.port", "--port", "3".to_owned())];
    let config = Config::from(&Settings::load(None, environment(), &flags).unwrap());
    assert_eq!((config.server.port, config.log.lanes), (3, 2));
    let typo = [("FLOTILLA_SERVER_PROT".to_owned(), "1".to_owned())];
    let error = Settings::load(None, typo.into_iter(), &[]).unwrap_err().to_string();
    assert_eq!(
        error,
        "environment FLOTILLA_SERVER_PROT: unknown variable; did you mean `FLOTILLA_SERVER_PORT`?"
    );
}

#[test]
fn every_key_accepts_its_bounds() {
    for key in KEYS.iter() {
        let ValueKind::Number { min, max } = key.kind else { continue };
        let default: u64 = key.default.parse().unwrap();
        assert!(min <= default && default <= max, "{}", key.name);
        for bound in [min, max] {
            let flags = [(key.name, "--flag", bound.to_string())];
            let settings = Settings::load(None, std::iter::empty(), &flags).unwrap();
            let config = serde_json::to_value(Config::from(&settings)).unwrap();
            assert_eq!(key.name.split('.').fold(&config, |section, name| &section[name]), bound);
        }
        for out_of_range in [min.wrapping_sub(1), max + 1] {
            let flags = [(key.name, "--flag", out_of_range.to_string())];
            assert!(
                Settings::load(None, std::iter::empty(), &flags).is_err(),
                "{} = {out_of_range}",
                key.name
            );
        }
    }
}

#[test]
fn every_word_is_accepted() {
    for key in KEYS.iter() {
        let ValueKind::Word(words) = &key.kind else { continue };
        assert!(words.contains(&key.default), "{}", key.name);
        for word in words {
            let settings =
                Settings::load(None, std::iter::empty(), &[(key.name, "--flag", word.clone())]).unwrap();
            assert_eq!(Config::from(&settings) == Config::default(), *word == key.default, "{}", key.name);
        }
    }
}

#[test]
fn yaml_scalars_follow_version_1_2() {
    for name in ["no", "on", "y", "007", "1_000", "inf", "nan", "2026-01-01"] {
        let settings = load(&format!("storage:\n  data_dir: {name}\n")).unwrap();
        assert_eq!(Config::from(&settings).storage.data_dir, Some(name.into()));
    }
    assert_eq!(load("log: {lanes: 1.0}").unwrap_err(), "f.yaml:1: log.lanes: must be 1 to 256, got 1.0");
    assert_eq!(load("log: {\n  lanes: 0\n}").unwrap_err(), "f.yaml:2: log.lanes: must be 1 to 256, got 0");
    assert!(load("log:\n  lanes: 1\n  lanes: 2\n").unwrap_err().starts_with("f.yaml:3: invalid YAML"));
    assert_eq!(load("# only a comment\n").unwrap().len(), 0);
    assert!(!Config::from(&load("storage: {sync: False}").unwrap()).storage.sync);
}

#[test]
fn nesting_and_aliases_are_limited() {
    let nested: String = (0..1_000).map(|depth| format!("{}a:\n", " ".repeat(depth))).collect();
    let doubled: String = (0..40).map(|n| format!("a{0}: &a{0} [*a{n}, *a{n}]\n", n + 1)).collect();
    for text in [nested, "[".repeat(100_000), format!("a0: &a0 1\n{doubled}")] {
        let error = load(&text).unwrap_err();
        assert!(error.contains("invalid YAML") && error.lines().count() == 1, "{error}");
    }
}

#[test]
fn default_index_is_the_balanced_preset() {
    assert_eq!(Config::default().index_kind(), IndexKind::default());
}

#[test]
fn config_show_round_trips() {
    let settings = load("server:\n  port: 16000\nstorage:\n  data_dir: /tmp/x\n  sync: false\n").unwrap();
    let reloaded = load(&show::show(&settings)).unwrap();
    assert_eq!(Config::from(&reloaded), Config::from(&settings));
    for key in KEYS.iter() {
        assert!(show::show(&settings).contains(&key.doc));
    }
}

/// The table of keys in the documentation is generated: `UPDATE_GENERATED=1 cargo test -p flotilla --lib`
/// writes it.
#[test]
fn documented_keys_are_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/configuration.md");
    let page = std::fs::read_to_string(path).unwrap();
    let begin = "<!-- generated -->\n";
    let end = "<!-- /generated -->";
    let (before, rest) = page.split_once(begin).unwrap();
    let (table, after) = rest.split_once(end).unwrap();
    let mut expected = "\n| key | default | allowed values | description |\n|---|---|---|---|\n".to_owned();
    for key in KEYS.iter() {
        let default = &key.default;
        let default = if default.is_empty() { "–".to_owned() } else { format!("`{default}`") };
        let allowed = format!("{} {}", key.kind.allowed_values(), key.unit).trim_end().to_owned();
        let cells = [format!("`{}`", key.name), default, allowed, key.doc.clone()];
        expected += &format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    }
    expected.push('\n');
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(path, [before, begin, &expected, end, after].concat()).unwrap();
    } else {
        assert_eq!(table, expected, "UPDATE_GENERATED=1 cargo test -p flotilla --lib updates the table");
    }
}

#[test]
fn config_show_quotes_any_path() {
    for name in
        ["a: b", "a # b", "null", "~", "007", "0x10", " a ", "'", "\"", "\\", "-", "[a]", "true", "ä", "a\tb"]
    {
        let settings =
            load(&format!("storage:\n  data_dir: {}\n", serde_json::to_string(name).unwrap())).unwrap();
        let yaml = show::show(&settings);
        let reloaded = load(&yaml).unwrap_or_else(|error| panic!("{name:?}: {error}"));
        assert_eq!(Config::from(&reloaded).storage.data_dir, Some(name.into()), "{yaml}");
    }
    let settings = load("server:\n  bind: \"::\"\n").unwrap();
    assert_eq!(Config::from(&load(&show::show(&settings)).unwrap()), Config::from(&settings));
}

#[test]
fn autoscale_defaults_match_node() {
    assert_eq!(Config::default().autoscale.options(), autoscale::Options::default());
    let options =
        load("autoscale: {up_after_seconds: 60, cpu_up_percent: 50, p99_ms: 10, nodes_min: 3}").unwrap();
    let options = Config::from(&options).autoscale.options();
    assert_eq!((options.up_after, options.cpu_up, options.nodes_min), (Duration::from_secs(60), 0.5, 3));
    assert_eq!(options.p99, Duration::from_millis(10));
}

#[test]
fn tenant_classes_inherit_the_default_limits() {
    let hub = "hub:\n  enabled: true\n  tenant_limits: {default: {max_storage_bytes: 7}}\n  tenant_classes:";
    let config = Config::from(&load(&format!("{hub} {{free: {{max_collections: 1}}}}")).unwrap());
    let (class, limits) = config.hub.settings().unwrap().classes.0.pop_last().unwrap();
    assert_eq!((class.name(), limits.max_collections, limits.max_storage_bytes), ("free", 1, 7));
    // Shard nodes need no authentication, and so do not set `hub.enabled`.
    let node = Config::from(&load("hub:\n  tenant_classes: {free: {}}").unwrap());
    assert!(node.hub.node_classes().is_some() && Config::default().hub.node_classes().is_none());
    for (classes, expected) in [
        ("{free: {max_requests_per_minute: 0}}", "must be 1 to 1000000000, got 0"),
        ("{free: {max: 1}}", "unknown limit `max`"),
        ("{default: {}}", "hub.tenant_limits"),
    ] {
        let error = format!("{:?}", load(&format!("{hub} {classes}")).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}
