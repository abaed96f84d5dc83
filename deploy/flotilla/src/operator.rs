//! `flotilla operator`: operates the shard nodes of a StatefulSet until it receives a signal. See
//! `flotilla_operator`.

#[cfg(feature = "operator")]
mod serve;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

/// Arguments of `flotilla operator`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla operator --stateful-set db-shard --node db-shard-0.db-shard:15002 --nodes 3
  flotilla operator --stateful-set db-shard --node db-shard-0.db-shard:15002 --nodes-min 3 --nodes-max 10

The chart starts this command. It uses the namespace and the credentials of its pod, and explains each decision in an event of the
StatefulSet and in `flotilla ctl status`. Run only one for each cluster.")]
#[cfg_attr(not(feature = "operator"), allow(dead_code))]
pub struct OperatorArgs {
    /// Name of the StatefulSet of the shard nodes
    #[arg(long, value_name = "NAME")]
    stateful_set: String,
    /// Node that provides the placement map, host:port of its data port; can be repeated
    #[arg(long, value_name = "HOST:PORT", required_unless_present_any = ["orphan_pods", "stop_pods"])]
    node: Vec<String>,
    /// YAML configuration file of the routers; the operator uses its security.* keys to call the nodes
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Fixed number of shard nodes
    #[arg(long, value_name = "N", conflicts_with_all = ["nodes_min", "nodes_max"])]
    #[arg(required_unless_present_any = ["nodes_min", "orphan_pods", "stop_pods"])]
    nodes: Option<u32>,
    /// Apply the number of shard nodes that the database recommends, but at least this one
    #[arg(long, value_name = "N", requires = "nodes_max")]
    nodes_min: Option<u32>,
    /// Maximum number of shard nodes
    #[arg(long, value_name = "N", requires = "nodes_min")]
    nodes_max: Option<u32>,
    /// Read the load from this Prometheus server [default: the nodes report it]
    #[arg(long, value_name = "URL", requires = "release")]
    prometheus: Option<String>,
    /// Value of the label `release` of the series in Prometheus
    #[arg(long, value_name = "NAME")]
    release: Option<String>,
    /// Do not scale while the latest value of a pod in Prometheus is older than this
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    metrics_age_max: u64,
    /// Keep the volume claim of a drained and removed node
    #[arg(long)]
    retain_claims: bool,
    /// Grow volumes that are more than 70 % full up to this size, such as 500Gi
    #[arg(long, value_name = "SIZE")]
    volume_size_max: Option<String>,
    /// Roll out only the StatefulSet with this annotation flotilla/revision, and become ready afterwards
    #[arg(long, value_name = "TEXT")]
    revision: Option<String>,
    /// Address of /livez and /readyz
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    bind: IpAddr,
    /// Port of /livez and /readyz
    #[arg(long, default_value_t = 15_020)]
    port: u16,
    /// Only delete the StatefulSet and keep its pods running, so that a set with another claim template can
    /// adopt them
    #[arg(long)]
    orphan_pods: bool,
    /// Only delete the StatefulSet and wait until all its pods have stopped; their volumes remain
    #[arg(long, conflicts_with = "orphan_pods")]
    stop_pods: bool,
}

#[cfg(not(feature = "operator"))]
impl OperatorArgs {
    /// Returns an error, because this build lacks the command.
    pub fn run(self) -> anyhow::Result<()> {
        anyhow::bail!(
            "this build does not contain the operator: use the image, or build with `--features operator`"
        )
    }
}
