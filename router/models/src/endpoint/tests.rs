mod providers;

use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, StatusCode};
use flotilla_port::budget::{Owner, RequestAccount};

use super::*;
use crate::Models;

/// The requests that a server has received, each with the further field `authorization`.
type Requests = Arc<Mutex<Vec<Json>>>;

/// Returns the model `m`.
async fn serve(config: EndpointConfig, script: &'static [(u16, &str)]) -> (Models, Requests) {
    let (endpoint, requests) = serve_endpoint(config, script).await;
    (Models::new([("m".to_owned(), Arc::new(endpoint) as _)].into()), requests)
}

/// The server sends the scripted responses first, and then the length of each text in reverse order. It never
/// answers a request with the text `stall`.
async fn serve_endpoint(config: EndpointConfig, script: &'static [(u16, &str)]) -> (Endpoint, Requests) {
    let requests = Requests::default();
    let received = requests.clone();
    let handler = move |headers: HeaderMap, body: String| async move {
        let mut request: Json = serde_json::from_str(&body).unwrap();
        request["authorization"] = json!(headers.get("authorization").map(|value| value.to_str().unwrap()));
        received.lock().unwrap().push(request.clone());
        if body.contains("stall") {
            std::future::pending::<()>().await;
        }
        if let Some((status, body)) = script.get(received.lock().unwrap().len() - 1) {
            return (StatusCode::from_u16(*status).unwrap(), (*body).to_owned());
        }
        let texts = request["input"].as_array().unwrap().iter().enumerate().rev();
        let data =
            texts.map(|(index, text)| json!({"index": index, "embedding": [text.as_str().unwrap().len()]}));
        (StatusCode::OK, json!({"data": data.collect::<Json>()}).to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/v1/", listener.local_addr().unwrap());
    let routes = axum::Router::new().route("/v1/{operation}", axum::routing::post(handler));
    tokio::spawn(axum::serve(listener, routes).into_future());
    (Endpoint::new("m", EndpointConfig { url, ..config }).unwrap(), requests)
}

fn config() -> EndpointConfig {
    EndpointConfig { dims: Some(1), ..EndpointConfig::default() }
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Returns the output for a single request, without the further requests of [`Models`].
async fn send(endpoint: &Endpoint) -> Result<Vec<Output<Vec<f32>>>, Error> {
    endpoint.embed(vec!["a".into()], Priority::Write).await
}

async fn embed(models: &Models, texts: &[&str]) -> Result<Vec<(f32, bool)>, Error> {
    let outcome = models.embed(
        "m",
        "",
        texts.iter().map(|text| (*text).to_owned()).collect(),
        Priority::Write,
        deadline(),
    );
    let outputs = outcome.await?.into_outputs(|position| format!("text {position}"))?;
    Ok(outputs.iter().map(|output| (output.value[0], output.is_truncated)).collect())
}

#[tokio::test]
async fn batches_keep_the_order_and_report_truncation() {
    let (models, requests) =
        serve(EndpointConfig { batch_size: Some(2), max_chars: 3, ..config() }, &[]).await;
    let outputs = embed(&models, &["a", "ääää", "ccc"]).await.unwrap();
    assert_eq!(outputs, [(1.0, false), (6.0, true), (3.0, false)]);
    assert_eq!(requests.lock().unwrap().len(), 2);
    assert_eq!(requests.lock().unwrap()[0]["dimensions"], 1);
    let (endpoint, _) = serve_endpoint(EndpointConfig { max_chars: 1_000_000, ..config() }, &[]).await;
    let long = endpoint.batches(vec!["x".repeat(128 << 10); 5], Priority::Write);
    assert_eq!(long.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 1]);
}

#[tokio::test]
async fn only_a_probe_that_no_caller_accepts_expires() {
    let (models, requests) =
        serve(EndpointConfig::default(), &[(200, r#"{"data": [{"embedding": [1, 2]}]}"#)]).await;
    assert_eq!(models.describe("m", deadline()).await.unwrap().dims, 2);
    for (text, count) in [("a", 3), ("b", 4)] {
        tokio::time::pause();
        tokio::time::advance(PROBE_LIFETIME).await;
        tokio::time::resume();
        embed(&models, &[text]).await.unwrap();
        assert_eq!(requests.lock().unwrap().len(), count);
    }
}

#[tokio::test]
async fn only_temporary_failures_are_retried() {
    let script =
        &[(429, ""), (503, "down"), (500, "input is too large"), (401, "account 7"), (307, ""), (500, "")];
    let (endpoint, _) = serve_endpoint(EndpointConfig { retries: 1, ..config() }, script).await;
    for expected in [
        Error::Unavailable("status 503 Service Unavailable: down".into()),
        Error::Rejected("status 500 Internal Server Error: input is too large".into()),
        Error::Faulty("status 401 Unauthorized".into()),
        Error::Faulty("status 307 Temporary Redirect: (no text)".into()),
    ] {
        assert_eq!(send(&endpoint).await, Err(expected));
    }
    send(&endpoint).await.unwrap();
}

#[tokio::test]
async fn used_up_quota_is_not_retried() {
    let script = &[(429, r#"{"error": {"code": "insufficient_quota"}}"#)];
    let (endpoint, requests) = serve_endpoint(config(), script).await;
    let error = send(&endpoint).await.unwrap_err();
    assert!(matches!(&error, Error::Faulty(message) if message.contains("quota")), "{error}");
    assert_eq!(requests.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn wrong_results_are_faults() {
    // The probe receives the same response as the text.
    const SCRIPTS: [([(u16, &str); 2], &str); 5] = [
        ([(200, r#"{"data": []}"#); 2], "0 results for 1 texts"),
        ([(200, r#"{"data": [{"index": 1, "embedding": [1]}]}"#); 2], "indexes 0 to 0"),
        ([(200, r#"{"data": [{"embedding": [1, 2]}]}"#); 2], "2 dimensions, expected 1"),
        ([(200, r#"{"data": [{"embedding": [null]}]}"#); 2], "NaN"),
        ([(200, r#"{"data": [{"embedding": [0]}]}"#); 2], "zero vector"),
    ];
    for (script, expected) in &SCRIPTS {
        let (models, _) = serve(config(), script).await;
        let error = embed(&models, &["a"]).await.unwrap_err();
        assert!(matches!(&error, Error::Faulty(message) if message.contains(expected)), "{error}");
    }
}

#[test]
fn only_embeddings_may_lack_indexes() {
    for index in ["", r#""index": null,"#, r#""index": 0,"#] {
        let body = format!(r#"{{"data": [{{{index} "embedding": 7}}, {{{index} "embedding": 3}}]}}"#);
        assert_eq!(parse::<u8>(body.as_bytes(), 2, true), Ok((vec![7, 3], None)));
        assert!(parse::<u8>(body.as_bytes(), 2, false).is_err());
    }
}

#[tokio::test]
async fn key_is_read_again_and_never_repeated() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let script = &[(400, r#"{"error": {"message": "no input for 'first-k...ey' at http://10.0.0.1"}}"#)];
    let (endpoint, requests) =
        serve_endpoint(EndpointConfig { api_key_file: Some(file.path().into()), ..config() }, script).await;
    std::fs::write(&file, "first-key\n").unwrap();
    let error = send(&endpoint).await.unwrap_err();
    assert_eq!(error.to_string(), "status 400 Bad Request: no input for *** at ***");
    std::fs::write(&file, "second-key").unwrap();
    send(&endpoint).await.unwrap();
    assert_eq!(requests.lock().unwrap()[1]["authorization"], "Bearer second-key");
}

#[tokio::test]
async fn search_does_not_wait_for_a_stalled_write() {
    let (models, _) = serve(EndpointConfig { concurrency: 1, ..config() }, &[]).await;
    tokio::select! {
        biased;
        _ = embed(&models, &["stall"]) => panic!("the write has ended first"),
        result = models.embed("m", "", vec!["a".into()], Priority::Search, deadline()) => {
            assert!(result.unwrap().results[0].is_ok());
        }
    }
}

#[tokio::test]
async fn rate_limit_holds_back_requests_until_the_deadline() {
    let (models, requests) = serve(EndpointConfig { requests_per_minute: 1, ..config() }, &[]).await;
    embed(&models, &["b"]).await.unwrap();
    let soon = Instant::now() + Duration::from_millis(100);
    let error = models.embed("m", "", vec!["a".into()], Priority::Write, soon).await.unwrap().outage.unwrap();
    assert!(error.to_string().starts_with("model `m`: no result within"), "{error}");
    assert_eq!(requests.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn scores_have_the_order_of_the_texts() {
    let script =
        &[(200, r#"{"results": [{"index": 1, "relevance_score": 9}, {"index": 0, "relevance_score": -2}]}"#)];
    let (models, requests) = serve(config(), script).await;
    let outcome = models.rerank("m", "q", vec!["a".into(), "b".into()], deadline()).await.unwrap();
    let scores = outcome.into_outputs(|_| String::new()).unwrap();
    assert_eq!([scores[0].value, scores[1].value], [-2.0, 9.0]);
    let expected =
        json!({"model": "m", "query": "q", "documents": ["a", "b"], "top_n": 2, "authorization": null});
    assert_eq!(requests.lock().unwrap()[0], expected);
}

#[tokio::test]
async fn flood_delays_no_other_caller_and_ends_with_its_own() {
    let (models, requests) =
        serve(EndpointConfig { concurrency: 2, batch_size: Some(1), ..config() }, &[]).await;
    let neighbour = RequestAccount::new(Arc::default(), Duration::MAX).scope(async {
        RequestAccount::open(Owner::Anonymous).unwrap();
        while requests.lock().unwrap().len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        embed(&models, &["a", "b"]).await
    });
    tokio::select! {
        _ = futures::future::join_all((0..20).map(|_| embed(&models, &["stall"; 10]))) => panic!("the flood has ended"),
        outputs = neighbour => assert_eq!(outputs.unwrap().len(), 2),
    }
    embed(&models, &["c"]).await.unwrap();
    assert_eq!(requests.lock().unwrap().len(), 5);
}

#[tokio::test]
async fn tokens_are_reported_or_estimated_and_refusals_are_free() {
    let script = &[(200, r#"{"data": [{"embedding": [1]}], "usage": {"total_tokens": 7}}"#), (429, "")];
    let (models, _) = serve(EndpointConfig { retries: 0, max_chars: 12, ..config() }, script).await;
    for (text, expected) in
        [("a", 7), ("a", 0), ("a text beyond the limit", 0), ("a text beyond the limit", 3)]
    {
        let count = TokenCount::default();
        let _ = count.scope(embed(&models, &[text])).await;
        assert_eq!(count.get(), expected);
    }
}
