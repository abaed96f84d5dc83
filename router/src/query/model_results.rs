//! The results of models, which outlive an attempt of a query. A repeated attempt calls a model only for new
//! texts, so it is short enough to keep its views.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::ids::CollectionId;
use flotilla_models::{Output, Priority};
use flotilla_port::budget::RequestAccount;
use futures::FutureExt as _;
use tonic::Status;

use crate::request::embedding;
use crate::request::read_context::ReadContext;

type OutputsByText<T> = BTreeMap<String, Output<T>>;
/// Contains the error if the model has failed, so that each search of a batch need not wait for the same
/// failure. An inner error is the reason for the rejection of one text, and fails only the searches with that
/// text.
type EmbeddedTexts = Result<BTreeMap<String, Result<Output<Vec<f32>>, String>>, Status>;

/// The vectors of the texts of a query, or of the searches of a batch with the same collection and vector
/// name.
#[derive(Debug, Default)]
pub(crate) struct QueryVectors {
    /// The first search that is authorized and valid embeds all these texts together.
    pub(crate) batch_texts: Vec<String>,
    /// By column, because the name of a vector can refer to another model later.
    known: tokio::sync::Mutex<BTreeMap<(CollectionId, String), EmbeddedTexts>>,
}

impl QueryVectors {
    /// Returns the vector of each text for the derived vector `name`.
    pub(super) async fn embed(
        &self,
        context: ReadContext<'_>,
        name: &str,
        texts: &BTreeSet<&String>,
    ) -> Result<Vec<Output<Vec<f32>>>, Status> {
        let ReadContext { router, placement, deadline, .. } = context;
        let mut known = match self.known.try_lock() {
            Ok(known) => known,
            // Another search of the batch calls the model.
            Err(_) => embedding::call_model(router, deadline, |_| self.known.lock().map(Ok)).await?,
        };
        let column = (placement.id, placement.spec.column_name(name).to_owned());
        let entry = known.entry(column).or_insert_with(|| Ok(BTreeMap::new()));
        let vectors = entry.as_mut().map_err(|status| status.clone())?;
        if !texts.iter().all(|text| vectors.contains_key(*text)) {
            let mut all = texts.clone();
            for text in &self.batch_texts {
                embedding::charge_pass(text.len()).await;
                all.insert(text);
            }
            let text_bytes: usize = all.iter().map(|text| text.len()).sum();
            RequestAccount::reserve_for_response(
                2 * (text_bytes + all.len() * placement.spec.vectors[name].query_bytes_max()),
            )?;
            let copies = embedding::copy_texts(all.iter().copied());
            let outcome = embedding::embed(context, name, copies, Priority::Search).await;
            let results = outcome.and_then(|outcome| {
                outcome.outage.map_or(Ok(outcome.results), |error| Err(embedding::model_status(error)))
            });
            match results {
                Ok(results) => vectors.extend(embedding::copy_texts(all).into_iter().zip(results)),
                Err(status) => {
                    *entry = Err(status.clone());
                    return Err(status);
                }
            }
        }
        texts.iter().map(|text| vectors[*text].clone().map_err(Status::invalid_argument)).collect()
    }
}

/// The scores that models have computed for texts, by the path of the stage.
#[derive(Debug, Default)]
pub(crate) struct TextScores(pub(super) tokio::sync::Mutex<BTreeMap<String, OutputsByText<f32>>>);
