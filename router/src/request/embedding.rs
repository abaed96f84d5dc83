//! Calls of models. A derived vector uses a model only if it is still the one that the collection has
//! recorded.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::limits::{RERANKED_HIT_TOKENS_MIN, VECTORS_MAX};
use flotilla_model::query::rerank::Reranker;
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_models::{Error, ModelDescription, Models, Outcome, Priority, is_picture};
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_port::schedule;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::v1;
use tokio::time::Instant;
use tonic::Status;
use tonic_types::StatusExt as _;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::request::model_budget::TokenReservation;
use crate::request::read_context::ReadContext;

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The reason of a status that passes on the pause of a provider.
const MODEL_PAUSE: &str = "MODEL_PAUSE";
/// The work to decode, copy or compare one byte of a record.
const BYTE_WORK: usize = 3;

/// Charges a pass over a record, a text or a vector, and continues on a suitable thread.
pub(crate) async fn charge_pass(bytes: usize) {
    schedule::prepare(BYTE_WORK * bytes).await;
    meter::charge(BYTE_WORK * bytes);
}

/// Copies texts, and charges for each.
pub(crate) fn copy_texts<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    texts.into_iter().inspect(|text| meter::charge(text.len())).cloned().collect()
}

/// Waits for a model, while another request may use the permit of this one. `call` receives a slightly
/// earlier deadline, so that a timeout names the model.
pub(crate) async fn call_model<T, F>(
    router: &Router,
    deadline: Deadline,
    call: impl FnOnce(Instant) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<T, Error>>,
{
    let _lent = router.admission.lend_permit()?;
    RequestAccount::set_stage("model");
    let result = call(Instant::now() + deadline.next_hop_timeout()).await;
    RequestAccount::set_stage("execute");
    result.map_err(model_status)
}

/// Reserves the tokens of the texts. A reranker has a query.
async fn reserve_tokens(
    router: &Router,
    models: &Models,
    model: &str,
    query: Option<&str>,
    texts: &[String],
    deadline: Deadline,
) -> Result<TokenReservation, Status> {
    let estimates = models.estimate_tokens(model, query.unwrap_or_default(), texts).await;
    let estimates = estimates.map_err(model_status)?;
    let text_tokens_min = if query.is_some() { RERANKED_HIT_TOKENS_MIN } else { 0 };
    let _lent = router.admission.lend_permit()?;
    TokenReservation::new(&router.tenants, &router.fanout, &estimates, text_tokens_min, deadline).await
}

/// Scores texts within the budgets for model tokens.
pub(crate) async fn rerank(
    router: &Router,
    reranker: &Reranker,
    texts: Vec<String>,
    deadline: Deadline,
) -> Result<Outcome<f32>, Status> {
    let Reranker { model, query, .. } = reranker;
    let tokens =
        Box::pin(reserve_tokens(router, &router.models, model, Some(query), &texts, deadline)).await?;
    call_model(router, deadline, |deadline| {
        tokens.used.scope(router.models.rerank(model, query, texts, deadline))
    })
    .await
}

/// Embeds texts for the vector `name`, within the budgets for model tokens. A fill can receive results for
/// only the first texts.
pub(crate) async fn embed_with_prefix(
    context: ReadContext<'_>,
    name: &str,
    model: &str,
    prefix: &str,
    mut texts: Vec<String>,
    priority: Priority,
) -> Result<Outcome<Vec<f32>>, Status> {
    let ReadContext { router, placement, options, deadline } = context;
    // A caller with a row filter must not learn from its cost that a hidden record has the same text.
    let scope = match priority {
        Priority::Search => String::new(),
        _ => format!("{:?}", (placement.id, placement.spec.column_name(name), &options.restriction)),
    };
    let identity = placement.spec.embeddings.get(name).map_or("", |embedding| &embedding.identity);
    let models = router.models.with_weights(identity);
    let mut memory = Reservation::empty();
    memory.grow(texts.len() * prefix.len())?;
    for text in &mut texts {
        charge_pass(prefix.len() + text.len()).await;
        if !is_picture(text) {
            *text = [prefix, text.as_str()].concat();
        }
    }
    let tokens = Box::pin(reserve_tokens(router, &models, model, None, &texts, deadline)).await?;
    texts.truncate(tokens.texts);
    call_model(router, deadline, |deadline| {
        tokens.used.scope(models.embed(model, &scope, texts, priority, deadline))
    })
    .await
}

pub(crate) fn model_status(error: Error) -> Status {
    match error {
        Error::Rejected(message) => Status::invalid_argument(message),
        Error::Overloaded(what) => ApiError::Exhausted { what, retry_after: RETRY_AFTER }.into(),
        Error::Paused(what, retry_after) => {
            let status = Status::from(ApiError::Exhausted { what, retry_after });
            let mut details = status.get_error_details();
            if let Some(info) = details.error_info().cloned() {
                details.set_error_info(MODEL_PAUSE, info.domain, info.metadata);
            }
            Status::with_error_details(status.code(), status.message(), details)
        }
        Error::Unavailable(message) | Error::Failed(message) => ApiError::Unavailable(message).into(),
        Error::Faulty(message) | Error::OverQuota(message) => Status::failed_precondition(message),
    }
}

/// Returns the length of the pause, if the status is that of an [`Error::Paused`].
pub(crate) fn model_pause(status: &Status) -> Option<Duration> {
    status.get_details_error_info().filter(|info| info.reason == MODEL_PAUSE)?;
    status.get_details_retry_info()?.retry_delay
}

/// Returns valid vectors for the texts, by the model of the derived vector `name`. [`Priority::Search`]
/// selects the query prefix.
pub(crate) async fn embed(
    context: ReadContext<'_>,
    name: &str,
    texts: Vec<String>,
    priority: Priority,
) -> Result<Outcome<Vec<f32>>, Status> {
    let spec = &context.placement.spec;
    let Some((embedding, vector)) = spec.embeddings.get(name).zip(spec.vectors.get(name)) else {
        return Err(ApiError::NotFound("derived vector", name.to_owned()).into());
    };
    if texts.is_empty() {
        return Ok(Outcome::default());
    }
    let model = &embedding.model;
    check_model(context.router, spec, name, context.deadline).await?;
    let prefix =
        if priority == Priority::Search { &embedding.query_prefix } else { &embedding.passage_prefix };
    let prefix = prefix.as_deref().unwrap_or_default();
    let outcome = Box::pin(embed_with_prefix(context, name, model, prefix, texts, priority)).await?;
    for output in outcome.results.iter().flatten().chain(outcome.later.values()) {
        charge_pass(output.value.len()).await;
        let checked = vector.check_vector("returned an invalid vector", &output.value.clone().into());
        checked.map_err(|error| Status::failed_precondition(format!("model `{model}`: {error}")))?;
    }
    Ok(outcome)
}

/// Loads the model of an existing derived vector, and rejects it if it has changed.
pub(crate) async fn check_model(
    router: &Router,
    spec: &CollectionSpec,
    name: &str,
    deadline: Deadline,
) -> Result<(), Status> {
    let embedding = &spec.embeddings[name];
    let model = &embedding.model;
    // The collection has chosen the model, so the request is not at fault.
    router.models.check_name(model).map_err(|error| Status::failed_precondition(error.to_string()))?;
    let models = router.models.with_weights(&embedding.identity);
    let present = call_model(router, deadline, |deadline| models.describe(model, deadline)).await?;
    let recorded = ModelDescription {
        identity: embedding.identity.clone(),
        dims: spec.vectors[name].dims,
        pooling: embedding.pooling.clone(),
        tokens_max: embedding.max_tokens,
        ..ModelDescription::default()
    };
    if let Some(difference) = difference(&recorded, &present) {
        return Err(Status::failed_precondition(format!(
            "model `{model}` has changed since vector `{name}` was created: it {difference}; configure the former model, or replace the vector"
        )));
    }
    Ok(())
}

/// Completes the new derived vectors with the properties of their models. `location` is the name of the
/// vectors in the request.
pub(crate) async fn record_models(
    router: &Router,
    location: &str,
    vectors: &mut BTreeMap<String, v1::VectorParams>,
    deadline: Deadline,
) -> Result<(), Status> {
    check_max(location, "vectors", VECTORS_MAX, vectors.len()).map_err(invalid)?;
    for (name, params) in vectors {
        let Some(embedding) = &mut params.embedding else { continue };
        let location = format!("{location}[{name}].embedding.model");
        let model = &embedding.model;
        router
            .models
            .check_name(model)
            .map_err(|error| invalid(Violation::new(&location, error.to_string())))?;
        let present = if embedding.identity.is_empty() {
            call_model(router, deadline, |deadline| router.models.describe_best(model, deadline)).await?
        } else {
            let models = router.models.with_weights(&embedding.identity);
            call_model(router, deadline, |deadline| models.describe(model, deadline)).await?
        };
        let requested = ModelDescription {
            identity: embedding.identity.clone(),
            dims: params.dims,
            pooling: embedding.pooling.clone(),
            tokens_max: embedding.max_tokens,
            ..ModelDescription::default()
        };
        if let Some(difference) = difference(&requested, &present) {
            return Err(invalid(Violation::new(location, format!("model `{model}` {difference}"))));
        }
        params.dims = present.dims;
        embedding.identity = present.identity;
        embedding.pooling = present.pooling;
        embedding.max_tokens = present.tokens_max;
        embedding.query_prefix.get_or_insert(present.query_prefix);
        embedding.passage_prefix.get_or_insert(present.passage_prefix);
        embedding.filling = false;
        if params.kind == 0 {
            params.set_kind(v1::VectorKind::Passages);
        }
    }
    Ok(())
}

/// Describes the first property that `expected` sets and `present` lacks.
fn difference(expected: &ModelDescription, present: &ModelDescription) -> Option<String> {
    if !expected.identity.is_empty() && expected.identity != present.identity {
        Some(format!("has the identity `{}`, not `{:.200}`", present.identity, expected.identity))
    } else if expected.dims != 0 && expected.dims != present.dims {
        Some(format!("has {} dimensions, not {}", present.dims, expected.dims))
    } else if !expected.pooling.is_empty() && expected.pooling != present.pooling {
        Some(format!("has the pooling `{}`, not `{:.200}`", present.pooling, expected.pooling))
    } else if expected.tokens_max != 0 && expected.tokens_max != present.tokens_max {
        Some(format!("has max_tokens {}, not {}", present.tokens_max, expected.tokens_max))
    } else {
        None
    }
}
