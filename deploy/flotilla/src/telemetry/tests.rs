use super::*;

fn options(endpoint: &str) -> Options {
    Options { otlp_endpoint: Some(endpoint.to_owned()), ..Options::default() }
}

#[tokio::test]
async fn endpoint_needs_no_scheme() {
    exporter("localhost:4317", &options("localhost:4317"), "flotilla").unwrap();
}

#[tokio::test]
async fn invalid_endpoint_is_rejected() {
    for endpoint in ["https://127.0.0.1:4317", "a b:4317", "http://", "http://a b"] {
        let error = exporter(endpoint, &options(endpoint), "flotilla").unwrap_err();
        assert!(error.to_string().contains("telemetry.otlp_endpoint"), "{endpoint}: {error}");
    }
}

#[tokio::test]
async fn export_is_disabled_without_collector() {
    let telemetry = Telemetry::open(&Options::default(), "flotilla").unwrap();
    assert!(telemetry.exporting.is_none());
    telemetry.register(&Registry::new()).unwrap();
    telemetry.close().await;
}

#[tokio::test]
async fn dropped_spans_are_counted() {
    let metrics = ExportMetrics::new().unwrap();
    let (queue, spans) = mpsc::channel(2);
    let provider = SdkTracerProvider::builder()
        .with_span_processor(SpanQueue { queue, metrics: metrics.clone() })
        .build();
    let tracer = provider.tracer("test");
    for _ in 0..3 {
        drop(opentelemetry::trace::Tracer::start(&tracer, "span"));
    }
    assert_eq!(metrics.dropped.with_label_values(&["queue"]).get(), 1);
    // A port without a listener.
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let endpoint = format!("http://{address}");
    let exporter = exporter(&endpoint, &options(&endpoint), "flotilla").unwrap();
    let (close, closed) = oneshot::channel();
    drop(close);
    ExportTask { endpoint, exporter, metrics: metrics.clone(), has_failed: false }.run(spans, closed).await;
    assert_eq!(metrics.dropped.with_label_values(&["export"]).get(), 2);
    assert_eq!(metrics.exported.get(), 0);
}
