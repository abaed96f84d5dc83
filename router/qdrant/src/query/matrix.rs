//! Distance matrices: the nearest points of each point in a random sample. All of them belong to the sample.

use flotilla_model::record::{Key, Vector};
use flotilla_proto::v1;
use serde::{Deserialize, Serialize};

use super::candidate::{Candidate, RecordReader};
use super::stage::is_one_of;
use super::vector_search::VectorSearch;
use crate::answer::Answer;
use crate::call::{NoMisnamedFilter, NoShardKey, RestCall};
use crate::failure::Failure;
use crate::filter::{FilterJson, has_vector, restricted};
use crate::ids::ShownId;

const SAMPLE_DEFAULT: usize = 10;
/// Maximum number of points in the sample. Each needs a search.
const SAMPLE_MAX: usize = 1_000;
const LIMIT_DEFAULT: usize = 3;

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
    nearest: Vec<Vec<Candidate>>,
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
    let request: MatrixRequest = call.json().await?;
    let (sample, limit) = (request.sample.unwrap_or(SAMPLE_DEFAULT), request.limit.unwrap_or(LIMIT_DEFAULT));
    if !(2..=SAMPLE_MAX).contains(&sample) {
        return Err(Failure::invalid(
            "sample",
            format!("value {sample} invalid, must be from 2 to {SAMPLE_MAX}"),
        ));
    }
    if limit == 0 {
        return Err(Failure::invalid("limit", "value 0 invalid, must be 1 or larger"));
    }
    let filter = request.filter.unwrap_or_default().convert(&collection)?;
    let using = request.using.unwrap_or_default();
    let search = VectorSearch::new(&collection, &using, None, None, None, None)?;
    let reader = RecordReader { backend: &call.backend, collection: &collection };
    let filter = restricted(filter, has_vector(search.field.stored.to_owned()));
    let sampled: Vec<Key> = reader.sample(filter, sample).await?.into_iter().map(|point| point.key).collect();
    let vectors = reader.vectors(search.field.stored, &sampled).await?;
    let (sample, vectors): (Vec<Key>, Vec<Vector>) = vectors.into_iter().unzip();
    let limit = limit.min(sample.len());
    let request = v1::SearchRequest {
        filter: Some(is_one_of(&sample)),
        exact: true,
        // Each point finds itself, too.
        limit: Some(u32::try_from(limit + 1).unwrap_or(u32::MAX)),
        ..search.request.clone()
    };
    let mut nearest = search.run_each(&call.backend, &request, &vectors).await?;
    for (point, nearest) in sample.iter().zip(&mut nearest) {
        nearest.retain(|other| other.key != *point);
        nearest.truncate(limit);
    }
    Ok(NearestPoints { sample, nearest })
}

impl NearestPoints {
    fn pairs(&self) -> ShownPairs<'_> {
        let mut pairs = Vec::new();
        for (point, nearest) in self.sample.iter().zip(&self.nearest) {
            for Candidate { key, score, .. } in nearest {
                pairs.push(ShownPair { a: ShownId(point), b: ShownId(key), score: *score });
            }
        }
        ShownPairs { pairs }
    }

    fn offsets(&self) -> ShownMatrix<'_> {
        let ids = self.sample.iter().map(ShownId).collect();
        let mut matrix = ShownMatrix { offsets_row: vec![], offsets_col: vec![], scores: vec![], ids };
        for (row, nearest) in self.nearest.iter().enumerate() {
            for other in nearest {
                if let Ok(column) = self.sample.binary_search(&other.key) {
                    matrix.offsets_row.push(row);
                    matrix.offsets_col.push(column);
                    matrix.scores.push(other.score);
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
        let point = |key: u64, score| Candidate { key: key.into(), score, version: 1 };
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
