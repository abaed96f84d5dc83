//! Queries with groups as their result: points with the same value of a field.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::filter::Filter;
use flotilla_model::group::group_size;
use flotilla_model::limits::GROUP_SIZE_DEFAULT;
use flotilla_model::record::{Key, Value};
use flotilla_proto::convert::{decode_key, value_from_wire};
use flotilla_proto::{passed, v1};
use serde::Serialize;

use super::admission::admit;
use super::document_examples::embed_documents;
use super::plan::run_query;
use super::reader::RecordReader;
use super::request::{QueryRequest, WithLookup, check_lookups};
use super::stage::{ScoreForm, Stage};
use crate::answer::Answer;
use crate::backend::Backend;
use crate::call::RestCall;
use crate::failure::{Failure, at_least};
use crate::filter::restricted;
use crate::ids::PointId;
use crate::maps::inserted;
use crate::payload::ShownValue;
use crate::selection::{Selection, ShownGroup};
use crate::target::TargetCollection;

/// Maximum number of further queries for the points of incomplete groups.
const REFILLS_MAX: usize = 5;

#[derive(Serialize)]
struct ShownGroups<'a> {
    groups: Vec<ShownGroup<'a>>,
}

/// Answers a query with `group_by`.
pub(super) async fn answer(
    call: &RestCall,
    collection: &TargetCollection,
    mut request: QueryRequest,
) -> Result<Answer, Failure> {
    admit(call, collection, std::slice::from_ref(&request)).await?;
    let path = request.group_by.take().ok_or_else(|| Failure::bad_input("the request needs `group_by`"))?;
    let field = path
        .dotted()
        .ok_or_else(|| Failure::bad_input(format!("`group_by` does not support the path `{path}`")))?;
    let size = at_least("group_size", request.group_size.unwrap_or(GROUP_SIZE_DEFAULT), 1)?;
    check_lookups(&call.backend, std::slice::from_ref(&request)).await?;
    embed_documents(call, collection, std::slice::from_mut(&mut request)).await?;
    let lookup = request.with_lookup.take();
    // Groups have no offset, as in Qdrant.
    request.offset = None;
    let (stage, selection) = request.translate(collection)?;
    let scores = stage.scores;
    let limit = stage.draft.limit.unwrap_or(0);
    let size = group_size(size, limit).map_err(Failure::bad_input)?;
    // Clients reject groups of other values.
    let grouping = v1::Grouping { field, size, only_texts_and_integers: true, offset: 0 };
    let reader = RecordReader { backend: &call.backend, collection };
    let mut groups =
        if limit == 0 { Vec::new() } else { best_groups(reader, stage, grouping, &selection).await? };
    let mut values = Vec::with_capacity(groups.len());
    for group in &mut groups {
        meter::charge(100);
        scores.convert_hits(&mut group.hits);
        values.push(
            value_from_wire("groups.value", group.value.take().unwrap_or_default())
                .map_err(Failure::internal)?,
        );
    }
    let (records, lookup_selection) = match lookup {
        Some(lookup) => lookup.read(&call.backend, &values).await?,
        None => (BTreeMap::new(), selection.clone()),
    };
    let mut shown = Vec::with_capacity(groups.len());
    for (value, group) in values.iter().zip(&groups) {
        let record = group_id(value).and_then(|id| id.find_in(&records));
        shown.push(ShownGroup {
            id: ShownValue(value),
            hits: group.hits.iter().map(|hit| selection.hit(hit)).collect::<Result<_, Failure>>()?,
            lookup: record.map(|record| lookup_selection.point(record)).transpose()?,
        });
    }
    match call.messages {
        Some(encoder) => Ok(Answer::Whole((encoder.groups)(shown))),
        None => Answer::json(&ShownGroups { groups: shown }),
    }
}

/// Returns the groups. Like Qdrant, repeats the prefetches of a search within the groups that they did not
/// fill.
async fn best_groups(
    reader: RecordReader<'_>,
    stage: Stage<'_>,
    grouping: v1::Grouping,
    selection: &Selection,
) -> Result<Vec<passed::HitGroup>, Failure> {
    let page = v1::query_request::Page::Group(grouping.clone());
    // The scores of a fusion depend on the other candidates, so those of two queries are not comparable.
    let is_rescore = matches!(stage.draft.kind, Some(v1::query_stage::Kind::Rescore(_)));
    if !is_rescore || matches!(stage.scores, ScoreForm::Constant(_)) {
        return Ok(run_query(reader, stage, page, selection).await?.groups);
    }
    let mut groups = run_query(reader, stage.clone(), page.clone(), selection).await?.groups;
    let mut previous_count = usize::MAX;
    for _ in 0..REFILLS_MAX {
        let incomplete = groups.iter_mut().filter(|group| group.hits.len() < grouping.size as usize);
        let mut incomplete: BTreeMap<_, _> = inserted(incomplete.map(|group| (encoded_value(group), group)));
        if incomplete.is_empty() || incomplete.len() == previous_count {
            break;
        }
        previous_count = incomplete.len();
        let values = incomplete.values().filter_map(|group| value_from_wire("", group.value.clone()?).ok());
        let in_groups = Filter::In(grouping.field.clone(), values.collect());
        let mut refill = stage.clone();
        refill.draft.filter = restricted(refill.draft.filter, in_groups);
        for found in run_query(reader, refill, page.clone(), selection).await?.groups {
            if let Some(group) = incomplete.remove(&encoded_value(&found))
                && found.hits.len() > group.hits.len()
            {
                *group = found;
            }
        }
    }
    let best_score = |group: &passed::HitGroup| group.hits.first().map_or(f32::MIN, |hit| hit.score);
    groups.sort_by(|group, other| best_score(other).total_cmp(&best_score(group)));
    Ok(groups)
}

fn encoded_value(group: &passed::HitGroup) -> Option<Vec<u8>> {
    group.value.as_ref().map(prost::Message::encode_to_vec)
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

impl WithLookup {
    /// Reads the points that belong to the groups, and returns them by key.
    async fn read(
        self,
        backend: &Backend,
        values: &[Value],
    ) -> Result<(BTreeMap<Key, Bytes>, Selection), Failure> {
        let (name, payload, vectors) = match self {
            WithLookup::Collection(name) => (name, None, None),
            WithLookup::Parts { collection, with_payload, with_vectors } => {
                (collection, with_payload, with_vectors)
            }
        };
        let collection = TargetCollection::open_lookup(backend, &name).await?;
        let selection = Selection::new(payload, vectors, true).in_collection(&collection)?;
        let keys: Vec<Key> = values.iter().filter_map(group_id).map(|id| id.0).collect();
        let reader = RecordReader { backend, collection: &collection };
        let (with_payload, fields) = selection.payload_request()?;
        let parts = v1::GetRequest {
            with_payload,
            fields,
            with_vectors: selection.needs_vectors(),
            ..Default::default()
        };
        let mut records = BTreeMap::new();
        for record in reader.records(&keys, &parts).await? {
            records.insert(decode_key("record", &record).map_err(Failure::internal)?, record);
        }
        Ok((records, selection))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
