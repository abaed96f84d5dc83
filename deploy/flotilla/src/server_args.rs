//! The flags and the first checks that `up`, `node` and `router` share.

use std::path::Path;

use clap::Args;

use crate::config::Config;
use crate::config::member::MemberRole;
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
    /// Allow a non-loopback address without credentials and TLS: everyone on the network has full access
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

    /// Selects the format of the log, and rejects a public address without protection.
    pub fn prepare(&self, config: &Config, role: MemberRole) -> anyhow::Result<()> {
        telemetry::set_log_format(config.log.format);
        security::check_bind_address(config.server.bind, config.is_protected(role), self.insecure_bind)
    }
}
