//! Runs the stored syncs from PostgreSQL while this node leads the meta group, and exports the metrics of all
//! syncs.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::syncs::stored_syncs;
use flotilla_proto::v1;
use flotilla_trace::MetricsPage;
use prometheus::{GaugeVec, Opts};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::private_router::PrivateRouter;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The name, the description and the value of a gauge.
type SyncGauge = (&'static str, &'static str, fn(&v1::SyncStatus) -> f64);

const GAUGES: [SyncGauge; 6] = [
    ("flotilla_sync_running", "Whether the sync has a runner without an error", |status| {
        status.running.into()
    }),
    ("flotilla_sync_stopped_tables", "Tables that an error has stopped", |status| {
        status.tables.iter().filter(|table| !table.error.is_empty()).count() as f64
    }),
    ("flotilla_sync_lag_seconds", "Age of the oldest commit that is not applied", |status| {
        status.lag_ms as f64 / 1e3
    }),
    ("flotilla_sync_retained_wal_bytes", "WAL that PostgreSQL keeps for the slot", |status| {
        status.retained_wal_bytes as f64
    }),
    ("flotilla_sync_rejected_rows", "Rows that cannot be stored", |status| {
        status.tables.iter().map(|table| table.rejected_rows()).sum::<u64>() as f64
    }),
    ("flotilla_sync_differing_rows", "Rows that the last automatic comparison has repaired", |status| {
        status.tables.iter().map(|table| table.differing_rows).fold(0, u64::saturating_add) as f64
    }),
];

/// Abort the task before the node stops.
///
/// # Errors
/// If `page` already has the metrics.
pub fn start(router: PrivateRouter, page: &MetricsPage) -> anyhow::Result<JoinHandle<()>> {
    let mut gauges = Vec::new();
    for (name, help, _) in GAUGES {
        let gauge = GaugeVec::new(Opts::new(name, help), &["sync"])?;
        page.register(Box::new(gauge.clone()))?;
        gauges.push(gauge);
    }
    Ok(tokio::spawn(SyncHost { router, gauges, client: None, syncs: BTreeMap::new() }.run()))
}

struct SyncHost {
    router: PrivateRouter,
    gauges: Vec<GaugeVec>,
    /// Exists only with a runner, because a router polls all nodes.
    client: Option<Client>,
    /// The syncs with metrics, by name. Dropping a sender stops its runner.
    syncs: BTreeMap<String, Option<oneshot::Sender<()>>>,
}

impl SyncHost {
    async fn run(mut self) {
        let mut maps = self.router.node.maps();
        while !self.syncs.is_empty() || maps.wait_for(|map| stored_syncs(map).next().is_some()).await.is_ok()
        {
            if let Err(error) = self.update() {
                tracing::error!(%error, "failed to start a sync");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn update(&mut self) -> anyhow::Result<()> {
        let led = self.router.node.led_syncs();
        for (name, _) in self.syncs.extract_if(.., |name, _| led.iter().all(|sync| sync.name != *name)) {
            self.gauges.iter().for_each(|gauge| _ = gauge.remove_label_values(&[&name]));
        }
        for v1::TableSync { name, spec, status, .. } in led {
            let status = status.unwrap_or_default();
            for (gauge, (.., value)) in self.gauges.iter().zip(GAUGES) {
                gauge.with_label_values(&[&name]).set(value(&status));
            }
            let mut runner = None;
            if spec.is_some_and(|spec| spec.stored && !spec.removing) {
                let running = self.syncs.remove(&name).flatten().filter(|stop| !stop.is_closed());
                runner = Some(running.map_or_else(|| self.start_runner(name.clone()), Ok)?);
            }
            self.syncs.insert(name, runner);
        }
        self.client.take_if(|_| self.syncs.values().all(Option::is_none));
        Ok(())
    }

    /// The runner has its own thread, so that it never delays the calls of the node.
    fn start_runner(&mut self, name: String) -> anyhow::Result<oneshot::Sender<()>> {
        let client = self.client.take().map_or_else(|| self.router.connect(), Ok)?;
        self.client = Some(client.clone());
        let node = self.router.node.id().0;
        let (stop, stopped) = oneshot::channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("sync".to_owned()).spawn(move || {
            runtime.block_on(futures::future::select(Box::pin(run_sync(client, name, node)), stopped));
        })?;
        Ok(stop)
    }
}

#[cfg(feature = "postgres")]
async fn run_sync(client: Client, name: String, node: u64) {
    flotilla_postgres::Runner::new(client, name, Some(node)).run().await;
}

/// Only shows the reason in the status.
#[cfg(not(feature = "postgres"))]
async fn run_sync(client: Client, name: String, node: u64) {
    for mut sync in client.list_syncs(&name).await.unwrap_or_default() {
        sync.status.get_or_insert_default().error = format!("node {node}: {}", flotilla_cli::sync::NOT_BUILT);
        let _ = client.update_sync(v1::update_sync_request::Action::Report, sync).await;
    }
}
