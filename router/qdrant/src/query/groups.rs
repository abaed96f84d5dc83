//! Queries with groups as their result: points with the same value of a field.
//!
//! Flotilla's search forms the groups of all points that are nearest to a vector. For other queries, the groups consist of the best points
//! of a longer result.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::group::{GroupBy, GroupKey, group_size};
use flotilla_model::limits::{BATCH_MAX, GROUP_SIZE_DEFAULT};
use flotilla_model::record::{Key, Value};
use flotilla_proto::convert::{decode_key, record_from_encoded, value_from_wire};
use flotilla_proto::{passed, v1};
use serde::{Deserialize, Serialize};

use super::candidate::{Candidate, RecordReader, selected_parts};
use super::stage::{Scoring, Stage};
use super::{QueryRequest, shown_hit, with_selected_parts};
use crate::answer::Answer;
use crate::backend::Backend;
use crate::failure::Failure;
use crate::ids::PointId;
use crate::payload::ShownValue;
use crate::selection::{Selection, ShownPoint, WithPayload, WithVectors};
use crate::target::TargetCollection;

/// Another collection, in which the value of each group is the id of a point.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum WithLookup {
    Collection(String),
    Parts {
        collection: String,
        with_payload: Option<WithPayload>,
        #[serde(alias = "with_vector")]
        with_vectors: Option<WithVectors>,
    },
}

/// The parameters of the groups.
struct Grouping {
    /// Dotted path.
    field: String,
    /// Maximum number of points in a group.
    size: u32,
}

/// The best points with the same value.
#[derive(Clone, Debug, PartialEq)]
struct PointGroup<T> {
    value: Value,
    points: Vec<T>,
}

#[derive(Serialize)]
struct ShownGroup<'a> {
    id: ShownValue<'a>,
    hits: Vec<ShownPoint<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lookup: Option<ShownPoint<'a>>,
}

/// Answers a query with `group_by`.
pub(super) async fn answer(
    backend: &Backend,
    collection: &TargetCollection,
    mut request: QueryRequest,
) -> Result<Answer, Failure> {
    let path = request.group_by.take().ok_or_else(|| Failure::bad_input("the request needs `group_by`"))?;
    let field = path
        .dotted()
        .ok_or_else(|| Failure::bad_input(format!("`group_by` does not support the path `{path}`")))?;
    let size = request.group_size.unwrap_or(GROUP_SIZE_DEFAULT);
    if size == 0 {
        return Err(Failure::invalid("group_size", "value 0 invalid, must be 1 or larger"));
    }
    let lookup = request.with_lookup.take();
    // Groups have no offset, as in Qdrant.
    request.offset = None;
    let (mut stage, selection) = request.into_stage(collection)?;
    let size =
        group_size(size, u32::try_from(stage.limit).unwrap_or(u32::MAX)).map_err(Failure::bad_input)?;
    stage.widen_prefetches(stage.limit);
    let grouping = Grouping { field, size };
    let groups = if stage.limit == 0 {
        Vec::new()
    } else if let Some(groups) = grouping.search_groups(backend, &stage, &selection).await? {
        groups
    } else {
        grouping.group_points(backend, stage, &selection).await?
    };
    let (records, lookup_selection) = match lookup {
        Some(lookup) => lookup.read(backend, &groups).await?,
        None => (BTreeMap::new(), selection.clone()),
    };
    let mut shown = Vec::with_capacity(groups.len());
    for PointGroup { value, points } in &groups {
        let record = group_id(value).and_then(|id| id.find_in(&records));
        shown.push(ShownGroup {
            id: ShownValue(value),
            hits: points.iter().map(|hit| shown_hit(hit, &selection)).collect::<Result<_, Failure>>()?,
            lookup: record.map(|record| lookup_selection.point(record)).transpose()?,
        });
    }
    Answer::json(&BTreeMap::from([("groups", shown)]))
}

/// Returns the point in another collection that belongs to a group.
fn group_id(value: &Value) -> Option<PointId> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok().map(PointId::from),
        Value::Unsigned(number) => Some((*number).into()),
        Value::Text(text) => Some(text.as_str().into()),
        _ => None,
    }
}

impl PointGroup<passed::Hit> {
    fn new(group: passed::HitGroup) -> Result<PointGroup<passed::Hit>, Failure> {
        let value = value_from_wire("groups.value", group.value.unwrap_or_default());
        Ok(PointGroup { value: value.map_err(Failure::internal)?, points: group.hits })
    }
}

impl WithLookup {
    /// Reads the points that belong to the groups, and returns them by key.
    async fn read(
        self,
        backend: &Backend,
        groups: &[PointGroup<passed::Hit>],
    ) -> Result<(BTreeMap<Key, Bytes>, Selection), Failure> {
        let (name, payload, vectors) = match self {
            WithLookup::Collection(name) => (name, None, None),
            WithLookup::Parts { collection, with_payload, with_vectors } => {
                (collection, with_payload, with_vectors)
            }
        };
        let collection = TargetCollection::open(backend, &name).await?;
        let selection = Selection::new(payload, vectors, true);
        let keys: Vec<Key> =
            groups.iter().filter_map(|group| group_id(&group.value)).map(|id| id.0).collect();
        let reader = RecordReader { backend, collection: &collection };
        let mut records = BTreeMap::new();
        for record in reader.records(&keys, &selected_parts(&selection)?).await? {
            records.insert(decode_key("record", &record).map_err(Failure::internal)?, record);
        }
        Ok((records, selection))
    }
}

/// Whether points with this value form a group. Clients reject groups of other values.
fn is_group_value(value: &Value) -> bool {
    matches!(value, Value::Int(_) | Value::Unsigned(_) | Value::Text(_))
}

impl Grouping {
    /// Lets Flotilla's search form the groups. Returns `None` if the query is no such search, or if a group has an invalid value.
    async fn search_groups(
        &self,
        backend: &Backend,
        stage: &Stage<'_>,
        selection: &Selection,
    ) -> Result<Option<Vec<PointGroup<passed::Hit>>>, Failure> {
        let Scoring::Nearest(search) = &stage.scoring else { return Ok(None) };
        let request = with_selected_parts(stage.search_request(backend, search).await?, selection)?;
        let request = v1::SearchRequest { group_by: self.field.clone(), group_size: self.size, ..request };
        let mut groups = backend.search(request).await?.groups;
        let hits = groups.iter_mut().flat_map(|group| &mut group.hits);
        hits.for_each(|hit| hit.score = search.field.convert_score(hit.score));
        let groups: Vec<_> = groups.into_iter().map(PointGroup::new).collect::<Result<_, Failure>>()?;
        Ok(groups.iter().all(|group| is_group_value(&group.value)).then_some(groups))
    }

    /// Forms groups of the best points of a query. Its limit is the number of groups.
    async fn group_points(
        &self,
        backend: &Backend,
        mut stage: Stage<'_>,
        selection: &Selection,
    ) -> Result<Vec<PointGroup<passed::Hit>>, Failure> {
        let mut collector = GroupCollector::new(stage.limit, self.size as usize);
        stage.extend_for_groups(self.size as usize);
        let reader = RecordReader { backend, collection: stage.collection };
        let group_by = GroupBy::new(&self.field, reader.collection).map_err(Failure::bad_input)?;
        let field_only = v1::GetRequest { fields: vec![self.field.clone()], ..Default::default() };
        for points in stage.run(backend).await?.chunks(BATCH_MAX) {
            let keys: Vec<Key> = points.iter().map(|point| point.key.clone()).collect();
            let mut values = BTreeMap::new();
            for record in reader.records(&keys, &field_only).await? {
                let record =
                    record_from_encoded(|| "record".to_owned(), &record).map_err(Failure::internal)?;
                values.insert(record.key, group_by.groups(&record.payload));
            }
            for point in points {
                collector.add(point, values.remove(&point.key).unwrap_or_default());
            }
            if collector.is_complete() {
                break;
            }
        }
        // A point can belong to several groups.
        let grouped = collector.groups.iter().flat_map(|group| &group.points);
        let grouped: BTreeMap<&Key, &Candidate> = grouped.map(|point| (&point.key, point)).collect();
        let (hits, _) = reader.hits(grouped.into_values().cloned().collect(), selection).await?;
        let mut hits_by_key = BTreeMap::new();
        for hit in hits {
            hits_by_key.insert(decode_key("record", &hit.record).map_err(Failure::internal)?, hit);
        }
        let with_hits = |PointGroup { value, points }: PointGroup<Candidate>| {
            let points = points.iter().filter_map(|point| hits_by_key.get(&point.key).cloned()).collect();
            PointGroup { value, points }
        };
        Ok(collector.groups.into_iter().map(with_hits).collect())
    }
}

/// Forms groups of points that are added in descending order.
struct GroupCollector {
    groups: Vec<PointGroup<Candidate>>,
    positions: BTreeMap<GroupKey, usize>,
    /// Maximum number of groups.
    count: usize,
    /// Maximum number of points in a group.
    size: usize,
}

impl GroupCollector {
    fn new(count: usize, size: usize) -> GroupCollector {
        GroupCollector { groups: Vec::new(), positions: BTreeMap::new(), count, size }
    }

    /// Adds a point to all of its groups.
    fn add(&mut self, point: &Candidate, values: BTreeMap<GroupKey, Value>) {
        for (key, value) in values.into_iter().filter(|(_, value)| is_group_value(value)) {
            match self.positions.get(&key) {
                Some(position) => {
                    let points = &mut self.groups[*position].points;
                    if points.len() < self.size {
                        points.push(point.clone());
                    }
                }
                None if self.groups.len() < self.count => {
                    self.positions.insert(key, self.groups.len());
                    self.groups.push(PointGroup { value, points: vec![point.clone()] });
                }
                None => {}
            }
        }
    }

    fn is_complete(&self) -> bool {
        self.groups.len() == self.count && self.groups.iter().all(|group| group.points.len() == self.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_points_determine_the_groups() {
        let mut collector = GroupCollector::new(2, 2);
        for (key, values) in [(1, &["a"][..]), (2, &["b", "a"]), (3, &["c"]), (4, &["a"]), (5, &[])] {
            assert!(!collector.is_complete());
            let point = Candidate { key: Key::Number(key), score: 1.0, version: key };
            let group = |value: &&str| (GroupKey::Text((*value).to_owned()), Value::from(*value));
            collector.add(&point, values.iter().map(group).collect());
        }
        let point = Candidate { key: Key::Number(6), score: 0.5, version: 6 };
        collector.add(&point, BTreeMap::from([(GroupKey::Text("b".to_owned()), Value::from("b"))]));
        assert!(collector.is_complete());
        let versions = |group: &PointGroup<Candidate>| -> Vec<u64> {
            group.points.iter().map(|point| point.version).collect()
        };
        assert_eq!(collector.groups.iter().map(versions).collect::<Vec<_>>(), [[1, 2], [2, 6]]);
    }

    #[test]
    fn groups_with_an_id_have_a_point() {
        let uuid = "3cfb3c22-acc7-468c-a6bc-ef9bcbaaa19b";
        for (value, expected) in [
            (Value::Int(7), Some(Key::Number(7))),
            (Value::Int(-7), None),
            (Value::from("7"), Some(Key::Number(7))),
            (Value::from(uuid.replace('-', "")), Some(Key::Text(uuid.to_owned()))),
            (Value::Bool(true), None),
        ] {
            assert_eq!(group_id(&value).map(|id| id.0.canonical()), expected);
        }
    }

    #[test]
    fn lookups_have_a_short_form() {
        let name = |json: &str| match serde_json::from_str(json).unwrap() {
            WithLookup::Collection(name) | WithLookup::Parts { collection: name, .. } => name,
        };
        assert_eq!(name("\"docs\""), "docs");
        assert_eq!(
            name("{\"collection\": \"docs\", \"with_payload\": [\"a\"], \"with_vectors\": false}"),
            "docs"
        );
    }
}
