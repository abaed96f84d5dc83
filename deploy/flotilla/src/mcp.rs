//! `flotilla mcp` and the page `/mcp`. See `flotilla_mcp`.

use clap::Args;
use flotilla_cli::target::Target;
#[cfg(feature = "mcp")]
pub use flotilla_mcp::routes;

#[cfg(not(feature = "mcp"))]
const NOT_BUILT: &str =
    "this build does not contain the MCP server: use a package or the image, or build with `--features mcp`";

/// Arguments of `flotilla mcp`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla mcp --read-only
  flotilla mcp --branch docs-agent
  flotilla mcp --data ~/data
  flotilla mcp --to https://db:15002 --tls-ca ca.pem --api-key-file agent.key

The program of the agent starts this command. The tools have the rights and the tenant of the key. Programs that support HTTP need
no command: each server has the same tools at /mcp, /mcp/read-only and /mcp/branch/NAME.")]
#[cfg_attr(not(feature = "mcp"), allow(dead_code))]
pub struct McpArgs {
    #[command(flatten)]
    target: Target,
    /// Offer no tools that change records, even if the key may write
    #[arg(long)]
    read_only: bool,
    /// Let the tools use only this collection, usually a branch that a person reviews and promotes
    #[arg(long, value_name = "NAME")]
    branch: Option<String>,
}

impl McpArgs {
    /// Serves until standard input ends.
    #[cfg(feature = "mcp")]
    pub fn run(self) -> anyhow::Result<()> {
        flotilla_cli::target::run(1, async {
            if self.read_only || self.branch.is_some() {
                self.target.check_database()?;
            }
            let channel = self.target.client_with_models(&[]).await?.channel();
            Ok(flotilla_mcp::serve_stdio(channel, self.read_only, self.branch).await?)
        })
    }

    /// Returns an error, because this build lacks the command.
    #[cfg(not(feature = "mcp"))]
    pub fn run(self) -> anyhow::Result<()> {
        anyhow::bail!(NOT_BUILT)
    }
}

/// Returns routes that explain how to get the feature.
#[cfg(not(feature = "mcp"))]
pub fn routes<A>(_json_calls: axum::Router, _authenticator: A) -> axum::Router {
    let page = axum::routing::any(async || (axum::http::StatusCode::NOT_IMPLEMENTED, NOT_BUILT));
    axum::Router::new().route("/mcp", page.clone()).route("/mcp/{*mode}", page)
}
