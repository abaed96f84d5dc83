//! Ids, payloads and vectors in requests.

use super::into_body::{IntoBody, impl_conversions, impl_objects, impl_oneofs, impl_wrappers};
use crate::body_value::BodyValue::{self, Numbers};
use crate::messages::value::Kind;
use crate::messages::*;

impl_objects! {
    SparseVector => { indices, values = Numbers(values) }
    Document => { text, model, options }
}

impl_wrappers! {
    PointId.point_id_options else BodyValue::Null,
    Vectors.vectors_options else BodyValue::EMPTY_OBJECT,
    VectorInput.variant else BodyValue::Null,
    NamedVectors.vectors,
    MultiDenseVector.vectors,
}

impl_oneofs! {
    point_id::PointIdOptions => { Num, Uuid }
    // The vector without a name has an empty one.
    vectors::VectorsOptions => { Vector as "", Vectors }
    vector::Vector => { Dense, Sparse, MultiDense, Document, Image as "image", Object as "object" }
    vector_input::Variant => { Id, Dense, Sparse, MultiDense, Document, Image as "image", Object as "object" }
}

impl_conversions! {
    DenseVector => |dense| Numbers(dense.data);
    // Without their content, because the endpoints reject them.
    Image, InferenceObject => |_| "";
    ShardKeySelector => |keys| (!keys.shard_keys.is_empty() || keys.fallback.is_some()).then_some(true);
}

impl IntoBody for Value {
    fn into_member(self) -> Option<BodyValue> {
        match self.kind? {
            Kind::NullValue(_) => None,
            Kind::DoubleValue(float) => float.into_member(),
            Kind::IntegerValue(integer) => integer.into_member(),
            Kind::StringValue(text) => text.into_member(),
            Kind::BoolValue(boolean) => boolean.into_member(),
            Kind::StructValue(object) => object.fields.into_member(),
            Kind::ListValue(list) => list.values.into_member(),
        }
    }
}

/// Older clients set the other fields instead of `vector`.
impl IntoBody for Vector {
    fn into_member(self) -> Option<BodyValue> {
        let Vector { data, indices, vectors_count, vector } = self;
        match (vector, indices, vectors_count) {
            (Some(vector), ..) => vector.into_member(),
            (None, Some(indices), _) => SparseVector { indices: indices.data, values: data }.into_member(),
            (None, None, Some(count)) => {
                let dims = data.len().checked_div(count as usize).unwrap_or(0);
                if dims == 0 || data.len() != dims * count as usize {
                    return Some(BodyValue::Null);
                }
                Some(BodyValue::list(data.chunks_exact(dims).map(<[f32]>::to_vec).collect(), Numbers))
            }
            (None, None, None) => Some(Numbers(data)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_model::record::Vector;
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;
    use crate::ids;
    use crate::messages;
    use crate::messages::point_id::PointIdOptions;
    use crate::messages::vector::Vector as VectorKind;
    use crate::messages::vectors::VectorsOptions;
    use crate::vectors::{VectorInputs, VectorJson};

    #[test]
    fn ids_and_payloads_are_read_like_json() {
        for (id, expected) in
            [(PointIdOptions::Num(7), json!(7)), (PointIdOptions::Uuid("a".into()), json!("a"))]
        {
            let id = PointId { point_id_options: Some(id) }.into_body();
            assert_eq!(ids::PointId::deserialize(id).unwrap(), ids::PointId::deserialize(expected).unwrap());
        }
        assert!(ids::PointId::deserialize(PointId::default().into_body()).is_err());

        let kind = |kind| messages::Value { kind: Some(kind) };
        let list = vec![kind(Kind::DoubleValue(1.0)), kind(Kind::NullValue(0)), kind(Kind::BoolValue(true))];
        let fields = BTreeMap::from([("x".to_owned(), kind(Kind::IntegerValue(-1)))]);
        let fields = BTreeMap::from([
            ("list".to_owned(), kind(Kind::ListValue(messages::ListValue { values: list }))),
            ("map".to_owned(), kind(Kind::StructValue(messages::Struct { fields }))),
            ("text".to_owned(), kind(Kind::StringValue("a".to_owned()))),
        ]);
        let expected = json!({"list": [1.0, null, true], "map": {"x": -1}, "text": "a"});
        assert_eq!(serde_json::Value::deserialize(fields.into_body()).unwrap(), expected);
    }

    #[test]
    fn vectors_of_all_clients_are_read() {
        let current = |vector| messages::Vector { vector: Some(vector), ..Default::default() };
        let dense = |data: &[f32]| DenseVector { data: data.to_vec() };
        let members = vec![dense(&[1.0, 2.0]), dense(&[3.0, 4.0])];
        let sparse = SparseVector { indices: vec![7, 3], values: vec![0.5, 1.0] };
        let older = messages::Vector { data: vec![1.0, 2.0, 3.0, 4.0], ..Default::default() };
        for (message, expected) in [
            (current(VectorKind::Dense(dense(&[1.0, 2.0]))), Some(Vector::from(vec![1.0, 2.0]))),
            (
                current(VectorKind::MultiDense(MultiDenseVector { vectors: members })),
                Some(vec![vec![1.0, 2.0], vec![3.0, 4.0]].into()),
            ),
            (current(VectorKind::Sparse(sparse)), Some(vec![(3, 1.0), (7, 0.5)].into())),
            (older.clone(), Some(vec![1.0, 2.0, 3.0, 4.0].into())),
            (
                messages::Vector { vectors_count: Some(2), ..older.clone() },
                Some(vec![vec![1.0, 2.0], vec![3.0, 4.0]].into()),
            ),
            (
                messages::Vector { indices: Some(SparseIndices { data: vec![1, 2, 3, 4] }), ..older.clone() },
                Some(vec![(1, 1.0), (2, 2.0), (3, 3.0), (4, 4.0)].into()),
            ),
            (messages::Vector { vectors_count: Some(3), ..older.clone() }, None),
            (messages::Vector { vectors_count: Some(0), ..older }, None),
            (current(VectorKind::Document(messages::Document::default())), None),
        ] {
            let named = NamedVectors { vectors: BTreeMap::from([("a".to_owned(), message.clone())]) };
            for (options, name) in
                [(VectorsOptions::Vector(message), ""), (VectorsOptions::Vectors(named), "a")]
            {
                let message = Vectors { vectors_options: Some(options) };
                let read = VectorInputs::deserialize(message.into_body());
                let expected = expected
                    .clone()
                    .map(|vector| BTreeMap::from([(name.to_owned(), VectorJson::Vector(vector))]));
                assert_eq!(read.ok().map(|read| read.0), expected);
            }
        }
        assert_eq!(VectorInputs::deserialize(Vectors::default().into_body()).unwrap().0, BTreeMap::new());
    }
}
