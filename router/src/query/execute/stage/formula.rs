//! The stage that scores the hits of its inputs with a formula.

use flotilla_model::charged_sort;
use flotilla_model::query::Candidate;
use flotilla_model::query::formula::{Formula, FormulaInput, join};
use flotilla_model::record::Record;
use flotilla_port::schedule;
use flotilla_proto::shard;

use crate::query::execute::execution::Execution;
use crate::query::execute::records::{decode, read_hits};
use crate::query::execute::views::Interruption;
use crate::records::read::records_per_call;

/// Returns the hits of all lists with their new scores, best first. `path` is that of the stage.
pub(super) async fn score(
    execution: &mut Execution<'_>,
    formula: &Formula,
    path: &str,
    lists: Vec<Vec<Candidate>>,
) -> Result<Vec<Candidate>, Interruption> {
    let placement = execution.views.context.placement;
    let with_vectors = formula.parsed.uses_vectors;
    let batch_len = records_per_call(placement, with_vectors);
    let parts = shard::GetRequest {
        with_payload: true,
        with_vectors,
        fields: formula.fields(),
        ..Default::default()
    };
    let mut remaining = join(lists).into_iter();
    let mut scored = Vec::with_capacity(remaining.len());
    while !remaining.as_slice().is_empty() {
        let inputs: Vec<FormulaInput> = remaining.by_ref().take(batch_len).collect();
        let hits: Vec<&Candidate> = inputs.iter().map(|input| &input.hit).collect();
        let mut records =
            if formula.needs_payload() { Some(read_hits(execution, &parts, &hits).await?) } else { None };
        // The conditions of a formula can take seconds for a single large payload.
        schedule::prepare(usize::MAX).await;
        for FormulaInput { hit, scores } in inputs {
            let mut record = match records.as_mut().map(|records| records.remove(&hit.key)) {
                None => Record::new(hit.key.clone()),
                Some(Some(record)) => decode(&record)?,
                // Its partition no longer responds.
                Some(None) => continue,
            };
            // A path with positions in lists has notations that the check of the query does not recognize.
            if let Some(restriction) = &execution.views.context.options.restriction {
                restriction.remove_hidden(&mut record.payload);
            }
            let vectors = record
                .vectors
                .into_iter()
                .map(|(name, vector)| (placement.spec.column_name(&name).to_owned(), vector));
            record.vectors = vectors.collect();
            let score = formula.score(&record, &scores).map_err(|violation| violation.with_prefix(path))?;
            scored.push(Candidate { score, ..hit });
        }
    }
    charged_sort::unstable(&mut scored, Candidate::order);
    Ok(scored)
}
