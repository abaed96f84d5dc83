//! `flotilla top`: lists the running requests, or cancels one.

use std::io::Write as _;

use clap::Args;
use flotilla_proto::v1::RunningRequest;

use crate::output::{self, OutputFormat, size_text, thousands};
use crate::table::ItemTable;
use crate::target::Target;
use crate::terminal;

/// Arguments of `flotilla top`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla top
  flotilla top --cancel 5f0c9a1be27d4c83")]
pub struct TopArgs {
    #[command(flatten)]
    target: Target,
    /// Cancel the request with this id; requires the role admin
    #[arg(long, value_name = "ID")]
    cancel: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
}

impl TopArgs {
    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<()> {
        let client = self.target.client().await?;
        if let Some(id) = self.cancel {
            anyhow::ensure!(client.cancel_request(&id).await?, "no running request has the id {id}");
            let text = format!("cancelled the request {id}\n");
            return output::print_lines(self.output, &text, &serde_json::json!({"cancelled": id}));
        }
        let response = client.list_requests().await?;
        let mut out = terminal::stdout();
        match self.output {
            OutputFormat::Table if response.requests.is_empty() => writeln!(out, "no running requests")?,
            OutputFormat::Table => out.write_all(table(&response.requests).as_bytes())?,
            OutputFormat::Json => flotilla_http::write_response("/v1/cluster/list_requests", &response, out)?,
        }
        Ok(())
    }
}

fn table(requests: &[RunningRequest]) -> String {
    let rows: Vec<_> = requests.iter().map(|request| (request, request.cost.unwrap_or_default())).collect();
    ItemTable::new(&rows)
        .left("id", 32, |(request, _)| &request.id)
        .left("caller", 30, |(request, _)| &request.caller)
        .left("tenant", 30, |(request, _)| &request.tenant)
        .left("operation", 20, |(request, _)| &request.operation)
        .left("collection", 40, |(request, _)| &request.collection)
        .left("stage", 12, |(request, _)| &request.stage)
        .right("age ms", 14, |(request, _)| thousands(request.age_ms))
        .right("cpu ms", 14, |(_, cost)| thousands(cost.cpu_micros / 1_000))
        .right("memory", 12, |(_, cost)| size_text(cost.memory_bytes))
        .right("read", 12, |(_, cost)| size_text(cost.bytes_read))
        .right("tokens", 14, |(_, cost)| thousands(cost.model_tokens))
        .render()
}
