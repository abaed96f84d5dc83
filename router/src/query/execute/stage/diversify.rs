//! The stage that selects hits that are not similar to each other.

use flotilla_model::query::Candidate;
use flotilla_model::query::diversify::Diversity;
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::shard;
use tonic::Status;

use crate::query::execute::execution::Execution;
use crate::query::execute::records::{decode, read_hits};
use crate::query::execute::views::Interruption;
use crate::records::read::records_per_call;

/// Returns `count` of the hits. Omits those without the vector.
pub(super) async fn select(
    execution: &mut Execution<'_>,
    diversity: &Diversity,
    hits: Vec<Candidate>,
    count: usize,
) -> Result<Vec<Candidate>, Interruption> {
    let parts = shard::GetRequest { with_vectors: true, ..Default::default() };
    let hits: Vec<&Candidate> = hits.iter().collect();
    let mut with_vectors = Vec::with_capacity(hits.len());
    let mut memory = Reservation::empty();
    for hits in hits.chunks(records_per_call(execution.views.context.placement, true)) {
        let mut records = read_hits(execution, &parts, hits).await?;
        for hit in hits {
            let record = records.remove(&hit.key).map(|record| decode(&record)).transpose()?;
            let Some(vector) = record.and_then(|mut record| record.vectors.remove(&diversity.vector_name))
            else {
                continue;
            };
            let vector = vector.pooled();
            memory.grow(size_of::<f32>() * vector.value_count()).map_err(Status::from)?;
            with_vectors.push((Candidate::clone(hit), vector));
        }
    }
    schedule::prepare(usize::MAX).await;
    Ok(diversity.select(with_vectors, count))
}
