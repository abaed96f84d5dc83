//! Connects the operator to Kubernetes and to the database. It calls the nodes through a router of its own,
//! which has no port.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_cli::target;
use flotilla_client::Client;
use flotilla_operator::kubernetes::{Operator, PrometheusSource, ShardSetApi, parse_bytes};
use flotilla_operator::{ClaimPolicy, ClusterSize, Spec};
use flotilla_port::{PortKind, PortLimits, Ports};
use flotilla_router::{Router, server};
use flotilla_security::tls::CertificateRole;
use prometheus::Registry;
use tokio::net::TcpListener;

use super::OperatorArgs;
use crate::config::member;
use crate::config::reload::WatchedConfig;
use crate::security::{MemberIdentity, Security};
use crate::{lifecycle, telemetry};

const THREADS: usize = 2;

impl OperatorArgs {
    /// Runs until the process receives a signal.
    pub fn run(self) -> anyhow::Result<()> {
        target::run(THREADS, async {
            let api = ShardSetApi::connect(self.stateful_set.clone()).await?;
            if self.orphan_pods {
                api.orphan_pods().await
            } else if self.stop_pods {
                api.stop_pods().await
            } else {
                self.serve(api).await
            }
        })
    }

    async fn serve(self, api: ShardSetApi) -> anyhow::Result<()> {
        let stop = lifecycle::stop_signal()?;
        let spec = self.spec()?;
        let prometheus = self.prometheus_source(api.namespace()).context("--prometheus")?;
        member::check_addresses("--node", &self.node)?;
        let watched = WatchedConfig::load(self.config, Vec::new())?;
        let config = watched.config();
        telemetry::set_log_format(config.log.format);
        let identity = MemberIdentity { role: CertificateRole::Router, host: None };
        let security = Security::open(&config.security, Some(&identity))?;
        let trust = security.trust.clone();
        let options = flotilla_router::Options { nodes: self.node, trust, ..Default::default() };
        let router = Router::start(options, None, Registry::new())?;
        let database = Client::from_channel(server::in_process(router, server::Options::default()));
        let operator = Operator::new(api, database, prometheus, spec, self.revision);

        let address = SocketAddr::new(self.bind, self.port);
        let listener =
            TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
        let port = Ports::new(PortLimits::default())?.port(PortKind::CLIENTS);
        let probes = operator.probes();
        tokio::select! {
            () = port.listen(listener, probes, std::future::pending()) => anyhow::bail!("the port was closed"),
            () = operator.run() => Ok(()),
            () = stop => Ok(()),
        }
    }

    /// Accepts contradictory limits, so that the operator can report them in an event.
    fn spec(&self) -> anyhow::Result<Spec> {
        let size = match self.nodes_min.zip(self.nodes_max) {
            Some((min, max)) => ClusterSize::Automatic { min, max },
            None => ClusterSize::Fixed(self.nodes.context("set --nodes, or --nodes-min and --nodes-max")?),
        };
        let volume_bytes_max = match &self.volume_size_max {
            Some(text) => parse_bytes(text)
                .with_context(|| format!("--volume-size-max: must be a size such as 500Gi, got {text:?}"))?,
            None => 0,
        };
        let claim_policy = if self.retain_claims { ClaimPolicy::Retain } else { ClaimPolicy::Delete };
        Ok(Spec { size, claim_policy, volume_bytes_max })
    }

    fn prometheus_source(&self, namespace: &str) -> anyhow::Result<Option<PrometheusSource>> {
        let (Some(url), Some(release)) = (&self.prometheus, &self.release) else { return Ok(None) };
        PrometheusSource::new(url, namespace, release, Duration::from_secs(self.metrics_age_max)).map(Some)
    }
}
