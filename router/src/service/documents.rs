//! Embeds texts for other APIs, before their searches and writes. These are no methods of the public
//! services.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::record::Vector;
use flotilla_model::schema::{Datatype, VectorForm};
use flotilla_models::{Output, Priority};
use flotilla_port::budget::RequestAccount;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::check_model_query;
use futures::future::BoxFuture;
use tonic::{Request, Status};

use super::{PublicApi, Reply};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::read_options::ReadOptions;
use crate::records::derived_vectors::Derivation;
use crate::request::embedding::{self, call_model, model_status};
use crate::request::read_context::ReadContext;
use crate::request::router::Operation;
use crate::request::scope::{RequestTarget, ScopedRequest, ScopedResponse, impl_scoped_request};

/// Length of the part of a rejected text that the error contains.
const QUOTED_CHARS_MAX: usize = 40;

/// Texts for one vector of a collection.
#[derive(Debug)]
pub struct EmbedRequest {
    /// A name or an alias.
    pub collection: String,
    /// A dense vector with the dimensions of the model. A derived vector accepts only its own model.
    pub vector_name: String,
    /// In any case of letters.
    pub model: String,
    /// Without prefixes.
    pub texts: Vec<String>,
    /// Selects the prefix and the priority of queries instead of those of records.
    pub is_query: bool,
}

/// The result of [`PublicApi::embed`].
#[derive(Debug)]
pub struct EmbedResponse {
    /// In the order of the texts.
    pub vectors: Vec<Vector>,
    /// Present if the model has truncated a text.
    pub warning: Option<String>,
}

impl ScopedResponse for EmbedResponse {}

/// The checked records of an upsert.
#[derive(Debug)]
pub struct DeriveRequest {
    /// A name or an alias.
    pub collection: String,
    /// Encoded.
    pub records: Vec<Bytes>,
    /// The positions of the records for which the caller computes a vector itself, by the name of that
    /// vector.
    pub skipped: BTreeMap<String, BTreeSet<usize>>,
}

impl_scoped_request!(in self: DeriveRequest.collection, EmbedRequest.collection);

/// The result of [`PublicApi::derive`].
#[derive(Debug)]
pub struct DerivedRecords {
    /// Encoded, in the order of the request.
    pub records: Vec<Bytes>,
    /// About missing and truncated texts, and ignored vectors.
    pub warnings: Vec<String>,
}

impl ScopedResponse for DerivedRecords {}

impl PublicApi {
    fn caller_options<T>(&self, request: &Request<T>) -> ReadOptions {
        let mut options = ReadOptions::default();
        // `run` rejects a caller without a scope.
        options.restriction = self.0.scope(request).ok().and_then(|scope| scope.restriction().cloned());
        options
    }

    /// Adds the derived vectors to the checked records of an upsert, and writes nothing.
    ///
    /// # Errors
    /// Those of the upsert.
    pub fn derive(&self, request: Request<DeriveRequest>) -> BoxFuture<'_, Reply<DerivedRecords>> {
        let options = self.caller_options(&request);
        let response =
            self.0.run(Operation::read("embed"), request, |router, message, deadline| async move {
                let placement = router.placement.pinned(&message.collection, deadline).await?;
                let context = ReadContext { router, placement: &placement, options: &options, deadline };
                let mut records = message.records;
                let mut derivation = Derivation { skipped: message.skipped, ..Derivation::default() };
                derivation.add_to_records(context, &mut records).await?;
                RequestAccount::reserve_for_request(records.iter().map(Bytes::len).sum())?;
                Ok(DerivedRecords { records, warnings: derivation.visible_warnings(context) })
            });
        Box::pin(response)
    }

    /// Computes vectors, after the authorization and the admission of the caller.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the model is not allowed or does not fit the vector, and the errors of the
    /// model.
    pub fn embed(&self, request: Request<EmbedRequest>) -> BoxFuture<'_, Result<EmbedResponse, Status>> {
        let options = self.caller_options(&request);
        let response =
            self.0.run(Operation::read("embed"), request, |router, message, deadline| async move {
                let model = configured_name(router, &message.model);
                let outputs =
                    embed(router, EmbedRequest { model: model.clone(), ..message }, &options, deadline)
                        .await?;
                let truncated = outputs.iter().filter(|output| output.is_truncated).count();
                let warning = (truncated > 0).then(|| {
                    format!(
                        "{truncated} of {} texts are too long for model `{model}`, and were truncated",
                        outputs.len()
                    )
                });
                let vectors = outputs.into_iter().map(|output| Vector::Dense(output.value)).collect();
                Ok(EmbedResponse { vectors, warning })
            });
        Box::pin(async { Ok(response.await?.into_inner()) })
    }
}

/// Returns the operator's spelling of a name. Prefers an exact match.
fn configured_name(router: &Router, requested: &str) -> String {
    let similar =
        router.models.list().map(|(name, _)| name).filter(|name| name.eq_ignore_ascii_case(requested));
    similar.max_by_key(|name| *name == requested).unwrap_or(requested).to_owned()
}

async fn embed(
    router: &Router,
    request: EmbedRequest,
    options: &ReadOptions,
    deadline: Deadline,
) -> Result<Vec<Output<Vec<f32>>>, Status> {
    let EmbedRequest { collection, vector_name, model, texts, is_query } = request;
    let placement = router.placement.pinned(&collection, deadline).await?;
    let context = ReadContext { router, placement: &placement, options, deadline };
    let (name, vector) = placement.spec.vector(&vector_name).map_err(invalid)?;
    if !matches!(vector.form.of_query(), VectorForm::Dense(Datatype::F32 | Datatype::F16)) {
        return Err(wrong_model(format!("vector `{name}` is not a dense vector of floats")));
    }
    if is_query {
        texts.iter().try_for_each(|text| check_model_query("text", text)).map_err(invalid)?;
    }
    // The caller encodes a copy of each vector.
    RequestAccount::reserve_for_request(2 * texts.len() * vector.dims as usize * size_of::<f32>())?;
    let priority = if is_query { Priority::Search } else { Priority::Write };
    let beginnings: Vec<String> = texts.iter().map(|text| format!("{text:.QUOTED_CHARS_MAX$}")).collect();
    let source = |position: usize| format!("the text that begins with `{}`", beginnings[position]);
    if let Some(derived) = placement.spec.embeddings.get(name) {
        if derived.model != model {
            return Err(wrong_model(format!(
                "vector `{name}` requires `{}`, got `{model:.200}`",
                derived.model
            )));
        }
        let outcome = embedding::embed(context, name, texts, priority).await?;
        return outcome.into_outputs(source).map_err(model_status);
    }
    let description =
        call_model(router, deadline, |deadline| router.models.describe(&model, deadline)).await?;
    if description.dims != vector.dims {
        let reason =
            format!("`{model}` has {} dimensions, but vector `{name}` has {}", description.dims, vector.dims);
        return Err(wrong_model(reason));
    }
    let prefix = if is_query { description.query_prefix } else { description.passage_prefix };
    let outcome = embedding::embed_with_prefix(context, name, &model, &prefix, texts, priority).await?;
    outcome.into_outputs(source).map_err(model_status)
}

fn wrong_model(reason: String) -> Status {
    invalid(Violation::new("model", reason))
}
