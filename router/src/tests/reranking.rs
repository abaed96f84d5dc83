//! Searches with a slow model. Each text is a number, which is also its score and the position of its vector.

use std::time::Duration;

use flotilla_models::{Error, Model, ModelDescription, Models, Output, Priority};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::text_search::keys;
use super::*;

const MODEL_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct NumberModel {
    /// The number of texts in each call.
    calls: Mutex<Vec<usize>>,
}

impl NumberModel {
    async fn run<T>(&self, texts: Vec<String>, convert: fn(f32) -> T) -> Result<Vec<Output<T>>, Error> {
        self.calls.lock().push(texts.len());
        tokio::time::sleep(MODEL_TIME).await;
        Ok(texts
            .iter()
            .map(|text| Output { value: convert(text.parse().unwrap()), is_truncated: false })
            .collect())
    }
}

impl Model for NumberModel {
    fn provider(&self) -> &'static str {
        "endpoint"
    }

    fn describe(&self) -> BoxFuture<'_, Result<ModelDescription, Error>> {
        Box::pin(async { Ok(ModelDescription { identity: "numbers".into(), dims: 2, ..Default::default() }) })
    }

    fn embed(&self, texts: Vec<String>, _: Priority) -> BoxFuture<'_, Result<Vec<Output<Vec<f32>>>, Error>> {
        Box::pin(self.run(texts, |number| vec![number, 1.0]))
    }

    fn rerank(&self, _: String, texts: Vec<String>) -> BoxFuture<'_, Result<Vec<Output<f32>>, Error>> {
        Box::pin(self.run(texts, |number| number))
    }
}

/// Creates 60 records. The text of each is its key.
async fn new_harness() -> (TestRouter, Arc<NumberModel>) {
    let model = Arc::new(NumberModel::default());
    let models = Models::new([("numbers".to_owned(), model.clone() as Arc<dyn Model>)].into());
    let mut harness = TestRouter::with_options(Options { models, ..Options::default() }).await;
    let mut spec = spec_to_wire(&spec("vms"));
    spec.vectors.get_mut("default").unwrap().embedding =
        Some(v1::Embedding { model: "numbers".into(), fields: vec!["body".into()], ..Default::default() });
    harness
        .collections
        .create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false })
        .await
        .unwrap();
    harness
        .records
        .upsert(upsert((0..60).map(|n| Record::new(n).field("body", n.to_string().as_str()))))
        .await
        .unwrap();
    model.calls.lock().clear();
    (harness, model)
}

fn near_text(position: u64) -> v1::SearchRequest {
    v1::SearchRequest { vector: None, near_text: position.to_string(), ..nearest(0.0, 2) }
}

fn reranked() -> v1::SearchRequest {
    v1::SearchRequest {
        rerank: Some(v1::Reranker { model: "numbers".into(), ..Default::default() }),
        ..near_text(0)
    }
}

#[tokio::test(start_paused = true)]
async fn batch_embeds_each_text_once() {
    let (mut harness, model) = new_harness().await;
    let searches = (0..100).map(|n| near_text(n % 40)).collect();
    let batch = harness.search.search_batch(v1::SearchBatchRequest { searches }).await.unwrap().into_inner();
    assert!(batch.responses.iter().map(|response| keys(response)[0]).eq((0..100).map(|n| n % 40)));
    assert_eq!(*model.calls.lock(), [40]);
}

#[tokio::test(start_paused = true)]
async fn model_reranks_only_the_candidates() {
    let (mut harness, _) = new_harness().await;
    for (rerank_candidates, expected) in [(0, [49, 48]), (5, [4, 3]), (1_000, [59, 58])] {
        let response = harness.search.search(v1::SearchRequest { rerank_candidates, ..reranked() }).await;
        assert_eq!(keys(response.unwrap().get_ref()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn batch_beyond_the_token_budget_calls_no_model() {
    let (mut harness, model) = new_harness().await;
    let searches = vec![v1::SearchRequest { rerank_candidates: 1_000, ..reranked() }; 100];
    let status = harness.search.search_batch(v1::SearchBatchRequest { searches }).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    assert!(status.message().contains("model tokens, but the limit is 16000000"), "{status}");
    assert!(model.calls.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn searches_of_a_batch_share_one_token_budget() {
    let (mut harness, model) = new_harness().await;
    // Each search needs 50 times 16,001 tokens.
    let mut search = reranked();
    search.rerank.as_mut().unwrap().query = "q".repeat(64_000);
    let batch = |count| v1::SearchBatchRequest { searches: vec![search.clone(); count] };
    let status = harness.search.search_batch(batch(30)).await.unwrap_err();
    assert!(status.message().contains("model tokens"), "{status}");
    assert_eq!(model.calls.lock().iter().sum::<usize>(), 1 + 19 * 50);
    harness.search.search_batch(batch(19)).await.unwrap();
}

/// The fake node keeps no views, so each attempt loses its view while the model runs.
#[tokio::test(start_paused = true)]
async fn search_succeeds_if_its_best_hit_changes_during_each_call_of_the_model() {
    let (mut harness, model) = new_harness().await;
    let writes = async {
        tokio::time::sleep(MODEL_TIME / 2).await;
        // A new record with its own vector needs no model.
        for (text, height) in [("100", 2.0), ("101", 3.0), ("102", 4.0)] {
            tokio::time::sleep(MODEL_TIME).await;
            let keys = vec![flotilla_proto::convert::key_to_wire(&49.into())];
            let target = Some(v1::delete_request::Target::Keys(v1::KeyList { keys }));
            harness
                .records
                .delete(v1::DeleteRequest {
                    permanent: false,
                    sync_term: 0,
                    undo_step: 0,
                    collection: "vms".into(),
                    target,
                    request: None,
                })
                .await
                .unwrap();
            let changed = Record::new(49).field("body", text).vector("default", vec![49.0, height]);
            harness.records.upsert(upsert([changed].into_iter())).await.unwrap();
        }
    };
    let search = harness.search.search(v1::SearchRequest { with_payload: true, ..reranked() });
    let (response, ()) = tokio::join!(search, writes);
    assert_eq!(response.unwrap().get_ref().hits[0].score, 100.0);
    assert_eq!(*model.calls.lock(), [1, 50, 1]);
}
