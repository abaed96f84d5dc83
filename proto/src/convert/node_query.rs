//! The search that a router asks a partition to run, and its message.

use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::fulltext::{QueryField, TermQuery};
use flotilla_model::limits::LIMIT_DEFAULT;
use flotilla_model::query::Effort;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::CollectionSpec;

use super::query::check_search_effort;
use super::record::{key_from_wire, key_to_wire, vector_from_wire, vector_to_wire};
use super::term_query::{term_query_from_wire, term_query_to_wire};
use crate::{shard, v1};

/// The usual size of a key, a clause or a field in a message, without its text, in bytes.
const ITEM_OVERHEAD_BYTES: usize = 36;

/// The parts of a search that are the same for all partitions, without its filters.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeQuery {
    /// Determines the order of the hits.
    pub ranking: Ranking,
    /// Only for a vector.
    pub effort: Effort,
    /// Whether the partition counts the statistics of the words or of the sparse vector.
    pub counts_locally: bool,
    /// Number of hits or groups. A node rejects 0.
    pub limit: u32,
    /// The minimum score of a hit.
    pub score_threshold: Option<f32>,
    /// Records to exclude.
    pub without: Vec<Key>,
    /// A dotted path; empty: no groups.
    pub group_by: String,
    /// Maximum number of hits in a group.
    pub group_size: u32,
    /// Whether the response contains the plan.
    pub explain: bool,
    /// The content of the response besides the hits.
    pub records: HitRecords,
}

/// The source of the scores of a [`NodeQuery`].
#[derive(Clone, Debug, PartialEq)]
pub enum Ranking {
    /// The distance from a vector.
    Nearest {
        /// The name of the searched vector.
        name: String,
        /// It can be the vector of a record.
        vector: Vector,
        /// See [`VectorField::sums_squares`](flotilla_model::query::VectorField::sums_squares).
        sums_squares: bool,
    },
    /// The BM25 score of these words.
    Terms(Arc<TermQuery>),
    /// A random order with this seed.
    Sample(u64),
}

/// The records that a node returns with its hits. The default selects none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HitRecords {
    /// Number of hits without records.
    pub offset: u32,
    /// The whole payload.
    pub with_payload: bool,
    /// All vectors.
    pub with_vectors: bool,
    /// Only these dotted paths of the payload. Overrides `with_payload`.
    pub fields: Vec<String>,
}

impl Default for NodeQuery {
    fn default() -> NodeQuery {
        NodeQuery {
            ranking: Ranking::Sample(0),
            effort: Effort::Candidates { ef: 0, oversampling: None },
            counts_locally: false,
            limit: 0,
            score_threshold: None,
            without: Vec::new(),
            group_by: String::new(),
            group_size: 0,
            explain: false,
            records: HitRecords::default(),
        }
    }
}

impl NodeQuery {
    /// Removes the query from a request, in either form, for a partition with this schema. Leaves the
    /// filters.
    ///
    /// # Errors
    /// If the message is invalid, or a searched field is not a text field of the schema.
    pub fn take(
        request: &mut shard::SearchRequest,
        spec: &CollectionSpec,
    ) -> Result<Arc<NodeQuery>, Violation> {
        let Some(shared) = request.shared_query.take() else {
            return NodeQuery::take_message(request, spec).map(Arc::new);
        };
        let mut query = shared.0;
        if let Ranking::Terms(terms) = &query.ranking {
            let decoded = || term_query_from_wire(term_query_to_wire(terms), spec);
            // The router has applied the limits, but it can have another version of the schema.
            let is_current = |field: &QueryField| spec.text_analyzer(&field.name) == Ok(&field.analyzer);
            if terms.fields.is_empty() || !terms.fields.iter().all(is_current) {
                let terms = Arc::new(decoded()?);
                Arc::make_mut(&mut query).ranking = Ranking::Terms(terms);
            } else {
                debug_assert_eq!(decoded().as_ref(), Ok(&**terms), "another process receives the same words");
            }
        }
        Ok(query)
    }

    fn take_message(
        request: &mut shard::SearchRequest,
        spec: &CollectionSpec,
    ) -> Result<NodeQuery, Violation> {
        let search = request.search.as_mut().ok_or_else(|| Violation::new("search", "is missing"))?;
        if search.recommend.is_some() {
            return Err(Violation::new("search.recommend", "is only supported by routers"));
        }
        let effort = check_search_effort(search)?;
        let ranking = match (request.terms.take(), search.sample_seed) {
            (Some(terms), _) => Ranking::Terms(Arc::new(term_query_from_wire(terms, spec)?)),
            (None, Some(seed)) => Ranking::Sample(seed),
            (None, None) => Ranking::Nearest {
                name: std::mem::take(&mut search.vector_name),
                vector: vector_from_wire("vector", search.vector.take())?,
                sums_squares: request.sums_squares,
            },
        };
        let without = request.without.drain(..).map(|key| key_from_wire("without", Some(key)));
        Ok(NodeQuery {
            ranking,
            effort,
            counts_locally: request.counts_locally,
            limit: search.limit.unwrap_or(LIMIT_DEFAULT),
            score_threshold: search.score_threshold,
            without: without.collect::<Result<_, _>>()?,
            group_by: std::mem::take(&mut search.group_by),
            group_size: search.group_size,
            explain: search.explain,
            records: HitRecords {
                offset: search.offset,
                with_payload: search.with_payload,
                with_vectors: search.with_vectors,
                fields: std::mem::take(&mut search.fields),
            },
        })
    }

    /// Sets the fields of a request that [`NodeQuery::take`] reads in another process.
    pub(super) fn write_message(self, request: &mut shard::SearchRequest) {
        let HitRecords { offset, with_payload, with_vectors, fields } = self.records;
        let search = request.search.insert(v1::SearchRequest {
            limit: Some(self.limit),
            score_threshold: self.score_threshold,
            group_by: self.group_by,
            group_size: self.group_size,
            explain: self.explain,
            offset,
            with_payload,
            with_vectors,
            fields,
            ..Default::default()
        });
        match self.effort {
            Effort::Candidates { ef, oversampling } => {
                search.ef = ef;
                search.oversampling = oversampling;
            }
            Effort::TargetRecall(share) => search.target_recall = Some(share),
            Effort::Exact => search.exact = true,
        }
        request.without = self.without.iter().map(key_to_wire).collect();
        request.counts_locally = self.counts_locally;
        match self.ranking {
            Ranking::Nearest { name, vector, sums_squares } => {
                search.vector_name = name;
                search.vector = Some(vector_to_wire(vector));
                request.sums_squares = sums_squares;
            }
            Ranking::Terms(terms) => request.terms = Some(term_query_to_wire(&terms)),
            Ranking::Sample(seed) => search.sample_seed = Some(seed),
        }
    }

    /// Returns about the size of its message, in bytes.
    pub fn message_bytes(&self) -> usize {
        let ranking = match &self.ranking {
            Ranking::Nearest { vector: Vector::Sparse(pairs), .. } => size_of_val(&pairs[..]),
            Ranking::Nearest { vector, .. } => size_of::<f32>() * vector.value_count(),
            Ranking::Terms(terms) => {
                let words = terms.patterns().flat_map(|pattern| &pattern.slots).flatten();
                let texts = words.map(|word| &word.text).chain(terms.fields.iter().map(|field| &field.name));
                texts.map(|text| text.len() + ITEM_OVERHEAD_BYTES).sum()
            }
            Ranking::Sample(_) => 0,
        };
        let key_bytes = |key: &Key| postcard::serialized_size(key).unwrap_or(0) + ITEM_OVERHEAD_BYTES;
        let names: usize = self.records.fields.iter().chain([&self.group_by]).map(String::len).sum();
        ITEM_OVERHEAD_BYTES + ranking + names + self.without.iter().map(key_bytes).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::{Analyzer, Language};
    use flotilla_model::schema::FieldType;
    use prost::Message as _;

    use super::*;
    use crate::convert::text_query_from_wire;
    use crate::shared_query::{EncodeShared as _, SharedQuery};

    fn schema(kind: FieldType) -> CollectionSpec {
        CollectionSpec { fields: [("t".to_owned(), kind)].into(), ..Default::default() }
    }

    fn words() -> Ranking {
        let text = v1::TextQuery { field: "t".into(), query: "slow disk".into(), ..Default::default() };
        Ranking::Terms(text_query_from_wire(&text, &schema(FieldType::TEXT), false).unwrap().terms)
    }

    /// Returns the requests that the node of this process and another one receive.
    fn both_forms(query: &Arc<NodeQuery>) -> [shard::SearchRequest; 2] {
        let local =
            shard::SearchRequest { shared_query: Some(SharedQuery(query.clone())), ..Default::default() };
        let mut sent = local.clone();
        sent.encode_shared();
        [local, shard::SearchRequest::decode(&sent.encode_to_vec()[..]).unwrap()]
    }

    #[test]
    fn local_node_shares_the_query_and_others_receive_an_equal_one() {
        let nearest = |vector, sums_squares| Ranking::Nearest { name: "v".into(), vector, sums_squares };
        let cases = [
            (nearest(Vector::Dense(vec![0.5; 64]), false), false, Effort::TargetRecall(0.9)),
            (nearest(Vector::Multi(vec![vec![0.5; 64]; 2]), true), false, Effort::Exact),
            (nearest(Vector::Sparse(vec![(3, 1.0)]), false), true, NodeQuery::default().effort),
            (words(), true, NodeQuery::default().effort),
            (words(), false, NodeQuery::default().effort),
            (Ranking::Sample(7), false, Effort::Candidates { ef: 9, oversampling: Some(2.0) }),
        ];
        for (ranking, counts_locally, effort) in cases {
            let query = Arc::new(NodeQuery {
                ranking,
                effort,
                counts_locally,
                limit: 4,
                score_threshold: Some(0.5),
                without: vec![Key::Number(1)],
                group_by: "g".into(),
                group_size: 2,
                explain: true,
                records: HitRecords {
                    offset: 3,
                    with_payload: true,
                    with_vectors: true,
                    fields: vec!["f".into()],
                },
            });
            let [mut local, mut received] = both_forms(&query);
            let ratio = query.message_bytes() as f64 / received.encoded_len() as f64;
            assert!((0.9..=3.0).contains(&ratio), "{ratio} for {query:?}");
            let spec = schema(FieldType::TEXT);
            assert!(Arc::ptr_eq(&NodeQuery::take(&mut local, &spec).unwrap(), &query));
            assert_eq!(NodeQuery::take(&mut received, &spec).unwrap(), query);
        }
    }

    #[test]
    fn both_forms_of_words_have_the_same_result_in_another_schema() {
        let query = Arc::new(NodeQuery { ranking: words(), ..Default::default() });
        for kind in [FieldType::Text(Analyzer::from(Language::English)), FieldType::Keyword] {
            let spec = schema(kind);
            let [local, received] =
                both_forms(&query).map(|mut request| NodeQuery::take(&mut request, &spec));
            assert_eq!(local, received);
            assert_ne!(local, Ok(query.clone()));
        }
    }
}
