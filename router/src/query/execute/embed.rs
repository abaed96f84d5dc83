//! Embeds the texts of a query. This precedes all calls to nodes, because a node keeps a view only briefly.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::query::Source;
use flotilla_model::record::Vector;
use flotilla_proto::v1;
use tokio::time::Instant;

use super::execution::Execution;
use super::views::Interruption;
use crate::query::model_results::QueryVectors;

/// Computes [`Execution::text_vectors`], and warns about incomplete vectors. Returns the entry for the plan.
pub(super) async fn embed_texts(
    execution: &mut Execution<'_>,
    known: &QueryVectors,
) -> Result<v1::StagePlan, Interruption> {
    let started = Instant::now();
    let context = execution.views.context;
    let mut searched: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
    execution.query.root.visit_sources(&mut |source| match source {
        Source::NearText(field, text) => {
            searched.entry(&field.name).or_default().insert(text);
        }
        Source::Nearest(field, _) | Source::Examples(field, _) => {
            searched.entry(&field.name).or_default();
        }
        _ => {}
    });
    for (name, texts) in searched {
        let Some(embedding) = context.placement.spec.embeddings.get(name) else { continue };
        if embedding.is_filling {
            execution
                .warnings
                .push(format!("the cluster still fills vector `{name}`, so hits may be missing"));
        }
        let outputs = known.embed(context, name, &texts).await?;
        if outputs.iter().any(|output| output.is_truncated) {
            let model = &embedding.model;
            execution
                .warnings
                .push(format!("the text of the query is too long for model `{model}`, and was truncated"));
        }
        for (text, output) in texts.into_iter().zip(outputs) {
            execution.text_vectors.insert((name, text), Vector::Dense(output.value));
        }
    }
    Ok(v1::StagePlan {
        kind: "embed".to_owned(),
        depth: 0,
        hits: execution.text_vectors.len() as u64,
        micros: u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
    })
}
