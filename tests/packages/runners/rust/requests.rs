//! Converts the JSON of a step to arguments of the client. Supports only the fields that the cases use.

use std::collections::BTreeMap;

use flotilla_client::{
    Aggregation, CollectionSpec, Distance, Embedding, FieldType, Filter, Fusion, Highlight, IndexKind, Key,
    Patch, PayloadEdit, Record, RecordParts, Reranker, Scan, Search, SearchedField, Source, Stage, TextQuery,
    Value, VectorSpec, WriteMode,
};
use flotilla_proto::v1;
use serde_json::Value as Json;

/// Returns an empty text for an absent field.
pub fn text(json: &Json) -> &str {
    json.as_str().unwrap_or_default()
}

/// Returns 0 for an absent field.
pub fn number(json: &Json) -> u64 {
    json.as_u64().unwrap_or_default()
}

pub fn list<T>(json: &Json, convert: impl Fn(&Json) -> T) -> Vec<T> {
    json.as_array().into_iter().flatten().map(convert).collect()
}

pub fn map<T>(json: &Json, convert: impl Fn(&Json) -> T) -> BTreeMap<String, T> {
    json.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), convert(value))).collect()
}

pub fn key(json: &Json) -> Key {
    json.as_u64().map_or_else(|| text(json).into(), Key::Number)
}

fn value(json: &Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => {
            let integer = number.as_i64().map(Value::Int).or(number.as_u64().map(Value::Unsigned));
            integer.or(number.as_f64().map(Value::Float)).expect("a number")
        }
        Json::String(text) => Value::Text(text.clone()),
        Json::Array(_) => Value::List(list(json, value)),
        Json::Object(_) => Value::Map(map(json, value)),
    }
}

fn vector(json: &Json) -> Vec<f32> {
    serde_json::from_value(json.clone()).expect("a dense vector")
}

pub fn records(request: &Json) -> Vec<Record> {
    list(&request["records"], |record| Record {
        vectors: map(&record["vectors"], |values| vector(values).into()),
        payload: map(&record["payload"], value),
        version: number(&record["version"]),
        ..Record::new(key(&record["key"]))
    })
}

pub fn filter(request: &Json) -> Option<Filter> {
    request["filter"].as_str().map(|text| flotilla_client::filter::parse(text).expect("a valid filter"))
}

pub fn write_mode(request: &Json) -> WriteMode {
    let name = request["mode"].as_str().unwrap_or("upsert").to_uppercase();
    WriteMode::from_str_name(&format!("WRITE_MODE_{name}")).expect("a write mode")
}

pub fn edit(json: &Json) -> PayloadEdit {
    PayloadEdit { set: map(&json["set"], value), unset: list(&json["unset"], |path| text(path).to_owned()) }
}

pub fn patch(json: &Json) -> Patch {
    let [increment, add, remove] = ["increment", "add", "remove"].map(|name| map(&json[name], value));
    let updates = flotilla_client::ValueUpdates { increment, add, remove };
    Patch { edit: edit(json), updates, ..Patch::new(key(&json["key"])) }
}

pub fn parts(request: &Json) -> RecordParts {
    RecordParts { payload: request["with_payload"] == true, vectors: request["with_vectors"] == true }
}

pub fn scan(request: &Json) -> Scan {
    let scan = Scan::new().with(parts(request)).order_by(text(&request["order_by"]));
    let scan = scan.limit(number(&request["limit"]) as u32);
    match filter(request) {
        Some(filter) => scan.filter(filter),
        None => scan,
    }
}

pub fn aggregation(json: &Json) -> Aggregation {
    let field = text(&json["field"]);
    if json["metric"] == "sum" { Aggregation::sum(field) } else { Aggregation::terms(field) }
}

fn text_query(json: &Json) -> TextQuery {
    let query = TextQuery::in_fields(json["field"].as_str().map(SearchedField::new), text(&json["query"]));
    if json["syntax"] == true { query.syntax() } else { query }
}

pub fn search(request: &Json) -> Search {
    let by_vector = request.get("vector").map(vector).map(Search::new);
    let mut search = match (
        by_vector.or(request["near_text"].as_str().map(Search::near_text)),
        request.get("text").map(text_query),
    ) {
        (Some(nearest), Some(text)) => nearest.with_text(text, Fusion::default()),
        (Some(nearest), None) => nearest,
        (None, text) => Search::text(text.expect("a vector or a text")),
    };
    if let Some(filter) = filter(request) {
        search = search.filter(filter);
    }
    if let Some(limit) = request["limit"].as_u64() {
        search = search.limit(limit as u32);
    }
    if let Some(model) = request["rerank"]["model"].as_str() {
        search = search.rerank(Reranker::new(model));
    }
    if request.get("highlight").is_some() {
        search = search.highlight(Highlight::new());
    }
    if parts(request).payload { search.with_payload() } else { search }
}

pub fn stage(json: &Json) -> Stage {
    let stage = if let Some(fuse) = json.get("fuse") {
        Stage::distribution_fusion(list(&fuse["inputs"], stage))
    } else if let Some(nearest) = json["source"].get("nearest") {
        Stage::new(Source::nearest("", vector(&nearest["vector"])))
    } else {
        Stage::new(Source::text(text_query(&json["source"]["text"])))
    };
    stage.limit(number(&json["limit"]) as u32)
}

pub fn field_type(json: &Json) -> FieldType {
    FieldType::from_name(text(json)).expect("a field type")
}

pub fn spec(json: &Json) -> CollectionSpec {
    let mut embeddings = map(&json["vectors"], |vector| Embedding {
        model: text(&vector["embedding"]["model"]).to_owned(),
        fields: list(&vector["embedding"]["fields"], |path| text(path).to_owned()),
        ..Embedding::default()
    });
    embeddings.retain(|_, embedding| !embedding.model.is_empty());
    CollectionSpec {
        embeddings,
        name: text(&json["name"]).to_owned(),
        vectors: map(&json["vectors"], |vector| {
            VectorSpec::new(number(&vector["dims"]) as u32, Distance::Cosine, IndexKind::default())
        }),
        fields: map(&json["fields"], field_type),
        partitions: number(&json["partitions"]) as u32,
        ..CollectionSpec::default()
    }
}

pub fn schema(json: &Json) -> v1::CollectionSchema {
    let spec = flotilla_proto::convert::spec_to_wire(&spec(&json["spec"]));
    let slots = list(&json["slots"], |slot| number(slot) as u32);
    v1::CollectionSchema { spec: Some(spec), slots, ..Default::default() }
}

pub fn cut_partition(json: &Json) -> v1::DescribeCutRequest {
    v1::DescribeCutRequest {
        node: number(&json["node"]),
        cut: number(&json["cut"]),
        partition: number(&json["partition"]),
        base: json["base"].as_u64(),
        base_state: None,
    }
}

pub fn plan(json: &Json) -> v1::PlanRequest {
    let goal = v1::AddPartitions {
        collection: text(&json["add_partitions"]["collection"]).to_owned(),
        partitions: number(&json["add_partitions"]["partitions"]) as u32,
    };
    v1::PlanRequest { goal: Some(v1::plan_request::Goal::AddPartitions(goal)) }
}

pub fn sync_update(json: &Json) -> (v1::update_sync_request::Action, v1::TableSync) {
    let action = format!("ACTION_{}", text(&json["action"]).to_uppercase());
    let action = v1::update_sync_request::Action::from_str_name(&action).expect("an action");
    let sync = &json["sync"];
    let spec = sync.get("spec").map(|spec| v1::SyncSpec {
        source: text(&spec["source"]).to_owned(),
        slot: text(&spec["slot"]).to_owned(),
        tables: list(&spec["tables"], |table| v1::SyncTable {
            table: text(&table["table"]).to_owned(),
            collection: text(&table["collection"]).to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    });
    let name = text(&sync["name"]).to_owned();
    (action, v1::TableSync { name, spec, status: None, term: number(&sync["term"]) })
}
