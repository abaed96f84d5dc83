use flotilla_model::fulltext::Language;
use flotilla_model::schema::{Datatype, Distance, VectorForm};

use flotilla_proto::v1::CollectionStatus;

use super::describe::{description, document, format_index_progress};
use super::*;

#[test]
fn shard_delimiter_is_parsed_and_shown() {
    assert_eq!(parse_delimiter("/"), Ok(b'/'));
    for invalid in ["", "//", "ß", "\n"] {
        parse_delimiter(invalid).unwrap_err();
    }
    let strategy = Strategy::ShardKey { delimiter: b'/' };
    let spec = CollectionSpec { name: "files".into(), strategy, ..Default::default() };
    let status = CollectionStatus::default();
    let text = description(&spec, 1, &status);
    assert!(text.contains("1024 by the hash of the key up to the first `/`"), "{text}");
    assert!(text.contains("partitions            0 (by default 1;"), "{text}");
    assert!(text.contains("replicas              1: the data exists on one node only"), "{text}");
    let json = document(&spec, 3, &status);
    assert_eq!((&json["strategy"], &json["shard_delimiter"]), (&json!("shard_key"), &json!("/")));
    assert_eq!(json["replicas"], 3);
    let json = document(&CollectionSpec::default(), 3, &status);
    assert_eq!((&json["strategy"], &json["shard_delimiter"]), (&json!("consistent_hash"), &json!(null)));
}

#[test]
fn index_is_complete_only_without_pending_vectors() {
    assert_eq!(format_index_progress(1.0, 0, Some(0)), "100.0 %");
    assert_eq!(format_index_progress(0.999_99, 3, Some(1_500)), "99.9 %, 3 vectors pending, about 2 s left");
    assert_eq!(format_index_progress(1.0, 1, None), "99.9 %, 1 vector pending, remaining time unknown");
    assert_eq!(format_index_progress(0.25, 0, Some(0)), "25.0 %");
}

#[test]
fn vector_and_field_arguments_are_parsed() {
    let (name, vector) = parse_vector("default:384").unwrap();
    assert_eq!((name.as_str(), vector.dims, vector.distance), ("default", 384, Distance::Cosine));
    let (_, vector) = parse_vector("image:512:dot:flat").unwrap();
    assert_eq!((vector.distance, vector.index), (Distance::Dot, IndexKind::Flat));
    let (_, vector) = parse_vector("hash:256/bit").unwrap();
    assert_eq!((vector.form, vector.distance), (VectorForm::Dense(Datatype::Bit), Distance::Hamming));
    let (_, vector) = parse_vector("small:96/i8:manhattan").unwrap();
    assert_eq!((vector.form, vector.distance), (VectorForm::Dense(Datatype::I8), Distance::Manhattan));
    let (_, vector) = parse_vector("words:sparse").unwrap();
    assert_eq!((vector.form, vector.dims, vector.index), (VectorForm::Sparse, 0, IndexKind::Flat));
    let (_, vector) = parse_vector("tokens:128/f16/multi:dot").unwrap();
    assert_eq!((vector.form, vector.distance), (VectorForm::Multi(Datatype::F16), Distance::Dot));
    for invalid in ["default", "a:x", "a:3/f8", "a:multi", "a:1:near", "a:1:dot:annoy", "a:1:dot:fast:more"] {
        parse_vector(invalid).unwrap_err();
    }
    assert_eq!(parse_declaration("a.b:datetime"), Ok(("a.b".to_owned(), FieldType::Datetime)));
    assert_eq!(parse_declaration("a:text"), Ok(("a".to_owned(), FieldType::TEXT)));
    assert_eq!(parse_declaration("a:text:english"), Ok(("a".to_owned(), FieldType::text(Language::English))));
    assert_eq!(parse_declaration("a:b:uuid"), Ok(("a:b".to_owned(), FieldType::Uuid)));
    assert_eq!(parse_declaration("`a:text`:uuid"), Ok(("a:text".to_owned(), FieldType::Uuid)));
    for kind in FieldType::all() {
        assert_eq!(parse_declaration(&format!("a.b:{}", kind.name())), Ok(("a.b".to_owned(), kind)));
    }
    assert!(parse_declaration("a:string").unwrap_err().contains("keyword"));
    assert!(parse_declaration("a:text:klingon").unwrap_err().contains("unknown field type `klingon`"));
    assert!(parse_declaration("a:text:klingon").unwrap_err().contains("text:english, text:finnish"));
}
