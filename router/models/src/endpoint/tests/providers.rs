//! Mocks of the hosted services.

use std::sync::atomic::AtomicUsize;

use axum::response::{IntoResponse as _, Response as HttpResponse};

use super::*;

/// Returns the model `m`, and the number of requests.
async fn provider(
    config: EndpointConfig,
    respond: impl Fn(&Json) -> HttpResponse + Send + Sync + 'static,
) -> (Models, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let shared = Arc::new((respond, requests.clone()));
    let handler = move |body: String| async move {
        shared.1.fetch_add(1, Ordering::Relaxed);
        let request: Json = serde_json::from_str(&body).unwrap();
        let response = shared.0(&request);
        if response.status().is_success() {
            // A refusal overtakes the results of the earlier requests.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        response
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let routes = axum::Router::new().route("/{operation}", axum::routing::post(handler));
    tokio::spawn(axum::serve(listener, routes).into_future());
    let endpoint = Endpoint::new("m", EndpointConfig { url, ..config }).unwrap();
    (Models::new([("m".to_owned(), Arc::new(endpoint) as _)].into()), requests)
}

fn reply(status: u16, headers: &[(&'static str, &str)], body: impl ToString) -> HttpResponse {
    let mut response = (StatusCode::from_u16(status).unwrap(), body.to_string()).into_response();
    for (name, value) in headers {
        response.headers_mut().insert(*name, value.parse().unwrap());
    }
    response
}

/// Returns `count` texts of one token, which are the numbers from 1.
fn numbers(count: usize) -> Vec<String> {
    (1..=count).map(|number| number.to_string()).collect()
}

/// Returns an entry for each text, with its number in `field`.
fn entries(texts: &Json, field: &str) -> Json {
    let texts = texts.as_array().unwrap().iter().enumerate().rev();
    let entries = texts.map(|(index, text)| {
        let number = text.as_str().unwrap().parse().unwrap_or(0.5);
        json!({"index": index, field: if field == "embedding" { json!([number]) } else { json!(number) }})
    });
    entries.collect()
}

fn vectors(request: &Json) -> HttpResponse {
    reply(200, &[], json!({"data": entries(&request["input"], "embedding")}))
}

async fn write(models: &Models, scope: &str, count: usize) -> Result<(), Error> {
    let outcome = models.embed("m", scope, numbers(count), Priority::Write, deadline()).await?;
    let outputs = outcome.into_outputs(|position| format!("text {position}"))?;
    assert!(outputs.iter().map(|output| output.value[0] as usize).eq(1..=count));
    Ok(())
}

async fn rerank(models: &Models, count: usize) {
    let outcome = models.rerank("m", "q", numbers(count), deadline()).await.unwrap();
    let outputs = outcome.into_outputs(|_| String::new()).unwrap();
    assert!(outputs.iter().map(|output| output.value as usize).eq(1..=count));
}

async fn skip_time(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

// Azure OpenAI refuses a request beyond the tokens of the minute with 429 and a delay, which is a day for
// some: github.com/sigoden/aichat/issues/877, github.com/assafelovic/gpt-researcher/issues/936.
#[tokio::test]
async fn each_text_is_paid_once_under_a_quota() {
    for (quota, oversized_delay) in [(70, "60"), (20, "60"), (20, "86400")] {
        // The tokens of this minute, and of all minutes.
        let used = Arc::new(Mutex::new((0, 0)));
        let account = used.clone();
        let (models, requests) = provider(config(), move |request| {
            let tokens = request["input"].as_array().unwrap().len();
            let mut used = account.lock().unwrap();
            if used.0 + tokens > quota {
                return reply(
                    429,
                    &[("retry-after", if tokens > quota { oversized_delay } else { "60" })],
                    "",
                );
            }
            *used = (used.0 + tokens, used.1 + tokens);
            vectors(request)
        })
        .await;
        let mut pauses = 0;
        while let Err(error) = write(&models, "", 200).await {
            let Error::Paused(_, delay) = error else { panic!("{error}") };
            assert!(pauses < 40, "{delay:?} after {pauses} pauses");
            pauses += 1;
            let before = requests.load(Ordering::Relaxed);
            assert!(matches!(write(&models, "other", 1).await, Err(Error::Paused(..))));
            assert_eq!(requests.load(Ordering::Relaxed), before);
            skip_time(Duration::from_secs(60)).await;
            used.lock().unwrap().0 = 0;
        }
        assert_eq!(used.lock().unwrap().1, 200);
    }
}

#[tokio::test]
async fn pause_of_records_stops_no_search() {
    let (models, _) = provider(config(), |request| match request["input"].as_array().unwrap().len() {
        1 => vectors(request),
        _ => reply(429, &[("retry-after", "60")], ""),
    })
    .await;
    assert!(write(&models, "", 2).await.is_err());
    let outcome = models.embed("m", "", numbers(1), Priority::Search, deadline()).await.unwrap();
    assert!(outcome.results[0].is_ok());
}

#[tokio::test]
async fn scopes_share_no_vectors() {
    let (models, requests) = provider(config(), vectors).await;
    for (scope, expected) in [("a", 1), ("a", 1), ("b", 2)] {
        write(&models, scope, 3).await.unwrap();
        assert_eq!(requests.load(Ordering::Relaxed), expected);
    }
}

// Gemini wraps its error in a list, and names the delay and the quota only there:
// github.com/n4ze3m/page-assist/issues/406, github.com/dcdpr/jp/pull/1061.
fn gemini_refusal(quota: &str) -> String {
    let details = json!([{"violations": [{"quotaId": quota}]}, {"retryDelay": "45.5s"}]);
    json!([{"error": {"code": 429, "message": "You exceeded your quota", "details": details}}]).to_string()
}

#[tokio::test]
async fn all_forms_of_a_delay_reach_the_caller() {
    let dates = [("date", "Sun, 10 Jan 2027 03:00:00 GMT"), ("retry-after", "Sun, 10 Jan 2027 03:02:00 GMT")];
    for (status, headers, body, expected_ms) in [
        (429, &[("retry-after", "60")][..], String::new(), Some(60_000)),
        (503, &[("retry-after", "9.5")], String::new(), Some(9_500)),
        (429, &[("retry-after", "13"), ("retry-after-ms", "12250")], String::new(), Some(12_250)),
        (429, &[("x-ms-retry-after-ms", "700")], String::new(), Some(700)),
        (429, &dates, String::new(), Some(120_000)),
        (429, &[], gemini_refusal("EmbedContentRequestsPerMinute"), Some(45_500)),
        (429, &[], String::new(), Some(1_000)),
        (429, &[("retry-after", "-5")], String::new(), Some(1_000)),
        (429, &[("retry-after", "NaN")], String::new(), Some(1_000)),
        (429, &[("retry-after", "18000000000000000000")], String::new(), None),
        (429, &[], gemini_refusal("EmbedContentRequestsPerDay"), None),
    ] {
        let headers = headers.to_vec();
        let config = EndpointConfig { retries: 0, ..config() };
        let (models, _) = provider(config, move |_| reply(status, &headers, &body)).await;
        match write(&models, "", 1).await.unwrap_err() {
            Error::Paused(_, delay) => assert_eq!(Some(delay.as_millis()), expected_ms),
            error => assert!(matches!(error, Error::OverQuota(_)) && expected_ms.is_none(), "{error}"),
        }
    }
}

#[tokio::test]
async fn deadline_hides_no_pause() {
    let (models, _) = provider(config(), |_| reply(429, &[("retry-after", "8")], "")).await;
    let soon = Instant::now() + Duration::from_secs(15);
    let outage = models.embed("m", "", numbers(1), Priority::Write, soon).await.unwrap().outage;
    assert!(matches!(outage, Some(Error::Paused(..))), "{outage:?}");
}

#[tokio::test]
async fn default_candidates_with_two_long_passages_are_one_request() {
    let (models, requests) = provider(config(), |request| {
        reply(200, &[], json!({"results": entries(&request["documents"], "relevance_score")}))
    })
    .await;
    let outcome = models.rerank("m", "q", vec!["x".repeat(16_000); 100], deadline()).await.unwrap();
    assert_eq!((outcome.results.len(), requests.load(Ordering::Relaxed)), (100, 1));
}

// Voyage has the arguments of voyageai/client.py in github.com/voyage-ai/voyageai-python, and rejects other
// ones: github.com/CherryHQ/cherry-studio/issues/2016.
#[tokio::test]
async fn voyage_embeds_and_reranks() {
    let (models, requests) = provider(config(), |request| {
        let known = ["model", "input", "output_dimension", "query", "documents", "top_k"];
        match request.as_object().unwrap().keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => reply(400, &[], json!({"detail": format!("Argument '{name}' is not supported")})),
            None if request["output_dimension"] == 1 => vectors(request),
            None => reply(200, &[], json!({"data": entries(&request["documents"], "relevance_score")})),
        }
    })
    .await;
    for scope in ["a", "b"] {
        write(&models, scope, 3).await.unwrap();
        rerank(&models, 50).await;
    }
    assert_eq!(requests.load(Ordering::Relaxed), 6);
}

// TEI, as in router/src/http/types.rs and server.rs of github.com/huggingface/text-embeddings-inference.
#[tokio::test]
async fn tei_reranks_within_its_batch_size() {
    let (models, _) = provider(config(), |request| match request["texts"].as_array() {
        None => reply(422, &[], "Failed to deserialize the JSON body: missing field `texts` at line 1"),
        Some(texts) if texts.len() > 32 => reply(413, &[], json!({"error": "batch size 50 > maximum 32"})),
        Some(_) => reply(200, &[], entries(&request["texts"], "score")),
    })
    .await;
    rerank(&models, 50).await;
}

#[tokio::test]
async fn quoted_text_renames_no_field() {
    let (models, _) = provider(config(), |request| match request["input"][0].as_str().unwrap() {
        text if text.len() > 9 || request["dimensions"] != 1 => reply(400, &[], text),
        _ => vectors(request),
    })
    .await;
    assert!(embed(&models, &["'dimensions' is not supported"]).await.is_err());
    write(&models, "", 1).await.unwrap();
}

#[tokio::test]
async fn unknown_response_is_an_error_with_its_status_and_text() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "secret-key").unwrap();
    for (status, body, expected) in [
        (200, "<html>\n<title>Sign\u{1b}in</title>", "<html> <title>Sign in</title>"),
        (200, r#"{"error":{"message":"no credit for secret-key"}}"#, "no credit for ***"),
        (200, r#"{"data":[],"key":"secret-key","note":"x"}"#, r#"{"data":[],"key":"***,"note":"x"}"#),
        (200, "[]", "[]"),
        (204, "", "(no text)"),
        (404, r#"{"error":{"message":"no such deployment"}}"#, "no such deployment"),
        (400, r#"[{"error":{"message":"API key not valid"}}]"#, "API key not valid"),
        (502, "<h1>Bad Gateway</h1>", "<h1>Bad Gateway</h1>"),
    ] {
        let config = EndpointConfig { retries: 0, api_key_file: Some(file.path().into()), ..config() };
        let (models, _) = provider(config, move |_| reply(status, &[], body)).await;
        let reranked = models.rerank("m", "q", numbers(2), deadline()).await.unwrap();
        for error in [write(&models, "", 2).await.unwrap_err(), reranked.outage.unwrap()] {
            let text = error.to_string();
            assert!(text.starts_with(&format!("model `m`: status {status}")), "{text}");
            assert!(text.ends_with(&format!(": {expected}")), "{text}");
        }
    }
}
