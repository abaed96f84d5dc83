//! Several searches in one pass over the segments. Each has the same result and plan as alone, unless a GPU
//! replaces its index search by an exact scan.

use flotilla_index::Device;
use flotilla_model::schema::CollectionSpec;
use flotilla_storage::{Fault, Method, NearestQuery, SegmentView};

use super::device_scan::scan_together;
use super::plan::SegmentPlan;
use super::{PartitionSearch, RoundFilter, RunningRound, SearchResult, SearchRound, execute, layers};

/// Returns the result of [`search`](crate::search) for each of `searches`. All of them search a segment
/// before any searches the next one, exact scans are one matrix product, and the graph searches without a
/// filter overlap their memory accesses. Searches with groups, local statistics or layers run alone. The call
/// may wait for `device`.
///
/// # Errors
/// As for a single search. The first error ends all searches.
pub fn search_batch(
    segments: &[&dyn SegmentView],
    spec: &CollectionSpec,
    searches: &[&PartitionSearch],
    device: &dyn Device,
) -> Result<Vec<SearchResult>, Fault> {
    let filters =
        searches.iter().map(|search| Some(RoundFilter::new(search.filter.as_ref()?, segments.len())));
    let filters: Vec<Option<RoundFilter<'_>>> = filters.collect();
    let rounds = searches.iter().zip(&filters).map(|(search, filter)| {
        let round = (search.is_one_pass() && !layers::are_needed(segments, search))
            .then(|| SearchRound::new(search, filter.as_ref()))?;
        RunningRound::start(segments, spec, round)
    });
    let mut rounds: Vec<Option<RunningRound<'_>>> = rounds.collect();
    scan_together(&mut Vec::from_iter(rounds.iter_mut().flatten()), segments, device)?;
    rounds.iter_mut().flatten().try_for_each(|running| running.search_clusters(segments))?;
    for (number, segment) in segments.iter().enumerate() {
        let unanswered = rounds.iter_mut().flatten().filter(|running| !running.is_searched(number));
        search_segment(number, *segment, unanswered.collect())?;
    }
    let results = rounds.into_iter().zip(searches).map(|(round, search)| match round {
        Some(round) => round.finish(segments),
        None => super::search(segments, spec, search),
    });
    results.collect()
}

/// Adds the hits of the segment at position `number` to all rounds.
fn search_segment(
    number: usize,
    segment: &dyn SegmentView,
    rounds: Vec<&mut RunningRound<'_>>,
) -> Result<(), Fault> {
    let requests: Vec<Option<NearestQuery<'_>>> = rounds
        .iter()
        .map(|running| execute::graph_request(segment, &running.round, &running.query))
        .collect();
    let methods: Vec<Option<Method>> =
        requests.iter().map(|request| Some(request.as_ref()?.method)).collect();
    let requests: Vec<NearestQuery<'_>> = requests.into_iter().flatten().collect();
    let mut results = segment.nearest_batch(&requests)?.into_iter();
    for (running, method) in rounds.into_iter().zip(methods) {
        let hits_min = running.round.limit_in(segment).min(segment.live() as usize);
        match (method, method.and_then(|_| results.next())) {
            (Some(Method::Graph { ef }), Some((found, stats))) if found.len() >= hits_min => {
                running.reports[number].steps.push(SegmentPlan::Graph { ef });
                running.reports[number].distances += stats.distances;
                running.reports[number].visited += stats.visited;
                running.merge.add(number, found);
            }
            // This includes graph searches with too few hits, which must be repeated exactly.
            _ => running.search_segment(number, segment)?,
        }
    }
    Ok(())
}
