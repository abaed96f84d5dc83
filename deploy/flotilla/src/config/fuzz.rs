//! Fuzz target for configuration files.

use super::keys::{self, ValueKind};
use super::sections::Config;
use super::settings::Settings;
use super::shards::check_unique;
use super::show::show;
use super::value::Setting;

/// Input: the text of a configuration file.
///
/// **Invariants.** Parsing never panics. Either every key is within its bounds, or every problem is reported
/// with its location. The output of `config show` loads as the same configuration.
pub fn config(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let Some(settings) = read(&text) else { return };
    for (name, (setting, location)) in &settings.0 {
        assert!(location.starts_with("f.yaml"), "{location}");
        let kind = keys::find(name).map(|key| key.kind.clone());
        let is_valid = match (kind, setting) {
            (Some(ValueKind::Number { min, max }), Setting::Number(number)) => (min..=max).contains(number),
            (Some(ValueKind::Flag), Setting::Flag(_)) => true,
            (Some(ValueKind::Word(words)), Setting::Text(text)) => words.contains(text),
            (Some(ValueKind::Address), Setting::Text(text)) => text.parse::<std::net::IpAddr>().is_ok(),
            (Some(ValueKind::Ratio), Setting::Text(text)) => {
                text.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio))
            }
            (
                Some(
                    ValueKind::Path
                    | ValueKind::Text
                    | ValueKind::Origins
                    | ValueKind::Hosts
                    | ValueKind::HubModels
                    | ValueKind::LocalModels
                    | ValueKind::TenantClasses
                    | ValueKind::Endpoints
                    | ValueKind::Issuers,
                ),
                Setting::Text(text),
            ) => !text.is_empty(),
            (Some(ValueKind::Shards), Setting::Shards(shards)) => check_unique(shards).is_ok(),
            _ => false,
        };
        assert!(is_valid, "{name}: {setting:?}");
    }
    assert!(settings.to_config().is_ok(), "{settings:?}");
    let yaml = show(&settings);
    let reloaded = read(&yaml).map(|settings| Config::from(&settings));
    assert_eq!(reloaded, Some(Config::from(&settings)), "{yaml}");
}

/// Returns the settings in a text, or `None` if it has problems.
fn read(text: &str) -> Option<Settings> {
    let mut settings = Settings::default();
    let mut problems = Vec::new();
    settings.take_file("f.yaml", text, &mut problems);
    assert!(
        problems.iter().all(|problem| problem.location.starts_with("f.yaml") && !problem.message.is_empty())
    );
    problems.is_empty().then_some(settings)
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn replay_config_corpus() {
        replay("config", 1_000, config);
    }

    #[test]
    #[ignore = "rewrites the corpus"]
    fn manual_seeds() {
        let complete = "server:\n  bind: \"::1\"\n  port: 16000\nstorage:\n  data_dir: /var/lib/flotilla\n  sync: false\n\
                     index:\n  type: flat\n  hnsw:\n    m: 32\n";
        store_input("config", "seed-whole", complete.as_bytes());
        store_input("config", "seed-braces", b"{storage: {data_dir: 'a b', seal_rows: 16}, log: {lanes: 1}}");
        store_input("config", "seed-wrong", b"server:\n  prot: 1\nmemory:\n  budget: 1\nstorage: [1]\n");
        store_input("config", "seed-alias", b"server: &a\n  port: 1\nlog: *a\n");
    }
}
