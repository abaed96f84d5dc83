//! The models that an operator has allowed, and the checks of their results.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use prometheus::{IntCounterVec, Opts, Registry};
use tokio::time::Instant;

use crate::model::check_count;
use crate::{Error, Model, ModelDescription, Output, Priority};

/// The allowed models by name. Each error names its model. Clones share the models.
#[derive(Clone, Debug, Default)]
pub struct Models {
    by_name: Arc<BTreeMap<String, Arc<dyn Model>>>,
    texts: Arc<OnceLock<IntCounterVec>>,
}

impl Models {
    /// Loads and contacts no model.
    pub fn new(by_name: BTreeMap<String, Arc<dyn Model>>) -> Models {
        Models { by_name: Arc::new(by_name), texts: Arc::default() }
    }

    /// Starts to count texts.
    ///
    /// # Errors
    /// If the registry already contains the metric.
    pub fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        let help =
            "Texts sent to a model for embedding or reranking, by outcome: complete, truncated or failed";
        let texts = IntCounterVec::new(Opts::new("flotilla_model_texts_total", help), &["model", "outcome"])?;
        registry.register(Box::new(self.texts.get_or_init(|| texts).clone()))?;
        self.by_name.keys().for_each(|name| self.count::<()>(name, 0, &[]));
        Ok(())
    }

    /// Downloads and loads the local models, so that the first request does not wait for that. Logs each failure.
    pub async fn preload(self) {
        for (name, model) in self.by_name.iter().filter(|(_, model)| model.provider() == "local") {
            match model.describe().await {
                // A reranker is loaded, but has no description.
                Ok(_) | Err(Error::Rejected(_)) => {}
                Err(error) => tracing::warn!(model = name, %error, "cannot load a model"),
            }
        }
    }

    /// Returns the name and the provider of each model, sorted by name.
    pub fn list(&self) -> impl Iterator<Item = (&str, &'static str)> {
        self.by_name.iter().map(|(name, model)| (name.as_str(), model.provider()))
    }

    /// Returns [`Error::Rejected`] if the operator has not allowed the model.
    pub fn check_name(&self, name: &str) -> Result<(), Error> {
        self.find(name).map(drop)
    }

    /// Describes an embedding model. Only the first successful call is expensive.
    pub async fn describe(&self, name: &str, deadline: Instant) -> Result<ModelDescription, Error> {
        run(name, deadline, self.find(name)?.describe()).await
    }

    /// Returns one vector for each text. All have the dimensions of the model, are finite, and are not zero.
    pub async fn embed(
        &self,
        name: &str,
        texts: Vec<String>,
        priority: Priority,
        deadline: Instant,
    ) -> Result<Vec<Output<Vec<f32>>>, Error> {
        let model = self.find(name)?;
        let count = texts.len();
        if count == 0 {
            return Ok(Vec::new());
        }
        let result = run(name, deadline, async {
            let dims = model.describe().await?.dims;
            let outputs = model.embed(texts, priority).await?;
            check_count(count, outputs.len())?;
            outputs.iter().try_for_each(|output| check_vector(dims, &output.value))?;
            Ok(outputs)
        })
        .await;
        self.count(name, count, result.as_deref().unwrap_or_default());
        result
    }

    /// Returns one finite score for each text.
    pub async fn rerank(
        &self,
        name: &str,
        query: String,
        texts: Vec<String>,
        deadline: Instant,
    ) -> Result<Vec<Output<f32>>, Error> {
        let model = self.find(name)?;
        let count = texts.len();
        if count == 0 {
            return Ok(Vec::new());
        }
        let result = run(name, deadline, async {
            let outputs = model.rerank(query, texts).await?;
            check_count(count, outputs.len())?;
            match outputs.iter().find(|output| !output.value.is_finite()) {
                Some(output) => Err(Error::Faulty(format!("returned the score {}", output.value))),
                None => Ok(outputs),
            }
        })
        .await;
        self.count(name, count, result.as_deref().unwrap_or_default());
        result
    }

    /// A failed call has no outputs.
    fn count<T>(&self, name: &str, texts: usize, outputs: &[Output<T>]) {
        let Some(counters) = self.texts.get() else { return };
        let truncated = outputs.iter().filter(|output| output.is_truncated).count();
        for (outcome, count) in [
            ("complete", outputs.len() - truncated),
            ("truncated", truncated),
            ("failed", texts - outputs.len()),
        ] {
            counters.with_label_values(&[name, outcome]).inc_by(count as u64);
        }
    }

    fn find(&self, name: &str) -> Result<&dyn Model, Error> {
        if let Some(model) = self.by_name.get(name) {
            return Ok(model.as_ref());
        }
        let names: Vec<&str> = self.by_name.keys().map(String::as_str).collect();
        let allowed = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        Err(Error::Rejected(format!(
            "model `{name:.200}` is not allowed on this server (allowed: {allowed:.1000}); an operator can add it to the setting `models`"
        )))
    }
}

async fn run<T>(
    name: &str,
    deadline: Instant,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
    let result = tokio::time::timeout_at(deadline, work).await;
    let result =
        result.unwrap_or_else(|_| Err(Error::Unavailable(format!("no result within {timeout_ms} ms"))));
    result.map_err(|error| error.of_model(name))
}

fn check_vector(dims: u32, vector: &[f32]) -> Result<(), Error> {
    if vector.len() != dims as usize {
        return Err(Error::Faulty(format!("returned {} dimensions, expected {dims}", vector.len())));
    }
    if let Some(value) = vector.iter().find(|value| !value.is_finite()) {
        return Err(Error::Faulty(format!("returned a vector with the component {value}")));
    }
    if vector.iter().all(|value| *value == 0.0) {
        return Err(Error::Faulty("returned a zero vector".to_owned()));
    }
    Ok(())
}
