//! Reads the load of the shard nodes from Prometheus.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use flotilla_proto::v1;
use reqwest::Url;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
const CPU_USAGE: &str = "flotilla_cpu_usage";
/// The gauges of a node, in the order in which [`shard_load`] uses them.
const GAUGES: [&str; 8] = [
    CPU_USAGE,
    "flotilla_cpu_limit",
    "flotilla_memory_usage_bytes",
    "flotilla_memory_limit_bytes",
    "flotilla_disk_usage_bytes",
    "flotilla_disk_free_bytes",
    "flotilla_node_search_p99_seconds",
    "flotilla_node_reads_waiting",
];

/// The time of the latest sample and the value, by pod and gauge.
type Samples<'a> = BTreeMap<(&'a str, &'a str), (f64, f64)>;

/// A Prometheus server, and the query for the shard nodes of one release.
#[derive(Debug)]
pub struct PrometheusSource {
    client: reqwest::Client,
    query_url: Url,
    age_max: Duration,
}

impl PrometheusSource {
    /// Selects the series with the labels `namespace` and `release`. Samples older than `age_max` count as
    /// missing.
    ///
    /// # Errors
    /// If `url` is not an HTTP or HTTPS URL.
    pub fn new(url: &str, namespace: &str, release: &str, age_max: Duration) -> anyhow::Result<Self> {
        super::install_crypto_provider();
        let mut query_url = Url::parse(&format!("{}/api/v1/query", url.trim_end_matches('/')))
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))
            .with_context(|| format!("must be an HTTP or HTTPS URL, got {url:?}"))?;
        // A range returns only real samples, by the clock of Prometheus. An instant query would repeat one
        // for 5 minutes.
        let query = format!(
            r#"{{__name__=~"{}",namespace={namespace:?},release={release:?},component="shard"}}[{}s]"#,
            GAUGES.join("|"),
            age_max.as_secs()
        );
        query_url.query_pairs_mut().append_pair("query", &query);
        let mut builder = reqwest::Client::builder().timeout(TIMEOUT);
        if query_url.scheme() == "http" {
            // The client otherwise requires the certificates of the system.
            builder = builder.tls_certs_only([]);
        }
        Ok(PrometheusSource { client: builder.build()?, query_url, age_max })
    }

    /// Returns the load of each of these pods, given by ordinal and name. Fails unless all of their values
    /// are fresh.
    pub(super) async fn loads(&self, pods: &[(u32, String)]) -> anyhow::Result<Vec<v1::ShardLoad>> {
        let server = self.query_url.origin().ascii_serialization();
        let response =
            self.query().await.with_context(|| format!("Prometheus at {server} is unavailable"))?;
        let samples = latest_samples(&response);
        let seconds = self.age_max.as_secs();
        let loads = pods.iter().map(|(ordinal, pod)| {
            shard_load(&samples, *ordinal, pod).map_err(|gauge| {
                anyhow!("Prometheus has no value of {gauge} for {pod} from the last {seconds} s")
            })
        });
        loads.collect()
    }

    async fn query(&self) -> anyhow::Result<Value> {
        let sent = self.client.get(self.query_url.clone()).send().await;
        let mut response = sent.map_err(reqwest::Error::without_url)?;
        ensure!(response.status().is_success(), "it returned {}", response.status());
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                bail!("its response has more than {RESPONSE_BYTES_MAX} bytes");
            }
            body.extend_from_slice(&chunk);
        }
        serde_json::from_slice(&body).context("its response is not JSON")
    }
}

/// A restarted pod has a second series with another address, so the latest sample of all its series counts.
fn latest_samples(response: &Value) -> Samples<'_> {
    let mut samples = Samples::new();
    for series in response["data"]["result"].as_array().into_iter().flatten() {
        let labels = &series["metric"];
        if let Some(key) = labels["pod"].as_str().zip(labels["__name__"].as_str())
            && let Some(sample) = summary(series)
            && samples.get(&key).is_none_or(|latest| latest.0 < sample.0)
        {
            samples.insert(key, sample);
        }
    }
    samples
}

/// Returns the time and the value of the latest sample. The CPU usage is the mean of all samples: background
/// work causes short peaks, and each one would restart the waiting time of a scale-in.
fn summary(series: &Value) -> Option<(f64, f64)> {
    let samples = series["values"].as_array()?;
    let (time, latest) = parse_sample(samples.last()?)?;
    if series["metric"]["__name__"] != CPU_USAGE {
        return Some((time, latest));
    }
    let values: Vec<f64> = samples.iter().filter_map(parse_sample).map(|(_, value)| value).collect();
    Some((time, values.iter().sum::<f64>() / values.len() as f64))
}

fn parse_sample(sample: &Value) -> Option<(f64, f64)> {
    let value: f64 = sample[1].as_str()?.parse().ok()?;
    (value.is_finite() && value >= 0.0).then_some((sample[0].as_f64()?, value))
}

/// Returns the load of a pod, or the name of the first missing gauge.
fn shard_load(samples: &Samples<'_>, ordinal: u32, pod: &str) -> Result<v1::ShardLoad, &'static str> {
    let mut values = [0.0; GAUGES.len()];
    for (value, gauge) in values.iter_mut().zip(GAUGES) {
        *value = samples.get(&(pod, gauge)).ok_or(gauge)?.1;
    }
    let [cpu_used, cpus, memory_used, memory_limit, disk_used, disk_free, search_p99_seconds, reads_waiting] =
        values;
    Ok(v1::ShardLoad {
        ordinal,
        cpu_used,
        cpus,
        memory_used_bytes: memory_used as u64,
        memory_limit_bytes: memory_limit as u64,
        disk_used_bytes: disk_used as u64,
        disk_bytes: (disk_used + disk_free) as u64,
        search_p99_seconds,
        reads_waiting: reads_waiting as u64,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn series(pod: &str, gauge: &str, time: u32, value: &str) -> Value {
        json!({"metric": {"__name__": gauge, "pod": pod}, "values": [[0, "99"], [time, value]]})
    }

    #[test]
    fn load_uses_the_mean_cpu_usage_and_the_latest_other_values_and_requires_each_gauge() {
        let mut all: Vec<Value> = GAUGES
            .iter()
            .zip(1..)
            .map(|(gauge, value)| series("db-0", gauge, 20, &value.to_string()))
            .collect();
        all.push(series("db-0", GAUGES[0], 10, "50"));
        all.extend([series("db-1", GAUGES[0], 20, "1"), series("db-1", GAUGES[1], 20, "NaN")]);
        let response = json!({"data": {"result": all}});
        let samples = latest_samples(&response);
        let expected = v1::ShardLoad {
            ordinal: 0,
            cpu_used: (99.0 + 1.0) / 2.0,
            cpus: 2.0,
            memory_used_bytes: 3,
            memory_limit_bytes: 4,
            disk_used_bytes: 5,
            disk_bytes: 11,
            search_p99_seconds: 7.0,
            reads_waiting: 8,
        };
        assert_eq!(shard_load(&samples, 0, "db-0"), Ok(expected));
        assert_eq!(shard_load(&samples, 1, "db-1"), Err("flotilla_cpu_limit"));
        assert_eq!(shard_load(&samples, 2, "db-2"), Err("flotilla_cpu_usage"));
    }
}
