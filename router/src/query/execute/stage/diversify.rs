//! The stage that selects hits that are not similar to each other.

use flotilla_model::query::Candidate;
use flotilla_model::query::diversify::Diversity;
use flotilla_model::schema::check_max;
use flotilla_proto::shard;

use crate::nodes::task::run_cancellable;
use crate::query::execute::execution::Execution;
use crate::query::execute::records::{decode, read_hits};
use crate::query::execute::views::Interruption;
use crate::records::read::records_per_call;

/// Maximum number of components of all compared vectors. They take 64 MiB.
const VECTOR_VALUES_MAX: usize = 16 << 20;

/// Returns `count` of the hits. Omits those without the vector. `path` is that of the stage.
pub(super) async fn select(
    execution: &mut Execution<'_>,
    diversity: &Diversity,
    path: &str,
    hits: Vec<Candidate>,
    count: usize,
) -> Result<Vec<Candidate>, Interruption> {
    let parts = shard::GetRequest { with_vectors: true, ..Default::default() };
    let hits: Vec<&Candidate> = hits.iter().collect();
    let mut with_vectors = Vec::with_capacity(hits.len());
    let mut value_count = 0;
    for hits in hits.chunks(records_per_call(execution.views.context.placement, true)) {
        let mut records = read_hits(execution, &parts, hits).await?;
        for hit in hits {
            let record = records.remove(&hit.key).map(|record| decode(&record)).transpose()?;
            let Some(vector) = record.and_then(|mut record| record.vectors.remove(&diversity.vector_name))
            else {
                continue;
            };
            value_count += vector.value_count();
            check_max(path, "components in the vectors of its input", VECTOR_VALUES_MAX, value_count)?;
            with_vectors.push((Candidate::clone(hit), vector));
        }
    }
    let diversity = diversity.clone();
    Ok(run_cancellable(move || diversity.select(with_vectors, count)).await?)
}
