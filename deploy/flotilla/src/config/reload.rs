//! Reloads the configuration file while the server runs.
//!
//! The server compares the text of the file every second. It loads a changed file like at the start, with the
//! same environment variables and flags. If the file is valid, changes of live keys take effect at once, and
//! changes of other keys are logged as requiring a restart. If it is invalid, the server logs every problem
//! once and keeps the previous configuration. A stream, such as a pipe, is read only once.
//!
//! SIGHUP starts this check at once, and also reloads the files with keys and certificates.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_platform::process::ReloadSignal;
use flotilla_security::reload::ReloadTrigger;

use super::keys::KEYS;
use super::member::Member;
use super::problem_list::{ConfigProblem, InvalidConfig};
use super::sections::Config;
use super::settings::{ConfigText, Settings};

/// Interval between two checks of the file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A configuration file and its last valid content.
#[derive(Debug)]
pub struct WatchedConfig {
    /// The file to check for changes, unless the configuration comes from a stream.
    file: Option<PathBuf>,
    flags: Vec<(&'static str, &'static str, String)>,
    settings: Settings,
    last_text: Option<ConfigText>,
}

impl WatchedConfig {
    /// Loads the configuration like [`Settings::load`], and keeps the sources for later reloads.
    ///
    /// # Errors
    /// All problems of the configuration.
    pub fn load(
        file: Option<PathBuf>,
        flags: Vec<(&'static str, &'static str, String)>,
    ) -> Result<WatchedConfig, InvalidConfig> {
        let last_text = file.as_deref().map(ConfigText::read);
        let settings = Settings::parse(last_text.as_ref(), std::env::vars(), &flags)?;
        let file = file.filter(|path| path.is_file());
        Ok(WatchedConfig { file, flags, settings, last_text })
    }

    /// Sets a key as if the command line had contained this flag.
    pub(crate) fn add_flag(
        &mut self,
        key: &'static str,
        flag: &'static str,
        text: String,
    ) -> Result<(), InvalidConfig> {
        self.flags.push((key, flag, text));
        self.settings = Settings::parse(self.last_text.as_ref(), std::env::vars(), &self.flags)?;
        Ok(())
    }

    /// The active configuration.
    pub fn config(&self) -> Config {
        Config::from(&self.settings)
    }

    /// The role of this process in a cluster, according to the configuration.
    ///
    /// # Errors
    /// If keys contradict each other, or a required key is missing.
    pub fn member(&self) -> anyhow::Result<Member> {
        Member::of(&self.settings, self.config().server.bind)
    }

    /// Returns whether the file, the environment or a flag sets this key. False if the key has its default.
    pub fn is_set(&self, key: &str) -> bool {
        self.settings.get(key).is_some()
    }

    /// Checks the file forever and calls `apply` after each change of a live key. Each of the `reloads` also
    /// triggers `security`.
    pub async fn follow(
        mut self,
        mut reloads: ReloadSignal,
        security: ReloadTrigger,
        apply: impl Fn(&Config),
    ) {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick(), if self.file.is_some() => {}
                Some(()) = reloads.recv() => {
                    tracing::info!("SIGHUP: reloading the configuration, the keys and the certificates");
                    security.reload();
                    // The problems of an unchanged file are logged again.
                    self.last_text = None;
                }
                else => return,
            }
            let check = tokio::task::spawn_blocking(move || (self.check_file(), self));
            let Ok((is_changed, watched)) = check.await else { return };
            self = watched;
            if is_changed {
                apply(&self.config());
            }
        }
    }

    /// Checks the file. Returns whether a live key has changed.
    fn check_file(&mut self) -> bool {
        let Some(path) = &self.file else { return false };
        let text = Some(ConfigText::read(path));
        if text == self.last_text {
            return false;
        }
        let loaded = Settings::parse(text.as_ref(), std::env::vars(), &self.flags);
        self.last_text = text;
        match loaded {
            Ok(settings) => self.take(settings),
            Err(invalid) => {
                for ConfigProblem { location, message: problem, .. } in invalid.0 {
                    tracing::error!(
                        location,
                        problem,
                        "invalid configuration file: the previous configuration stays active"
                    );
                }
                false
            }
        }
    }

    fn take(&mut self, settings: Settings) -> bool {
        let mut is_changed = false;
        for key in KEYS.iter() {
            let old = value_text(&self.settings, key.name);
            let new = value_text(&settings, key.name);
            if old != new && key.is_live {
                is_changed = true;
                tracing::info!(key = key.name, old, new, "configuration key changed");
            } else if old != new {
                tracing::warn!(key = key.name, old, new, "this configuration key requires a restart");
            }
        }
        self.settings = settings;
        is_changed
    }
}

fn value_text(settings: &Settings, name: &str) -> String {
    settings.get(name).map_or_else(|| "the default".to_owned(), |(value, _)| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn stream_is_read_once() {
        use std::io::Write as _;
        use std::os::fd::AsRawFd as _;

        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"server: {max_connections: 11}\nsecurity: {api_keys_file: keys.json}\n").unwrap();
        drop(writer);
        let stream = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        let mut watched = WatchedConfig::load(Some(stream), Vec::new()).unwrap();
        let config = watched.config();
        assert_eq!(config.server.max_connections, 11);
        assert_eq!(config.security.api_keys_file, Some("keys.json".into()));
        assert!(!watched.check_file(), "a stream does not change");
        assert_eq!(watched.config().server.max_connections, 11);
    }

    #[test]
    fn live_key_is_reloaded_and_invalid_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f.yaml");
        let write = |text: &str| std::fs::write(&file, text).unwrap();
        write("server:\n  max_connections: 10\n");
        let mut watched = WatchedConfig::load(Some(file.clone()), Vec::new()).unwrap();
        assert!(!watched.check_file(), "nothing has changed");
        write("server:\n  max_connections: 11\n");
        assert!(watched.check_file());
        assert_eq!(watched.config().server.max_connections, 11);
        for broken in ["server:\n  max_connections: many\n", "server: [", "serve:\n  port: 1\n", "\u{fffd}\0"]
        {
            write(broken);
            assert!(!watched.check_file() && !watched.check_file());
            assert_eq!(watched.config().server.max_connections, 11, "{broken:?}");
        }
        std::fs::remove_file(&file).unwrap();
        assert!(!watched.check_file());
        assert_eq!(watched.config().server.max_connections, 11);
        write("server:\n  max_connections: 11\n  port: 16000\n");
        assert!(!watched.check_file(), "the port is not a live key");
        write("");
        assert!(watched.check_file());
        assert_eq!(watched.config().server.max_connections, 10_000);
    }

    #[test]
    fn flag_overrides_reloaded_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f.yaml");
        std::fs::write(&file, "server:\n  max_connections: 10\n").unwrap();
        let flags = vec![("server.max_connections", "--flag", "7".to_owned())];
        let mut watched = WatchedConfig::load(Some(file.clone()), flags).unwrap();
        std::fs::write(&file, "server:\n  max_connections: 11\n").unwrap();
        assert!(!watched.check_file());
        assert_eq!(watched.config().server.max_connections, 7);
    }
}
