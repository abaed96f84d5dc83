//! The flags and the first checks that `up`, `node` and `router` share.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use flotilla_security::generated_keys::{self, ADMIN_KEY_FILE, API_KEYS_FILE, CLUSTER_KEY_FILE};

use crate::config::Config;
use crate::config::member::MemberRole;
use crate::config::reload::WatchedConfig;
use crate::models::ModelArgs;
use crate::{security, telemetry};

// A doc comment would replace the descriptions of the commands.
#[derive(Args, Debug, Default)]
pub(crate) struct ServerArgs {
    /// Address to listen on [default: 127.0.0.1]
    #[arg(long, value_name = "ADDRESS")]
    pub bind: Option<String>,
    #[command(flatten)]
    pub models: ModelArgs,
    /// Unless the configuration has credentials, require those in this folder, and create them at the first
    /// start. DIR/admin.key contains the key of the administrator
    #[arg(long, value_name = "DIR")]
    pub generate_keys: Option<PathBuf>,
    /// Allow a non-loopback address without TLS. Without credentials, everyone on the network has full access
    #[arg(long)]
    pub insecure_bind: bool,
}

impl ServerArgs {
    /// Returns the key, the name and the value of each flag that is set, including `--data` and `--port`.
    pub fn flags(&self, data: Option<&Path>, port: Option<u16>) -> Vec<(&'static str, &'static str, String)> {
        let flags = [
            data.map(|data| ("storage.data_dir", "--data", data.display().to_string())),
            port.map(|port| ("server.port", "--port", port.to_string())),
            self.bind.clone().map(|bind| ("server.bind", "--bind", bind)),
            self.models.flag(),
        ];
        flags.into_iter().flatten().collect()
    }

    /// Selects the format of the log, adds generated keys, and rejects a public address without protection.
    pub fn prepare(&self, watched: &mut WatchedConfig, role: MemberRole) -> anyhow::Result<Config> {
        const FLAG: &str = "--generate-keys";
        let configured = watched.config().security;
        let serves_api = matches!(role, MemberRole::Standalone | MemberRole::Router);
        let is_unknown_member = role != MemberRole::Standalone && configured.configured_member().is_none();
        let api_folder =
            self.generate_keys.as_ref().filter(|_| serves_api && !configured.requires_credentials());
        let cluster_folder = self.generate_keys.as_ref().filter(|_| is_unknown_member);
        for (key, folder, name) in [
            ("security.api_keys_file", api_folder, API_KEYS_FILE),
            ("security.cluster_key_file", cluster_folder, CLUSTER_KEY_FILE),
        ] {
            if let Some(folder) = folder {
                watched.add_flag(key, FLAG, folder.join(name).display().to_string())?;
            }
        }
        let config = watched.config();
        telemetry::set_log_format(config.log.format);
        security::check_bind_address(config.server.bind, config.is_protected(role), self.insecure_bind)?;
        if let Some(folder) = cluster_folder {
            generated_keys::create_cluster_key(folder).context(FLAG)?;
        }
        if let Some(folder) = api_folder {
            generated_keys::create_api_key(folder).context(FLAG)?;
            let file = folder.join(ADMIN_KEY_FILE);
            tracing::info!("the API requires a key: that of the administrator is in {}", file.display());
        }
        Ok(config)
    }
}
