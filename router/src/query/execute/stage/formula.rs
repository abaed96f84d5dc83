//! The stage that scores the hits of its inputs with a formula.

use std::sync::Arc;

use flotilla_model::query::Candidate;
use flotilla_model::query::formula::{Formula, FormulaInput, join};
use flotilla_model::record::Record;
use flotilla_model::{Violation, cancellation};
use flotilla_proto::shard;

use crate::nodes::task::run_cancellable;
use crate::query::execute::execution::Execution;
use crate::query::execute::records::{decode, read_hits};
use crate::query::execute::views::Interruption;
use crate::records::read::records_per_call;

/// Returns the hits of all lists with their new scores, best first. `path` is that of the stage.
pub(super) async fn score(
    execution: &mut Execution<'_>,
    formula: &Arc<Formula>,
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
    let mut remaining = join(lists);
    let mut scored = Vec::with_capacity(remaining.len());
    while !remaining.is_empty() {
        let inputs: Vec<FormulaInput> = remaining.drain(..remaining.len().min(batch_len)).collect();
        let hits: Vec<&Candidate> = inputs.iter().map(|input| &input.hit).collect();
        let mut records =
            if formula.needs_payload() { Some(read_hits(execution, &parts, &hits).await?) } else { None };
        let formula = formula.clone();
        let names = placement.spec.vectors.keys().filter(|_| with_vectors);
        let columns: Vec<_> =
            names.map(|name| (name.clone(), placement.spec.column_name(name).to_owned())).collect();
        // The conditions of a formula can take seconds for a single large payload.
        let hits = run_cancellable(move || -> Result<Vec<Candidate>, Violation> {
            let mut scored = Vec::with_capacity(inputs.len());
            for FormulaInput { hit, scores } in
                inputs.into_iter().take_while(|_| !cancellation::is_requested())
            {
                let mut record = match records.as_mut().map(|records| records.remove(&hit.key)) {
                    None => Record::new(hit.key.clone()),
                    Some(Some(record)) => decode(&record)?,
                    // Its partition no longer responds.
                    Some(None) => continue,
                };
                let vectors = columns
                    .iter()
                    .filter_map(|(name, column)| Some((column.clone(), record.vectors.remove(name)?)));
                record.vectors = vectors.collect();
                scored.push(Candidate { score: formula.score(&record, &scores)?, ..hit });
            }
            Ok(scored)
        });
        scored.extend(hits.await?.map_err(|violation| violation.with_prefix(path))?);
    }
    scored.sort_unstable_by(Candidate::order);
    Ok(scored)
}
