use proptest::prelude::*;

use super::*;

#[derive(Debug, PartialEq)]
struct Short {
    id: u32,
    name: String,
}
message!(Short { id = 1, name = 2 });

#[derive(Clone, Debug, PartialEq)]
enum Shape {
    Point,
    Line(u64, bool),
    Area { sides: Vec<u64> },
}
oneof!(Shape { Point = 1, Line = 2 (len = 1, is_closed = 2), Area = 5 { sides = 1 } });

#[derive(Debug, PartialEq)]
struct Long {
    id: u32,
    name: String,
    shape: Shape,
    parts: BTreeMap<String, Option<Option<u64>>>,
    lists: Vec<Vec<u64>>,
    cache: u64,
}
message!(Long { id = 1, name = 2, shape = 3, parts = 4, lists = 9; cache });

fn convert<T: Stored>(value: &impl Stored) -> Result<T, InvalidMessage> {
    decode(&encode(value, Vec::new()))
}

#[test]
fn missing_fields_are_empty_and_unknown_ones_are_ignored() {
    let short = Short { id: 7, name: "a".into() };
    let mut long: Long = convert(&short).unwrap();
    let (parts, lists) = Default::default();
    assert_eq!(long, Long { id: 7, name: "a".into(), shape: Shape::Point, parts, lists, cache: 0 });
    long.shape = Shape::Line(1, true);
    assert_eq!(convert(&long), Ok(short));
}

#[test]
fn prost_decodes_the_same_bytes() {
    #[derive(PartialEq, prost::Message)]
    struct Inner {
        #[prost(uint32, tag = "1")]
        id: u32,
        #[prost(string, tag = "2")]
        name: String,
    }
    #[derive(PartialEq, prost::Message)]
    struct Outer {
        #[prost(message, tag = "1")]
        value: Option<Inner>,
    }
    let name = "n".repeat(20_000);
    let expected = Outer { value: Some(Inner { id: 300, name: name.clone() }) };
    assert_eq!(encode(&Short { id: 300, name }, Vec::new()), prost::Message::encode_to_vec(&expected));
}

#[test]
fn values_of_another_type_are_errors() {
    assert!(convert::<u16>(&70_000_u64).is_err());
    assert!(convert::<String>(&7_u64).is_err());
    assert!(convert::<Short>(&7_u64).is_err());
    let error =
        convert::<Shape>(&Long { lists: vec![], ..convert(&Short { id: 0, name: "".into() }).unwrap() });
    assert_eq!(error, Err(InvalidMessage("Shape has no variant 9".to_owned())));
}

proptest! {
    #[test]
    fn values_survive_and_truncations_fail(
        id: u32,
        name in ".{0,200}",
        shape in prop_oneof![
            Just(Shape::Point),
            any::<(u64, bool)>().prop_map(|(len, is_closed)| Shape::Line(len, is_closed)),
            any::<Vec<u64>>().prop_map(|sides| Shape::Area { sides }),
        ],
        parts in prop::collection::btree_map(".{0,3}", any::<Option<Option<u64>>>(), 0..4),
        lists in prop::collection::vec(prop::collection::vec(any::<u64>(), 0..3), 0..3),
        cut: prop::sample::Index,
    ) {
        let long = Long { id, name, shape, parts, lists, cache: 0 };
        let bytes = encode(&long, Vec::new());
        prop_assert!(decode::<Long>(&bytes[..cut.index(bytes.len())]).is_err());
        prop_assert_eq!(decode(&bytes), Ok(long));
    }
}
