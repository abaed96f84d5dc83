use prometheus::{IntCounterVec, IntGauge, Opts};
use tonic::codegen::http::HeaderValue;

use super::*;
use crate::Hop;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

fn accepts(accept: &str) -> HeaderMap {
    HeaderMap::from_iter([(ACCEPT, HeaderValue::from_str(accept).unwrap())])
}

async fn page() -> MetricsPage {
    let page = MetricsPage::default();
    let counter =
        IntCounterVec::new(Opts::new("calls_total", "Calls, \"quoted\"\nand \\"), &["name"]).unwrap();
    counter.with_label_values(&["a\"b\\c\nd"]).inc();
    page.register(Box::new(counter)).unwrap();
    page.register(Box::new(IntGauge::new("open", "Open").unwrap())).unwrap();
    let timings = LatencyHistograms::new("time_seconds", "Times", &["verb"]).unwrap();
    page.register_latencies(&timings).unwrap();
    timings.observe(&["get"], 0.7);
    let traced =
        |flags: &str| Hop::from_traceparent(&format!("00-{TRACE}-b7ad6b7169203331-{flags}")).unwrap();
    traced("01").instrument(async { timings.observe(&["get"], 0.004) }).await;
    traced("00").instrument(async { timings.observe(&["get"], 9.0) }).await;
    timings.observe(&["gone"], 1.0);
    timings.retain(|verb| verb == "get");
    page
}

#[tokio::test]
async fn format_follows_the_accept_header() {
    let page = page().await;
    let plain = ["", "*/*", "text/plain", "application/openmetrics-text;q=0", "application/openmetrics"];
    for accept in plain {
        assert_eq!(page.render(&accepts(accept)).unwrap().0, PLAIN, "{accept}");
    }
    let prometheus = "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,\
                      text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    for accept in ["application/openmetrics-text", "Application/OpenMetrics-Text; q=0.5", prometheus] {
        assert_eq!(page.render(&accepts(accept)).unwrap().0, OPEN_METRICS_TYPE, "{accept}");
    }
    let (_, text) = page.render(&HeaderMap::new()).unwrap();
    assert!(!text.contains(TRACE) && !text.contains("EOF"), "{text}");
}

#[tokio::test]
async fn open_metrics_contain_exemplars() {
    let (_, text) = page().await.render(&accepts(OPEN_METRICS)).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    let has = |line: &str| assert!(lines.contains(&line), "{line} is missing in\n{text}");
    has("# TYPE calls counter");
    has("# HELP calls Calls, \\\"quoted\\\"\\nand \\\\");
    has("calls_total{name=\"a\\\"b\\\\c\\nd\"} 1.0");
    has("# TYPE open gauge");
    has("open 0.0");
    has("# TYPE time_seconds histogram");
    has("time_seconds_bucket{verb=\"get\",le=\"0.003\"} 0");
    has("time_seconds_bucket{verb=\"get\",le=\"1.0\"} 2");
    has("time_seconds_bucket{verb=\"get\",le=\"+Inf\"} 3");
    has("time_seconds_count{verb=\"get\"} 3");
    let exemplars: Vec<&&str> = lines.iter().filter(|line| line.contains(" # ")).collect();
    let [one] = exemplars[..] else { panic!("{exemplars:?}") };
    let (sample, exemplar) = one.split_once(" # ").unwrap();
    assert_eq!(sample, "time_seconds_bucket{verb=\"get\",le=\"0.005\"} 1");
    assert!(exemplar.starts_with(&format!("{{trace_id=\"{TRACE}\"}} 0.004 ")), "{exemplar}");
    assert!(!text.contains("gone") && text.ends_with("\n# EOF\n"), "{text}");
}
