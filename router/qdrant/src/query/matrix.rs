//! Distance matrices: the nearest points of each point in a random sample. All of them belong to the sample.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_model::limits::PARTITION_SEARCHES_MAX;
use flotilla_model::record::{Key, Vector};
use flotilla_proto::convert::{StageDraft, decode_key, key_to_wire, vector_to_wire};
use flotilla_proto::{passed, v1};
use flotilla_router::{QueryMessage, SearchMessage};
use serde::{Deserialize, Serialize};

use super::reader::RecordReader;
use super::stage::{ScoreForm, Stage};
use crate::answer::Answer;
use crate::call::{NoMisnamedFilter, NoShardKey, RestCall};
use crate::failure::{Failure, at_least, in_range};
use crate::filter::{FilterJson, restricted};
use crate::ids::ShownId;
use crate::metered::reserve;

const SAMPLE_DEFAULT: usize = 10;
/// Maximum number of points in the sample. Each needs a search.
const SAMPLE_MAX: usize = 1_000;
const LIMIT_DEFAULT: usize = 3;
/// The memory of a pair of points, without the texts of their ids.
const PAIR_BYTES: usize = 64;

#[derive(Debug, Deserialize)]
struct MatrixRequest {
    sample: Option<usize>,
    /// Number of nearest points for each point.
    limit: Option<usize>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "filters", alias = "query_filter")]
    _misnamed_filter: NoMisnamedFilter,
    using: Option<String>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// The nearest points of each point in a sample.
#[derive(Debug, Default, PartialEq)]
struct NearestPoints {
    /// The sample, by id.
    sample: Vec<Key>,
    /// For each point of the sample, the ids and scores of its nearest points.
    nearest: Vec<Vec<(Key, f32)>>,
}

#[derive(Serialize)]
struct ShownPair<'a> {
    a: ShownId<'a>,
    b: ShownId<'a>,
    score: f32,
}

/// The matrix as lists of rows, columns and values.
#[derive(Serialize)]
struct ShownMatrix<'a> {
    offsets_row: Vec<usize>,
    offsets_col: Vec<usize>,
    scores: Vec<f32>,
    ids: Vec<ShownId<'a>>,
}

#[derive(Serialize)]
struct ShownPairs<'a> {
    pairs: Vec<ShownPair<'a>>,
}

/// Returns the matrix as pairs of points.
pub(crate) async fn matrix_pairs(call: RestCall) -> Result<Answer, Failure> {
    Answer::json(&nearest_points(call).await?.pairs())
}

/// Returns the matrix as positions in the sample.
pub(crate) async fn matrix_offsets(call: RestCall) -> Result<Answer, Failure> {
    Answer::json(&nearest_points(call).await?.offsets())
}

async fn nearest_points(mut call: RestCall) -> Result<NearestPoints, Failure> {
    let collection = call.collection().await?;
    let request: MatrixRequest = call.body().await?.parse()?;
    let sample = in_range("sample", request.sample.unwrap_or(SAMPLE_DEFAULT), 2, SAMPLE_MAX)?;
    let limit = at_least("limit", request.limit.unwrap_or(LIMIT_DEFAULT), 1)?;
    call.admit_read(&collection, request.filter.as_ref(), Some(limit.saturating_mul(sample)))?;
    let filter = request.filter.unwrap_or_default().convert(&collection)?;
    let using = request.using.unwrap_or_default();
    let field = collection.vector(&using)?;
    let search = v1::SearchRequest { collection: collection.name.clone(), ..Default::default() };
    let filter = restricted(filter, Filter::HasVector(field.stored.to_owned()));
    let options = v1::SearchRequest {
        limit: Some(sample as u32),
        sample_seed: Some(RandomState::new().hash_one(sample)),
        ..search.clone()
    };
    let sample_search = SearchMessage { filter, ..options.into() };
    let sampled: Vec<Key> =
        call.backend.search(sample_search).await?.hits.iter().map(key_of).collect::<Result<_, _>>()?;
    let reader = RecordReader { backend: &call.backend, collection: &collection };
    let (sample, vectors): (Vec<Key>, Vec<Vector>) =
        reader.vectors(field.stored, &sampled).await?.into_iter().unzip();
    if sample.len() < 2 {
        // Without pairs, Qdrant also returns no ids.
        return Ok(NearestPoints { sample: Vec::new(), nearest: Vec::new() });
    }
    reserve(vectors.iter().map(Vector::value_count).sum::<usize>() * size_of::<f32>());
    let limit = limit.min(sample.len());
    let search = v1::SearchRequest {
        vector_name: field.stored.to_owned(),
        exact: true,
        // Each point finds itself, too.
        limit: Some(limit as u32 + 1),
        ..search
    };
    let in_sample = Some(Arc::new(Filter::Keys(sample.clone())));
    let mut nearest = Vec::with_capacity(sample.len());
    for vectors in vectors.chunks(PARTITION_SEARCHES_MAX) {
        let searches = vectors.iter().zip(&sample[nearest.len()..]).map(|(vector, key)| {
            if field.spec.check_direction("vector", vector).is_ok() {
                return v1::SearchRequest { vector: Some(vector_to_wire(vector.clone())), ..search.clone() };
            }
            // Flotilla searches for such a vector only by the key of its record.
            let positive = vec![v1::Example { kind: Some(v1::example::Kind::Key(key_to_wire(key))) }];
            v1::SearchRequest {
                recommend: Some(v1::Recommend { positive, ..Default::default() }),
                ..search.clone()
            }
        });
        let searches = searches.map(|options| SearchMessage { filter: in_sample.clone(), ..options.into() });
        let responses = if field.spec.can_sum_squares() {
            let mut responses = Vec::with_capacity(vectors.len());
            for search in searches {
                responses.push(call.backend.query(with_summed_squares(search)).await?);
            }
            responses
        } else {
            call.backend.search_batch(searches.collect()).await?.responses
        };
        for response in responses {
            meter::charge(100 * response.hits.len());
            reserve(response.hits.iter().map(|hit| PAIR_BYTES + hit.record.len()).sum());
            let mut others = Vec::with_capacity(response.hits.len());
            for hit in &response.hits {
                others.push((key_of(hit)?, ScoreForm::of(field).convert(hit.score)));
            }
            others.retain(|(key, _)| *key != sample[nearest.len()]);
            others.truncate(limit);
            nearest.push(others);
        }
    }
    Ok(NearestPoints { sample, nearest })
}

/// Converts an exact search to a query, which can compare Euclidean multivectors as Qdrant does.
fn with_summed_squares(search: SearchMessage) -> QueryMessage {
    let v1::SearchRequest { collection, vector_name, vector, limit, .. } = *search.options;
    let effort = Some(v1::Effort { kind: Some(v1::effort::Kind::Exact(true)) });
    let source = Stage::source(
        v1::source::Kind::Nearest(v1::Nearest { vector_name, vector, effort, text: String::new() }),
        ScoreForm::Same,
    );
    let stage = Some(StageDraft { filter: search.filter, limit, ..source.draft });
    QueryMessage { options: v1::QueryRequest { collection, sum_squares: true, ..Default::default() }, stage }
}

fn key_of(hit: &passed::Hit) -> Result<Key, Failure> {
    decode_key("record", &hit.record).map_err(Failure::internal)
}

impl NearestPoints {
    fn pairs(&self) -> ShownPairs<'_> {
        let mut pairs = Vec::new();
        for (point, nearest) in self.sample.iter().zip(&self.nearest) {
            meter::charge(10 * nearest.len());
            for (key, score) in nearest {
                pairs.push(ShownPair { a: ShownId(point), b: ShownId(key), score: *score });
            }
        }
        ShownPairs { pairs }
    }

    fn offsets(&self) -> ShownMatrix<'_> {
        let ids = self.sample.iter().map(ShownId).collect();
        let mut matrix = ShownMatrix { offsets_row: vec![], offsets_col: vec![], scores: vec![], ids };
        for (row, nearest) in self.nearest.iter().enumerate() {
            meter::charge(50 * nearest.len());
            for (key, score) in nearest {
                if let Ok(column) = self.sample.binary_search(key) {
                    matrix.offsets_row.push(row);
                    matrix.offsets_col.push(column);
                    matrix.scores.push(*score);
                }
            }
        }
        matrix
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_forms_contain_the_nearest_points() {
        let point = |key: u64, score| (Key::from(key), score);
        let points = NearestPoints {
            sample: vec![1.into(), 3.into(), "a".into()],
            nearest: vec![vec![point(3, 0.5)], vec![point(1, 0.5)], vec![point(1, 0.25), point(3, 0.125)]],
        };
        let pair = |a: serde_json::Value, b: u64, score: f64| json!({"a": a, "b": b, "score": score});
        let pairs = [
            pair(json!(1), 3, 0.5),
            pair(json!(3), 1, 0.5),
            pair(json!("a"), 1, 0.25),
            pair(json!("a"), 3, 0.125),
        ];
        assert_eq!(serde_json::to_value(points.pairs()).unwrap(), json!({"pairs": pairs}));
        let offsets = json!({
            "offsets_row": [0, 1, 2, 2], "offsets_col": [1, 0, 0, 1], "scores": [0.5, 0.5, 0.25, 0.125], "ids": [1, 3, "a"],
        });
        assert_eq!(serde_json::to_value(points.offsets()).unwrap(), offsets);
        assert_eq!(serde_json::to_value(NearestPoints::default().pairs()).unwrap(), json!({"pairs": []}));
    }
}
