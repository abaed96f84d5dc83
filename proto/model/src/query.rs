//! The query tree. Every API translates its requests to a [`Query`], and one executor in the router runs it.
//!
//! The leaves are [sources](Source), which find records in the collection. Every other [`Stage`] computes a
//! list of hits from the lists of its inputs. The submodules contain these computations as pure functions.

pub mod diversify;
pub mod examples;
pub mod formula;
pub mod fuse;
pub mod matches;
pub mod rerank;
pub mod similarity;
pub mod text;

use std::cmp::Ordering;
use std::sync::Arc;

use self::diversify::Diversity;
use self::examples::Examples;
use self::formula::Formula;
use self::fuse::{Fusion, FusionMethod};
use self::rerank::Reranker;
use self::text::TextQuery;
use crate::Violation;
use crate::filter::Filter;
use crate::group::GroupBy;
use crate::limits::{DIVERSIFIED_HITS_MAX, LIMIT_MAX, QUERY_HITS_MAX, RERANKED_HITS_MAX};
use crate::order::OrderBy;
use crate::record::{Key, Value, Vector};
use crate::schema::{CollectionSpec, VectorForm, VectorSpec};

/// A query that is valid for its collection.
#[derive(Debug)]
pub struct Query {
    /// The last stage. Its limit is the number of hits or groups in the result.
    pub root: Stage,
    /// The part of the last stage's hits to return.
    pub page: Page,
    /// The words to highlight; empty if the request has no highlights.
    pub highlighted: Vec<Text>,
    /// The input to correct, with a query of its words that allows edits.
    pub suggested: Option<(String, Text)>,
    /// For each aggregation that ignores a part of the filter, the last stage without this part.
    pub facet_roots: Vec<Stage>,
    /// Sentences about the parts of the request that the query ignores.
    pub warnings: Vec<String>,
    /// The dotted paths that the request names for its stages and groups, outside of filters.
    pub named_fields: Vec<String>,
}

/// The form of a result.
#[derive(Debug)]
pub enum Page {
    /// Single hits, after this number of skipped ones.
    Offset(usize),
    /// The best groups of hits.
    Groups(Grouping),
}

/// Groups of hits with the same value of a field.
#[derive(Debug)]
pub struct Grouping {
    /// Dotted path.
    pub field: String,
    /// Finds the groups of a record.
    pub by: GroupBy,
    /// Maximum number of hits in a group.
    pub size: usize,
    /// Number of groups to skip.
    pub offset: usize,
    /// Whether booleans and floats form no groups.
    pub only_texts_and_integers: bool,
}

/// A node of the tree. It returns at most `limit` hits, best first.
#[derive(Debug)]
pub struct Stage {
    /// The path of the stage in the request, for errors.
    pub path: String,
    /// The computation.
    pub operation: Operation,
    /// None for a source, one for [`Operation::Diversify`], and at least one otherwise.
    pub inputs: Vec<Stage>,
    /// The filters that each hit matches: first those of all later stages, then its own.
    pub filters: Vec<Arc<Filter>>,
    /// Maximum number of hits.
    pub limit: usize,
    /// Minimum score.
    pub threshold: Option<f32>,
}

/// The computation of a stage.
#[derive(Debug)]
pub enum Operation {
    /// Searches the collection.
    Source(Source),
    /// Searches only the hits of the inputs that match the filter.
    Rescore(Source, Option<Arc<Filter>>),
    /// Sorts all [matches] of the inputs, regardless of their limits.
    Sort(ScanOrder),
    /// Adds up the contributions of the inputs.
    Fuse(Fusion),
    /// Computes new scores.
    Formula(Arc<Formula>),
    /// Scores the texts of the hits with a model.
    Rerank(Reranker),
    /// Selects hits that differ from each other.
    Diversify(Diversity),
}

/// A way to score and order records.
#[derive(Debug)]
pub enum Source {
    /// By the distance to a vector.
    Nearest(VectorField, Vector),
    /// By the distance to the vector of this text, which the model of a derived vector computes.
    NearText(VectorField, String),
    /// By BM25.
    Text(Text),
    /// In the order of a field or of the keys. All records have the score 1.
    Scan(ScanOrder),
    /// By a random number that depends on this seed and on the key.
    Sample(u64),
    /// By the similarity to several examples.
    Examples(VectorField, Examples),
    /// Finds no records. Replaces a text without words.
    Nothing,
}

/// The searched vector of a collection.
#[derive(Clone, Debug)]
pub struct VectorField {
    /// Its name in the collection.
    pub name: String,
    /// Its definition.
    pub spec: VectorSpec,
    /// How thoroughly to search its index.
    pub effort: Effort,
    /// Whether it is a Euclidean multi-vector, and its distance is the root of the sum of the squared
    /// distances of its members.
    pub sums_squares: bool,
    /// The records that count for inverse document frequencies; `None`: all.
    pub statistics_filter: Option<Arc<Filter>>,
}

/// How thoroughly to search a vector index.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Effort {
    /// With these numbers of candidates.
    Candidates {
        /// Candidates of a graph, or lists of clusters; 0: by the target recall of the collection.
        ef: u32,
        /// Candidates to re-rank with the full vectors, per hit; `None`: the default of the quantization.
        oversampling: Option<f32>,
    },
    /// So that the search finds this share of the nearest records.
    TargetRecall(f32),
    /// Without the index.
    Exact,
}

/// The words of a full-text search.
#[derive(Clone, Debug, PartialEq)]
pub struct Text {
    /// The analyzed words.
    pub query: Arc<TextQuery>,
    /// The records that count for the statistics; `None`: all.
    pub statistics_filter: Option<Arc<Filter>>,
}

/// The order of a scan.
#[derive(Clone, Debug, Default)]
pub struct ScanOrder {
    /// Dotted path; empty: by key.
    pub field: String,
    /// Whether the greatest value is first.
    pub is_descending: bool,
    /// Values that precede this one in the order do not count.
    pub start: Option<Value>,
    /// The further fields of the order, each with its direction as in `is_descending`.
    pub then_by: Vec<(String, bool)>,
}

/// A hit of a stage, without its record.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    /// The record's key.
    pub key: Key,
    /// Larger is better.
    pub score: f64,
    /// The record's version in the searched view, or 0 if unknown.
    pub version: u64,
    /// The position of the record's partition in the collection.
    pub partition: usize,
}

impl Candidate {
    /// The order of hits: by descending score, then by key. Both zeros are equal.
    pub fn order(&self, other: &Candidate) -> Ordering {
        (other.score + 0.0).total_cmp(&(self.score + 0.0)).then_with(|| self.key.cmp(&other.key))
    }
}

impl Query {
    /// Creates a query. For groups, multiplies the limit of each input by the size of a group, as far as the
    /// limits allow.
    pub fn new(mut root: Stage, page: Page) -> Query {
        if let Page::Groups(grouping) = &page {
            let rerank_factor = (RERANKED_HITS_MAX / root.reranked_hits().max(1)).min(grouping.size);
            root.widen_inputs(grouping.size, rerank_factor, root.stage_count());
        }
        let (highlighted, suggested, facet_roots, warnings, named_fields) = Default::default();
        Query { root, page, highlighted, suggested, facet_roots, warnings, named_fields }
    }
}

impl Operation {
    /// Whether it ranks all hits of its inputs, in an order that does not depend on the number of requested
    /// hits.
    pub fn ranks_all_inputs(&self) -> bool {
        match self {
            Operation::Fuse(_) | Operation::Formula(_) | Operation::Rerank(_) => true,
            Operation::Source(_) | Operation::Rescore(..) | Operation::Sort(_) | Operation::Diversify(_) => {
                false
            }
        }
    }
}

impl ScanOrder {
    /// Whether it is the ascending order of keys. In each other order, the nodes return sort positions.
    pub fn is_by_key(&self) -> bool {
        self.field.is_empty() && !self.is_descending
    }

    /// Returns the dotted paths. An empty one means the key.
    pub fn fields(&self) -> impl Iterator<Item = &String> {
        self.then_by.iter().map(|(field, _)| field).chain([&self.field])
    }

    /// Checks the order against the collection. Returns `None` for the ascending order of keys.
    pub fn check(&self, spec: &CollectionSpec) -> Result<Option<OrderBy>, Violation> {
        if self.field.is_empty() && !self.then_by.is_empty() {
            return Err(Violation::new("then_by", "requires order_by"));
        }
        let Some(mut order) = OrderBy::of_scan(&self.field, self.is_descending, self.start.as_ref(), spec)?
        else {
            return Ok(None);
        };
        for (n, (field, descending)) in self.then_by.iter().enumerate() {
            order.then_by.push(if field.is_empty() {
                OrderBy::by_key(*descending)
            } else {
                OrderBy::new(field, *descending, spec).map_err(|violation| {
                    Violation::new(format!("then_by[{n}].field"), violation.description)
                })?
            });
        }
        Ok(Some(order))
    }
}

impl Grouping {
    /// Whether records with this value form a group.
    pub fn allows(&self, value: &Value) -> bool {
        !self.only_texts_and_integers || matches!(value, Value::Int(_) | Value::Unsigned(_) | Value::Text(_))
    }
}

impl Stage {
    /// Returns the name of the operation in an execution plan.
    pub fn kind(&self) -> &'static str {
        match &self.operation {
            Operation::Source(Source::Nearest(..) | Source::NearText(..)) => "nearest",
            Operation::Source(Source::Text(_) | Source::Nothing) => "text",
            Operation::Source(Source::Scan(_)) => "scan",
            Operation::Source(Source::Sample(_)) => "sample",
            Operation::Source(Source::Examples(..)) => "examples",
            Operation::Rescore(..) => "rescore",
            Operation::Sort(_) => "sort",
            Operation::Fuse(_) => "fuse",
            Operation::Formula(_) => "formula",
            Operation::Rerank(_) => "rerank",
            Operation::Diversify(_) => "diversify",
        }
    }

    /// Returns the source that scores the hits, if there is one.
    pub fn source(&self) -> Option<&Source> {
        match &self.operation {
            Operation::Source(source) | Operation::Rescore(source, _) => Some(source),
            _ => None,
        }
    }

    /// Calls `visit` with each source in the tree of this stage.
    pub fn visit_sources<'a>(&'a self, visit: &mut impl FnMut(&'a Source)) {
        self.source().into_iter().for_each(&mut *visit);
        self.inputs.iter().for_each(|input| input.visit_sources(visit));
    }

    /// Whether a source in its tree searches for words or for a sparse vector, which only some records match.
    pub fn has_words(&self) -> bool {
        let has_own = self
            .source()
            .is_some_and(|source| matches!(source, Source::Text(_) | Source::Nothing) || source.is_sparse());
        has_own || self.inputs.iter().any(Stage::has_words)
    }

    /// Adds a filter to this stage and to its inputs.
    pub fn add_filter(&mut self, filter: &Arc<Filter>) {
        self.insert_filter(self.filters.len(), filter);
    }

    fn insert_filter(&mut self, position: usize, filter: &Arc<Filter>) {
        self.filters.insert(position, filter.clone());
        self.inputs.iter_mut().for_each(|input| input.insert_filter(position, filter));
    }

    /// Returns the maximum number of hits that models rerank in the tree of this stage.
    pub fn reranked_hits(&self) -> usize {
        let reranks = matches!(self.operation, Operation::Rerank(_));
        self.inputs.iter().map(|input| input.reranked_hits() + if reranks { input.limit } else { 0 }).sum()
    }

    /// Whether the score reaches the threshold. It is rounded as in a response, so the score of a hit is a
    /// threshold that keeps it.
    pub fn accepts(&self, score: f64) -> bool {
        self.threshold.is_none_or(|threshold| score as f32 >= threshold)
    }

    /// Returns the number of stages in the tree of this one.
    pub fn stage_count(&self) -> usize {
        1 + self.inputs.iter().map(Stage::stage_count).sum::<usize>()
    }

    /// Returns how many lists contain each hit of an input. Weighted fusion scores the hits of all inputs in
    /// each of them.
    pub fn lists_per_hit(&self) -> usize {
        match &self.operation {
            Operation::Fuse(fusion) if fusion.method == FusionMethod::Weighted => self.inputs.len(),
            _ => 1,
        }
    }

    /// Returns the limit to which groups and later pages can raise that of an input, in a query with this
    /// number of stages.
    pub fn input_limit_max(&self, query_stages: usize) -> usize {
        let limit_max = if matches!(self.operation, Operation::Diversify(_)) {
            DIVERSIFIED_HITS_MAX
        } else {
            LIMIT_MAX as usize
        };
        limit_max.min(QUERY_HITS_MAX / query_stages / self.lists_per_hit())
    }

    fn widen_inputs(&mut self, factor: usize, rerank_factor: usize, query_stages: usize) {
        let own_factor = if matches!(self.operation, Operation::Rerank(_)) { rerank_factor } else { factor };
        let limit_max = self.input_limit_max(query_stages);
        for input in &mut self.inputs {
            input.limit = input.limit.max((input.limit * own_factor).min(limit_max));
            input.widen_inputs(factor, rerank_factor, query_stages);
        }
    }
}

impl Source {
    /// Returns the searched vector, if the scores are those of a search for a single vector.
    pub fn nearest_field(&self) -> Option<&VectorField> {
        match self {
            Source::Nearest(field, _) | Source::NearText(field, _) => Some(field),
            Source::Examples(field, examples) if examples.is_average() => Some(field),
            _ => None,
        }
    }

    fn is_sparse(&self) -> bool {
        self.nearest_field().is_some_and(|field| field.spec.form == VectorForm::Sparse)
    }

    /// Returns the keys of the examples, which are never hits.
    pub fn excluded(&self) -> Vec<Key> {
        match self {
            Source::Examples(_, examples) => examples.keys(),
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests;
