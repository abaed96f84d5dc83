//! The section `models`.

use super::*;
use crate::config::member::MemberRole;

#[test]
fn documented_models_survive_show_and_a_backup() {
    let page = include_str!("../../../../../docs/src/models.md");
    let example = page.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    let settings = load(example).unwrap();
    let config = Config::from(&settings);
    assert_eq!(config.models.local_models().unwrap().len(), 2);
    assert_eq!(config.models.endpoints().unwrap().len(), 3);
    assert_eq!(Config::from(&load(&show::show(&settings)).unwrap()), config);
    let mut restored = RestoredSettings::default();
    restored.add(&config.server_files.settings);
    assert_eq!(Config::from(&load(&restored.to_yaml()).unwrap()), config);

    let defaults = format!("{:#?}", flotilla_models::EndpointConfig::default());
    for (name, value) in defaults.lines().filter_map(|line| line.trim_matches([' ', ',']).split_once(": ")) {
        let default = if value.parse::<u32>().is_ok() { value } else { "–" };
        assert!(page.contains(&format!("| `{name}` | {default} |")), "{name}");
    }
}

#[test]
fn errors_name_the_setting_and_repeat_no_key() {
    for (section, expected) in [
        ("endpoints: {m: {url: 'http://a', api_key: secret}}", "m: api_key: unknown field"),
        ("endpoints: {m: {url: 'http://a', api_key_env: secret}}", "m: api_key_env: must be the name"),
        ("endpoints: {m: {url: 'http://u:secret@a'}}", "m: url: must not contain credentials"),
        ("endpoints: {m: {url: 'http://a?key=secret'}}", "m: url: must not contain credentials"),
        ("endpoints: {m: secret}", "must be a map"),
        ("endpoints: {m: {url: 'http://a', retries: many}}", "m: retries: invalid type"),
        ("endpoints: {m: {url: 'http://a', batch_size: 0}}", "m: batch_size: must be 1 to 512, got 0"),
        ("local: {m: {}}", "m: requires either hub or folder"),
        ("local: {m: {hub: a/b, pooling: max}}", "m: pooling: must be mean | cls | last, got max"),
        ("allowed: [../b]", "must be a list of ORG/NAME"),
    ] {
        let error = load(&format!("models: {{{section}}}")).unwrap_err();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
    let config =
        Config::from(&load("models: {allowed: [a/b], endpoints: {a/b: {url: 'http://a'}}}").unwrap());
    assert!(config.check_keys(MemberRole::Router).unwrap_err().to_string().contains("the name `a/b`"));
}
