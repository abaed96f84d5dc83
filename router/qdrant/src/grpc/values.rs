//! Ids, payloads and vectors in requests.

use std::collections::BTreeMap;

use crate::body_value::BodyValue;
use crate::messages::point_id::PointIdOptions;
use crate::messages::value::Kind;
use crate::messages::vector::Vector as VectorKind;
use crate::messages::vector_input::Variant as InputKind;
use crate::messages::vectors::VectorsOptions;
use crate::messages::{self, PointId, VectorInput, Vectors};

pub(super) fn point_id(id: PointId) -> BodyValue {
    match id.point_id_options {
        Some(PointIdOptions::Num(number)) => number.into(),
        Some(PointIdOptions::Uuid(text)) => text.into(),
        None => BodyValue::Null,
    }
}

pub(super) fn payload(fields: BTreeMap<String, messages::Value>) -> BodyValue {
    BodyValue::map(fields, value)
}

pub(super) fn value(value: messages::Value) -> BodyValue {
    match value.kind {
        None | Some(Kind::NullValue(_)) => BodyValue::Null,
        Some(Kind::DoubleValue(float)) => float.into(),
        Some(Kind::IntegerValue(integer)) => integer.into(),
        Some(Kind::StringValue(text)) => text.into(),
        Some(Kind::BoolValue(boolean)) => boolean.into(),
        Some(Kind::StructValue(object)) => payload(object.fields),
        Some(Kind::ListValue(list)) => BodyValue::list(list.values, self::value),
    }
}

/// Converts the vectors of a point. The vector without a name has an empty one.
pub(super) fn vectors(vectors: Option<Vectors>) -> BodyValue {
    match vectors.and_then(|vectors| vectors.vectors_options) {
        None => BodyValue::object([]),
        Some(VectorsOptions::Vector(unnamed)) => BodyValue::member("", vector(unnamed)),
        Some(VectorsOptions::Vectors(named)) => BodyValue::map(named.vectors, vector),
    }
}

/// Converts a vector, also one in the form of older clients.
pub(super) fn vector(message: messages::Vector) -> BodyValue {
    let messages::Vector { data, indices, vectors_count, vector } = message;
    match (vector, indices, vectors_count) {
        (Some(vector), ..) => current_vector(vector),
        (None, Some(indices), _) => sparse_vector(indices.data, data),
        (None, None, Some(count)) => {
            let dims = data.len().checked_div(count as usize).unwrap_or(0);
            if dims == 0 || data.len() != dims * count as usize {
                return BodyValue::Null;
            }
            let members: Vec<Vec<f32>> = data.chunks_exact(dims).map(<[f32]>::to_vec).collect();
            BodyValue::list(members, BodyValue::from)
        }
        (None, None, None) => data.into(),
    }
}

/// Converts the vector of a query, or the id of a point with this vector.
pub(super) fn vector_input(input: VectorInput) -> BodyValue {
    match input.variant {
        None => BodyValue::Null,
        Some(InputKind::Id(id)) => point_id(id),
        Some(InputKind::Dense(dense)) => dense.data.into(),
        Some(InputKind::Sparse(sparse)) => sparse_vector(sparse.indices, sparse.values),
        Some(InputKind::MultiDense(multi)) => current_vector(VectorKind::MultiDense(multi)),
        Some(InputKind::Document(document)) => current_vector(VectorKind::Document(document)),
        Some(InputKind::Image(image)) => current_vector(VectorKind::Image(image)),
        Some(InputKind::Object(object)) => current_vector(VectorKind::Object(object)),
    }
}

fn current_vector(vector: VectorKind) -> BodyValue {
    match vector {
        VectorKind::Dense(dense) => dense.data.into(),
        VectorKind::Sparse(sparse) => sparse_vector(sparse.indices, sparse.values),
        VectorKind::MultiDense(multi) => BodyValue::list(multi.vectors, |member| member.data.into()),
        VectorKind::Document(document) => BodyValue::object([
            ("text", Some(document.text.into())),
            ("model", Some(document.model.into())),
            ("options", Some(payload(document.options))),
        ]),
        // Without their content, because the server rejects them.
        VectorKind::Image(_) => BodyValue::member("image", String::new()),
        VectorKind::Object(_) => BodyValue::member("object", String::new()),
    }
}

pub(super) fn sparse_vector(indices: Vec<u32>, values: Vec<f32>) -> BodyValue {
    let indices = BodyValue::list(indices, BodyValue::from);
    BodyValue::object([("indices", Some(indices)), ("values", Some(values.into()))])
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Vector;
    use messages::{DenseVector, MultiDenseVector, NamedVectors, SparseIndices, SparseVector};
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;
    use crate::ids;
    use crate::vectors::NamedVectors as ReadVectors;

    #[test]
    fn ids_and_payloads_are_read_like_json() {
        for (id, expected) in
            [(PointIdOptions::Num(7), json!(7)), (PointIdOptions::Uuid("a".into()), json!("a"))]
        {
            let id = point_id(PointId { point_id_options: Some(id) });
            assert_eq!(ids::PointId::deserialize(id).unwrap(), ids::PointId::deserialize(expected).unwrap());
        }
        assert!(ids::PointId::deserialize(point_id(PointId::default())).is_err());

        let kind = |kind| messages::Value { kind: Some(kind) };
        let list = vec![kind(Kind::DoubleValue(1.0)), kind(Kind::NullValue(0)), kind(Kind::BoolValue(true))];
        let fields = BTreeMap::from([("x".to_owned(), kind(Kind::IntegerValue(-1)))]);
        let fields = BTreeMap::from([
            ("list".to_owned(), kind(Kind::ListValue(messages::ListValue { values: list }))),
            ("map".to_owned(), kind(Kind::StructValue(messages::Struct { fields }))),
            ("text".to_owned(), kind(Kind::StringValue("a".to_owned()))),
        ]);
        let expected = json!({"list": [1.0, null, true], "map": {"x": -1}, "text": "a"});
        assert_eq!(serde_json::Value::deserialize(payload(fields)).unwrap(), expected);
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
                let read = ReadVectors::deserialize(vectors(Some(message)));
                let expected = expected.clone().map(|vector| BTreeMap::from([(name.to_owned(), vector)]));
                assert_eq!(read.ok().map(|read| read.0), expected);
            }
        }
        assert_eq!(ReadVectors::deserialize(vectors(None)).unwrap().0, BTreeMap::new());
    }
}
