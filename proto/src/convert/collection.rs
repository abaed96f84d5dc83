//! Collection descriptions.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::limits::PARTITIONS_DEFAULT;
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::record::Key;
use flotilla_model::schema::{
    CollectionSpec, Datatype, Distance, Hnsw, IndexKind, Lsh, PRESETS, Quantization, Strategy, TargetRecall,
    VectorForm, VectorSpec, check_delimiter,
};

use super::embedding::{embedding_to_wire, embeddings_from_wire};
use super::enums::WireEnum as _;
use super::fields::{
    WireFields, fields_from_wire, fields_to_wire, text_settings_from_wire, text_settings_to_wire,
};
use super::record::{key_from_wire, key_to_wire};
use crate::v1;

/// Converts a description and fills in all defaults. Call [`CollectionSpec::check`] to validate the result.
pub fn spec_from_wire(spec: v1::CollectionSpec) -> Result<CollectionSpec, Violation> {
    let idf_vectors =
        spec.vectors.iter().filter(|(_, params)| params.idf).map(|(name, _)| name.clone()).collect();
    let target_recalls = target_recalls_from_wire("spec.vectors", &spec.vectors)?;
    let embeddings = embeddings_from_wire(&spec.vectors);
    let mut vectors = BTreeMap::new();
    for (name, params) in spec.vectors {
        vectors.insert(name.clone(), vector_from_wire(&name, params)?);
    }
    let fields = WireFields { types: spec.fields, languages: spec.languages, analyzers: spec.analyzers };
    let fields = fields_from_wire("fields", fields).map_err(|error| error.with_prefix("spec"))?;
    let partitions = if spec.partitions == 0 { PARTITIONS_DEFAULT } else { spec.partitions };
    let splits = spec.split_points.into_iter().enumerate();
    let splits = splits.map(|(n, key)| key_from_wire(&format!("spec.split_points[{n}]"), Some(key)));
    let splits: Vec<Key> = splits.collect::<Result<_, _>>()?;
    let strategy = strategy_from_wire(spec.strategy, splits, &spec.shard_delimiter)?;
    Ok(CollectionSpec {
        name: spec.name,
        vectors,
        fields,
        partitions,
        strict: spec.strict,
        replication_factor: spec.replication_factor,
        strategy,
        lenient_fields: spec.lenient_fields.into_iter().collect(),
        idf_vectors,
        vector_slots: Vec::new(),
        target_recalls,
        text_settings: text_settings_from_wire(spec.text_settings)?,
        annotations: spec.annotations,
        embeddings,
    })
}

/// Returns the targets of the vectors that have one. `location` is the name of the vectors in the request.
pub(super) fn target_recalls_from_wire(
    location: &str,
    vectors: &BTreeMap<String, v1::VectorParams>,
) -> Result<BTreeMap<String, TargetRecall>, Violation> {
    let mut targets = BTreeMap::new();
    for (name, params) in vectors {
        if let Some(share) = params.target_recall {
            let field = format!("{location}[{name}].target_recall");
            targets.insert(name.clone(), TargetRecall::from_field(field, share)?);
        }
    }
    Ok(targets)
}

/// Converts the strategy. A delimiter selects the strategy `shard_key`, which requires one.
fn strategy_from_wire(strategy: i32, splits: Vec<Key>, delimiter: &str) -> Result<Strategy, Violation> {
    let invalid = |reason: String| Err(Violation::new("spec.shard_delimiter", reason));
    let Ok(requested) = v1::Strategy::try_from(strategy) else {
        return Err(Violation::new("spec.strategy", format!("{strategy} is not a strategy")));
    };
    if requested != v1::Strategy::Range && !splits.is_empty() {
        return Err(Violation::new("spec.split_points", "require strategy range"));
    }
    let mut delimiters = delimiter.chars();
    match (requested, delimiters.next(), delimiters.next()) {
        (v1::Strategy::Range, None, _) => Ok(Strategy::Range { splits }),
        (v1::Strategy::Range, ..) => {
            invalid("requires hashed keys and cannot be combined with strategy range".to_owned())
        }
        (v1::Strategy::ShardKey, None, _) => invalid("is missing: strategy shard_key requires it".to_owned()),
        (_, None, _) => Ok(Strategy::ConsistentHash),
        (_, Some(_), Some(_)) => invalid(format!("must be one printable ASCII character, got {delimiter:?}")),
        (_, Some(delimiter), None) => {
            check_delimiter(delimiter)?;
            match u8::try_from(delimiter) {
                Ok(delimiter) => Ok(Strategy::ShardKey { delimiter }),
                Err(_) => invalid(format!("must be one printable ASCII character, got {delimiter:?}")),
            }
        }
    }
}

pub(super) fn vector_from_wire(name: &str, params: v1::VectorParams) -> Result<VectorSpec, Violation> {
    let form = form_from_wire(name, &params)?;
    let distance =
        if params.distance == 0 { Some(form.distance()) } else { Distance::from_wire(params.distance) };
    let distance = distance.ok_or_else(|| unknown_option(name, "distance", "a distance", params.distance))?;
    let index = match v1::IndexKind::try_from(params.index) {
        Ok(v1::IndexKind::Unspecified)
            if !matches!(form.of_query(), VectorForm::Dense(_)) && params.hnsw.is_none() =>
        {
            IndexKind::Flat
        }
        Ok(v1::IndexKind::Hnsw | v1::IndexKind::Unspecified) => {
            let hnsw = hnsw_from_wire(name, params.hnsw.unwrap_or_default())?;
            match v1::Quantization::try_from(params.quantization) {
                Ok(v1::Quantization::Scalar | v1::Quantization::Unspecified) => {
                    IndexKind::Quantized(hnsw, Quantization::Scalar)
                }
                Ok(v1::Quantization::Binary) => IndexKind::Quantized(hnsw, Quantization::Binary),
                Ok(v1::Quantization::Product) => IndexKind::Quantized(hnsw, Quantization::Product),
                Ok(v1::Quantization::None) => IndexKind::Hnsw(hnsw),
                Err(_) => {
                    return Err(unknown_option(name, "quantization", "a quantization", params.quantization));
                }
            }
        }
        Ok(v1::IndexKind::Flat) => IndexKind::Flat,
        Ok(v1::IndexKind::Lsh) => {
            let given = params.lsh.unwrap_or_default();
            let default = Lsh::default();
            IndexKind::Lsh(Lsh {
                coarse: nonzero_or(given.coarse, default.coarse),
                fine: nonzero_or(given.fine, default.fine),
            })
        }
        Err(_) => return Err(unknown_option(name, "index", "an index kind", params.index)),
    };
    let mut spec = VectorSpec { dims: params.dims, distance, index, form };
    if !spec.has_codes()
        && let Some(hnsw) = index.hnsw()
    {
        spec.index = IndexKind::Hnsw(*hnsw);
    }
    Ok(spec)
}

fn form_from_wire(name: &str, params: &v1::VectorParams) -> Result<VectorForm, Violation> {
    let datatype = Datatype::from_wire(params.datatype)
        .ok_or_else(|| unknown_option(name, "datatype", "a datatype", params.datatype))?;
    match v1::VectorKind::try_from(params.kind) {
        Ok(v1::VectorKind::Dense | v1::VectorKind::Unspecified) => Ok(VectorForm::Dense(datatype)),
        Ok(v1::VectorKind::Passages) => Ok(VectorForm::Passages(datatype)),
        Ok(v1::VectorKind::Multi) => Ok(VectorForm::Multi(datatype)),
        Ok(v1::VectorKind::Sparse) if datatype == Datatype::F32 => Ok(VectorForm::Sparse),
        Ok(v1::VectorKind::Sparse) => Err(Violation::new(
            format!("spec.vectors[{name}].datatype"),
            format!("is {datatype}; sparse vectors require datatype f32"),
        )),
        Err(_) => Err(unknown_option(name, "kind", "a kind of vector", params.kind)),
    }
}

fn unknown_option(vector: &str, option: &str, expected: &str, number: i32) -> Violation {
    Violation::new(format!("spec.vectors[{vector}].{option}"), format!("{number} is not {expected}"))
}

fn hnsw_from_wire(name: &str, params: v1::HnswParams) -> Result<Hnsw, Violation> {
    let base = match params.preset.as_str() {
        "" => Hnsw::default(),
        preset => match PRESETS.iter().find(|(candidate, _)| *candidate == preset) {
            Some((_, hnsw)) => *hnsw,
            None => {
                let names: Vec<&str> = PRESETS.iter().map(|(name, _)| *name).collect();
                return Err(Violation::new(
                    format!("spec.vectors[{name}].hnsw.preset"),
                    format!("unknown preset `{preset}`; valid are {}", names.join(", ")),
                ));
            }
        },
    };
    Ok(Hnsw {
        m: nonzero_or(params.m, base.m),
        ef_construction: nonzero_or(params.ef_construction, base.ef_construction),
        ef_search: nonzero_or(params.ef_search, base.ef_search),
    })
}

/// Zero means that a number is not set on the wire.
fn nonzero_or(given: u32, preset: u32) -> u32 {
    if given == 0 { preset } else { given }
}

pub(super) fn vector_to_wire(v: &VectorSpec) -> v1::VectorParams {
    let kind = match v.form {
        // Only a new derived vector has no dimensions.
        VectorForm::Dense(_) if v.dims == 0 => v1::VectorKind::Unspecified,
        VectorForm::Dense(_) => v1::VectorKind::Dense,
        VectorForm::Passages(_) => v1::VectorKind::Passages,
        VectorForm::Sparse => v1::VectorKind::Sparse,
        VectorForm::Multi(_) => v1::VectorKind::Multi,
    };
    let (index, quantization) = match v.index {
        IndexKind::SERVER_DEFAULT => (v1::IndexKind::Unspecified, v1::Quantization::Unspecified),
        IndexKind::Flat => (v1::IndexKind::Flat, v1::Quantization::Unspecified),
        IndexKind::Lsh(_) => (v1::IndexKind::Lsh, v1::Quantization::Unspecified),
        IndexKind::Hnsw(_) => (v1::IndexKind::Hnsw, v1::Quantization::None),
        IndexKind::Quantized(_, Quantization::Scalar) => (v1::IndexKind::Hnsw, v1::Quantization::Scalar),
        IndexKind::Quantized(_, Quantization::Binary) => (v1::IndexKind::Hnsw, v1::Quantization::Binary),
        IndexKind::Quantized(_, Quantization::Product) => (v1::IndexKind::Hnsw, v1::Quantization::Product),
    };
    let hnsw = v.index.hnsw().filter(|_| v.index != IndexKind::SERVER_DEFAULT).map(|h| v1::HnswParams {
        preset: String::new(),
        m: h.m,
        ef_construction: h.ef_construction,
        ef_search: h.ef_search,
    });
    let lsh = match v.index {
        IndexKind::Lsh(lsh) => Some(v1::LshParams { coarse: lsh.coarse, fine: lsh.fine }),
        _ => None,
    };
    v1::VectorParams {
        dims: v.dims,
        lsh,
        distance: v.distance.into_wire(),
        index: index.into(),
        hnsw,
        quantization: quantization.into(),
        datatype: v.form.datatype().into_wire(),
        kind: kind.into(),
        ..Default::default()
    }
}

/// Converts a description to a message.
pub fn spec_to_wire(spec: &CollectionSpec) -> v1::CollectionSpec {
    let WireFields { types: fields, languages, analyzers } = fields_to_wire(&spec.fields);
    let vectors = spec.vectors.iter().map(|(name, vector)| {
        let idf = spec.idf_vectors.contains(name);
        let target_recall = spec.target_recalls.get(name).copied().map(f32::from);
        let embedding = spec.embeddings.get(name).cloned().map(embedding_to_wire);
        (name.clone(), v1::VectorParams { idf, target_recall, embedding, ..vector_to_wire(vector) })
    });
    v1::CollectionSpec {
        name: spec.name.clone(),
        vectors: vectors.collect(),
        lenient_fields: spec.lenient_fields.iter().cloned().collect(),
        fields,
        languages,
        analyzers,
        text_settings: text_settings_to_wire(&spec.text_settings),
        annotations: spec.annotations.clone(),
        partitions: spec.partitions,
        strict: spec.strict,
        replication_factor: spec.replication_factor,
        strategy: match spec.strategy {
            _ if spec.strategy == Strategy::SERVER_DEFAULT => v1::Strategy::Unspecified.into(),
            Strategy::ConsistentHash => v1::Strategy::ConsistentHash.into(),
            Strategy::Range { .. } => v1::Strategy::Range.into(),
            Strategy::ShardKey { .. } => v1::Strategy::ShardKey.into(),
        },
        split_points: match &spec.strategy {
            Strategy::ConsistentHash | Strategy::ShardKey { .. } => Vec::new(),
            Strategy::Range { splits } => splits.iter().map(key_to_wire).collect(),
        },
        shard_delimiter: match spec.strategy {
            _ if spec.strategy == Strategy::SERVER_DEFAULT => String::new(),
            Strategy::ShardKey { delimiter } => char::from(delimiter).to_string(),
            Strategy::ConsistentHash | Strategy::Range { .. } => String::new(),
        },
    }
}

/// Converts a collection to a message.
pub fn collection_to_wire(placement: &CollectionPlacement) -> v1::Collection {
    v1::Collection {
        spec: Some(spec_to_wire(&placement.spec)),
        id: placement.id.to_string(),
        epoch: placement.epoch.0,
        replicas: placement.replicas_min(),
    }
}

/// Returns the description, the id and the epoch of a collection.
pub fn collection_from_wire(
    collection: v1::Collection,
) -> Result<(CollectionSpec, flotilla_model::ids::CollectionId, flotilla_model::ids::Epoch), Violation> {
    let spec = collection.spec.ok_or_else(|| Violation::new("collection.spec", "is missing"))?;
    let id = collection
        .id
        .parse()
        .map_err(|_| Violation::new("collection.id", format!("`{}` is not an id", collection.id)))?;
    Ok((spec_from_wire(spec)?, id, flotilla_model::ids::Epoch(collection.epoch)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_survive_conversion() {
        let params = v1::VectorParams { dims: 8, ..Default::default() };
        let wire = v1::CollectionSpec {
            name: "c".into(),
            vectors: [("default".into(), params)].into(),
            fields: [("f".into(), v1::FieldType::Datetime.into())].into(),
            ..Default::default()
        };
        let spec = spec_from_wire(wire).unwrap();
        assert_eq!(spec.partitions, PARTITIONS_DEFAULT);
        assert_eq!(spec.vectors["default"].index, IndexKind::default());
        assert_eq!(spec_from_wire(spec_to_wire(&spec)), Ok(spec));
    }

    #[test]
    fn strategies_survive_conversion() {
        let strategies = [
            Strategy::ConsistentHash,
            Strategy::Range { splits: vec![5.into(), "k".into()] },
            Strategy::ShardKey { delimiter: b'/' },
            Strategy::ShardKey { delimiter: b' ' },
        ];
        for strategy in strategies {
            let spec = CollectionSpec { name: "c".into(), partitions: 1, strategy, ..Default::default() };
            assert_eq!(spec_from_wire(spec_to_wire(&spec)), Ok(spec));
        }
        let of = |strategy: v1::Strategy, delimiter: &str| {
            let strategy = strategy.into();
            let shard_delimiter = delimiter.to_owned();
            spec_from_wire(v1::CollectionSpec { strategy, shard_delimiter, ..Default::default() })
        };
        // The message omits a strategy that the server chooses.
        let strategy = Strategy::SERVER_DEFAULT;
        let wire = spec_to_wire(&CollectionSpec { name: "c".into(), strategy, ..Default::default() });
        assert_eq!((wire.strategy(), wire.shard_delimiter.as_str()), (v1::Strategy::Unspecified, ""));
        let by_slash = Strategy::ShardKey { delimiter: b'/' };
        for requested in [v1::Strategy::Unspecified, v1::Strategy::ConsistentHash, v1::Strategy::ShardKey] {
            assert_eq!(of(requested, "/").unwrap().strategy, by_slash);
            for invalid in ["//", "ß", "\n", "\u{7f}", "a/"] {
                let error = of(requested, invalid).unwrap_err().to_string();
                assert!(
                    error.starts_with("spec.shard_delimiter: must be one printable ASCII character"),
                    "{error}"
                );
            }
        }
        assert!(of(v1::Strategy::ShardKey, "").unwrap_err().to_string().contains("is missing"));
        assert!(
            of(v1::Strategy::Range, "/")
                .unwrap_err()
                .to_string()
                .contains("cannot be combined with strategy range")
        );
    }

    #[test]
    fn vector_forms_survive_conversion() {
        let spec = |params| {
            let vectors = [("v".into(), params)].into();
            spec_from_wire(v1::CollectionSpec { name: "c".into(), vectors, ..Default::default() })
        };
        let sparse = v1::VectorKind::Sparse.into();
        let multi = v1::VectorKind::Multi.into();
        let bit = v1::Datatype::Bit.into();
        let default = v1::VectorParams::default;
        let default_of = |dims| v1::VectorParams { dims, ..default() };
        for (params, distance, is_flat) in [
            (v1::VectorParams { kind: sparse, ..default() }, Distance::Dot, true),
            (v1::VectorParams { kind: multi, dims: 4, ..default() }, Distance::Cosine, true),
            (v1::VectorParams { kind: multi, dims: 4, datatype: bit, ..default() }, Distance::Hamming, true),
            (v1::VectorParams { dims: 4, datatype: bit, ..default() }, Distance::Hamming, false),
        ] {
            let spec = spec(params).unwrap();
            spec.check().unwrap();
            let vector = spec.vectors["v"];
            assert_eq!((vector.distance, vector.index == IndexKind::Flat), (distance, is_flat));
            assert_eq!(vector.index.quantization(), None);
            assert_eq!(spec_from_wire(spec_to_wire(&spec)), Ok(spec));
        }
        let graph = |kind, dims| {
            let index = v1::IndexKind::Hnsw.into();
            spec(v1::VectorParams { kind, dims, index, ..default() }).unwrap()
        };
        graph(multi, 4).check().unwrap();
        assert_eq!(graph(multi, 4).vectors["v"].index.quantization(), Some(Quantization::Scalar));
        assert!(graph(sparse, 0).check().unwrap_err().to_string().contains("has no graph"));
        // The message omits options that the server chooses.
        let vector = VectorSpec {
            dims: 4,
            index: IndexKind::SERVER_DEFAULT,
            ..spec(default_of(4)).unwrap().vectors["v"]
        };
        let requested =
            CollectionSpec { vectors: [("v".into(), vector)].into(), ..spec(default_of(4)).unwrap() };
        let wire = &spec_to_wire(&requested).vectors["v"];
        assert_eq!((wire.index, &wire.hnsw, wire.quantization), (0, &None, 0));
        let bits = spec(v1::VectorParams { kind: sparse, datatype: bit, ..default() });
        assert!(bits.unwrap_err().to_string().contains("sparse vectors require datatype f32"));
    }

    #[test]
    fn presets_fill_missing_parameters() {
        let params = v1::HnswParams { preset: "fast".into(), m: 12, ..Default::default() };
        assert_eq!(hnsw_from_wire("v", params), Ok(Hnsw { m: 12, ef_construction: 100, ef_search: 50 }));
        let params = v1::HnswParams { preset: "quick".into(), ..Default::default() };
        assert!(hnsw_from_wire("v", params).unwrap_err().description.contains("fast, balanced"));
    }
}
