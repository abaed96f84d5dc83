//! Test values of types with several spellings, and similar invalid values.

use flotilla_model::fulltext::{Analyzer, Language, NativeRules};
use flotilla_model::record::{Payload, Value};
use flotilla_model::schema::FieldType;
use proptest::prelude::*;
use proptest::sample::select;

const ENGLISH: NativeRules = NativeRules {
    language: Some(Language::English),
    ignores_accents: false,
    splits_identifiers: false,
    is_legacy: false,
};

/// The top-level fields of the test payloads. Paths such as `disks.name` also lead into the maps of other
/// fields.
pub(super) const TOP_LEVEL_FIELDS: &[(&str, FieldType)] = &[
    ("word", FieldType::Keyword),
    ("whole", FieldType::Integer),
    ("real", FieldType::Float),
    ("truth", FieldType::Bool),
    ("when", FieldType::Datetime),
    ("prose", FieldType::TEXT),
    ("id", FieldType::Uuid),
    ("at", FieldType::Geo),
    ("said", FieldType::Text(Analyzer::Native(ENGLISH))),
    ("other", FieldType::Keyword),
    ("more", FieldType::Integer),
    ("disks.name", FieldType::Keyword),
    ("disks.gb", FieldType::Integer),
    ("disks.at", FieldType::Geo),
    ("a.b.c", FieldType::Float),
];

/// Returns one of a few UUIDs, in one of several spellings.
pub(super) fn uuid() -> impl Strategy<Value = Value> {
    let id = select(vec![0, 1, 2, 0x0191_d2a4_7b3c_7def_8abc_0123_4567_89ab_u128, u128::MAX]);
    (id, 0..6).prop_map(|(id, form)| {
        let plain = format!("{id:032x}");
        let hyphened = [&plain[..8], &plain[8..12], &plain[12..16], &plain[16..20], &plain[20..]].join("-");
        Value::from(match form {
            0 => plain,
            1 => plain.to_uppercase(),
            2 => hyphened.to_uppercase(),
            3 => format!("{{{hyphened}}}"),
            4 => format!("URN:uuid:{hyphened}"),
            _ => hyphened,
        })
    })
}

/// Returns values that resemble a UUID but are invalid.
pub(super) fn invalid_uuid() -> impl Strategy<Value = Value> {
    let texts = vec![
        "",
        "0191d2a4",
        "{00000000-0000-0000-0000-000000000000",
        "0000000000000000000000000000000g",
        "urn:uuid:",
    ];
    prop_oneof![select(texts).prop_map(Value::from), Just(7.into()), Just(true.into())]
}

pub(super) fn degrees(max: i32) -> impl Strategy<Value = f64> {
    let edges = vec![f64::from(-max), f64::from(max), -0.0, 0.0, f64::from(max) - 1e-9];
    prop_oneof![
        3 => (-max..=max).prop_map(f64::from),
        1 => select(edges),
        1 => (-max * 10..=max * 10).prop_map(|tenth| f64::from(tenth) / 10.0),
    ]
}

fn pair(lat: f64, lon: f64, is_map: bool) -> Value {
    // Integers represent whole degrees.
    let number = |degrees: f64| {
        if degrees.fract() == 0.0 { Value::Int(degrees as i64) } else { Value::Float(degrees) }
    };
    if is_map {
        Value::Map(Payload::from([("lat".into(), number(lat)), ("lon".into(), number(lon))]))
    } else {
        Value::List(vec![number(lon), number(lat)])
    }
}

/// Returns points in both forms, including the poles and the 180th meridian.
pub(super) fn point() -> impl Strategy<Value = Value> {
    (degrees(90), degrees(180), any::<bool>()).prop_map(|(lat, lon, is_map)| pair(lat, lon, is_map))
}

/// Returns values that resemble a point but are invalid.
pub(super) fn invalid_point() -> impl Strategy<Value = Value> {
    let map = |lat: Value, lon: Value| Value::Map(Payload::from([("lat".into(), lat), ("lon".into(), lon)]));
    select(vec![
        map(91.into(), 0.into()),
        map(0.into(), (-180.5).into()),
        map("1".into(), 0.into()),
        map(Value::Null, 0.into()),
        Value::Map(Payload::from([("lat".into(), 1.into())])),
        Value::List(vec![0.into(), 91.into()]),
        Value::List(vec![0.into()]),
        Value::List(vec![0.into(), 1.into(), 2.into()]),
        Value::List(vec![0.into(), Value::Null]),
        7.into(),
        "0,0".into(),
    ])
}
