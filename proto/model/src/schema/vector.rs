//! The description of a named vector, and the checks of vectors against it.

use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::{Distance, IndexKind, check_max};
use crate::Violation;
use crate::limits::*;
use crate::record::{PassageVector, Vector};
use crate::stored::closed;

/// The storage type of a component. The names of files contain its displayed form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Datatype {
    /// 32 bits.
    #[default]
    F32,
    /// 16-bit float, -65,504 to 65,504. Values are rounded to the nearest one.
    F16,
    /// 8-bit integer, -128 to 127. Values are rounded to the nearest one.
    I8,
    /// One bit: 0 or 1.
    Bit,
}

impl Datatype {
    /// Rejects a component that is not finite or outside the range of the type.
    fn check(self, field: &str, index: usize, value: f32) -> Result<(), Violation> {
        let reject =
            |reason: &str| Err(Violation::new(field, format!("component {index} is {value}, {reason}")));
        match self {
            _ if !value.is_finite() => reject("not a finite number"),
            Datatype::F16 if value.abs() > F16_MAX => reject("f16 holds -65504 to 65504"),
            Datatype::I8 if !(-128.0..=127.0).contains(&value) => reject("i8 holds -128 to 127"),
            Datatype::Bit if value != 0.0 && value != 1.0 => reject("a bit is 0 or 1"),
            _ => Ok(()),
        }
    }

    /// Returns the largest magnitude that is rounded to 0.
    fn largest_rounded_to_zero(self) -> f32 {
        match self {
            Datatype::F32 | Datatype::Bit => 0.0,
            Datatype::F16 => 1.0 / (1 << 25) as f32,
            Datatype::I8 => 0.5,
        }
    }
}

/// Largest finite 16-bit float.
const F16_MAX: f32 = 65_504.0;

/// The kind of a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, SmartDefault)]
pub enum VectorForm {
    /// One value per dimension.
    #[default]
    Dense(Datatype),
    /// Pairs of a 32-bit index and a value, at most [`SPARSE_PAIRS_MAX`]. Compared by dot product.
    Sparse,
    /// Several dense vectors of the same dimensions, at most [`MULTI_VECTORS_MAX`]. The similarity is the
    /// sum, over the vectors of the query, of the similarity to the most similar vector of the record
    /// (MaxSim).
    Multi(Datatype),
    /// One dense vector for each passage of a text, at most [`PASSAGES_MAX`]. A query is a dense vector, and
    /// the nearest passage determines the distance.
    Passages(Datatype),
}

impl VectorForm {
    /// Returns the kind of a query for it.
    #[must_use]
    pub fn of_query(self) -> VectorForm {
        if self.has_passages() { VectorForm::Dense(self.datatype()) } else { self }
    }

    /// Whether long texts are split.
    pub fn has_passages(self) -> bool {
        matches!(self, VectorForm::Passages(_))
    }

    /// Returns the storage type of the components.
    pub fn datatype(self) -> Datatype {
        match self {
            VectorForm::Dense(datatype) | VectorForm::Multi(datatype) | VectorForm::Passages(datatype) => {
                datatype
            }
            VectorForm::Sparse => Datatype::F32,
        }
    }

    /// Returns the default distance.
    pub fn distance(self) -> Distance {
        match self {
            VectorForm::Sparse => Distance::Dot,
            VectorForm::Dense(Datatype::Bit) | VectorForm::Multi(Datatype::Bit) => Distance::Hamming,
            VectorForm::Dense(_) | VectorForm::Multi(_) | VectorForm::Passages(_) => Distance::Cosine,
        }
    }

    /// Returns the name used in messages.
    pub fn name(self) -> &'static str {
        match self {
            VectorForm::Dense(_) => "dense",
            VectorForm::Sparse => "sparse",
            VectorForm::Multi(_) => "multi",
            VectorForm::Passages(_) => "passages",
        }
    }
}

/// The description of a named vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VectorSpec {
    /// Number of dimensions, 1 to [`DIMS_MAX`]; 0 for sparse vectors.
    pub dims: u32,
    /// The distance function.
    pub distance: Distance,
    /// Type and parameters of the index.
    pub index: IndexKind,
    /// The kind of the vector.
    pub form: VectorForm,
}
closed!(VectorSpec);

impl VectorSpec {
    /// Creates a description of a dense vector of 32-bit floats.
    pub fn new(dims: u32, distance: Distance, index: IndexKind) -> VectorSpec {
        VectorSpec { dims, distance, index, form: VectorForm::default() }
    }

    /// Returns whether a graph index can quantize the vectors. Quantization supports 32-bit floats with a
    /// distance based on dot products.
    pub fn has_codes(&self) -> bool {
        let is_product = matches!(self.distance, Distance::Cosine | Distance::Dot | Distance::Euclidean);
        self.form != VectorForm::Sparse && self.form.datatype() == Datatype::F32 && is_product
    }

    /// Whether a query can choose between the sum of distances and the root of the sum of their squares.
    pub fn can_sum_squares(&self) -> bool {
        matches!(self.form, VectorForm::Multi(_)) && self.distance == Distance::Euclidean
    }

    /// Converts a distance of the index to the score that the API returns.
    pub fn score(&self, distance: f32) -> f32 {
        match self.form {
            VectorForm::Dense(_) | VectorForm::Sparse | VectorForm::Passages(_) => {
                self.distance.score(distance)
            }
            VectorForm::Multi(_) => -distance,
        }
    }

    /// Returns the largest distance with a score of at least `score`. Exact inverse of [`VectorSpec::score`].
    /// Returns negative infinity if no distance has such a score.
    pub fn max_distance(&self, score: f32) -> f32 {
        match self.form {
            VectorForm::Multi(_) => -score,
            VectorForm::Dense(_) | VectorForm::Sparse | VectorForm::Passages(_) => {
                self.distance.max_distance(score).unwrap_or(f32::NEG_INFINITY)
            }
        }
    }

    /// Returns the approximate maximum size of a vector in a message, in bytes.
    pub fn bytes_max(&self) -> usize {
        let numbers = match self.form {
            VectorForm::Dense(_) => self.dims as usize,
            VectorForm::Sparse => SPARSE_PAIRS_MAX * 2,
            VectorForm::Multi(_) => MULTI_VALUES_MAX,
            // Each one also has a span and a header.
            VectorForm::Passages(_) => self.passages_max() * (self.dims as usize + 4),
        };
        numbers * 4 + 64
    }

    /// Like [`VectorSpec::bytes_max`], for a query or for one passage.
    pub fn query_bytes_max(&self) -> usize {
        VectorSpec { form: self.form.of_query(), ..*self }.bytes_max()
    }

    /// Returns the maximum number of passages of a record.
    pub fn passages_max(&self) -> usize {
        PASSAGES_MAX.min(PASSAGE_VALUES_MAX / self.dims.max(1) as usize)
    }

    pub(super) fn check(&self, name: &str) -> Result<(), Violation> {
        if self.form == VectorForm::Sparse {
            if self.dims != 0 {
                let description = format!("a sparse vector has no dimensions: must be 0, got {}", self.dims);
                return Err(Violation::new(spec_path(name, "dims"), description));
            }
            if self.distance != Distance::Dot {
                let description = "sparse vectors support only distance dot";
                return Err(Violation::new(spec_path(name, "distance"), description));
            }
        } else {
            check_range(name, "dims", (1, DIMS_MAX), self.dims)?;
        }
        if self.form == VectorForm::Sparse && self.index != IndexKind::Flat {
            let description = "a sparse vector has no graph: omit the index";
            return Err(Violation::new(spec_path(name, "index"), description));
        }
        if (self.distance == Distance::Hamming) != (self.form.datatype() == Datatype::Bit) {
            let description = "datatype bit requires distance hamming, and hamming requires datatype bit";
            return Err(Violation::new(spec_path(name, "distance"), description));
        }
        if let IndexKind::Lsh(lsh) = self.index {
            if self.form.of_query() != VectorForm::default() {
                let description = "lsh needs dense vectors of datatype f32";
                return Err(Violation::new(spec_path(name, "index"), description));
            }
            check_range(name, "lsh.coarse", (1, LSH_COARSE_MAX), lsh.coarse)?;
            check_range(name, "lsh.fine", (1, LSH_FINE_MAX), lsh.fine)?;
        }
        if let Some(hnsw) = self.index.hnsw() {
            check_range(name, "hnsw.m", M_RANGE, hnsw.m)?;
            check_range(name, "hnsw.ef_construction", (1, EF_MAX), hnsw.ef_construction)?;
            check_range(name, "hnsw.ef_search", (1, EF_MAX), hnsw.ef_search)?;
        }
        Ok(())
    }

    /// Whether the vector has no direction although the distance needs one: it is an empty sparse vector, or
    /// only zeros with the distance cosine. Its similarity to each vector is 0.
    pub fn lacks_direction(&self, vector: &Vector) -> bool {
        match vector {
            _ if self.form == VectorForm::Sparse => vector.value_count() == 0,
            _ if self.distance != Distance::Cosine => false,
            Vector::Dense(values) => is_zero(values),
            Vector::Multi(members) => members.iter().all(|values| is_zero(values)),
            Vector::Passages(passages) => passages.iter().any(|passage| is_zero(&passage.values)),
            Vector::Sparse(_) => false,
        }
    }

    /// Like [`VectorSpec::check_stored_vector`], but also rejects a vector that [lacks a
    /// direction](VectorSpec::lacks_direction). As a query, it would rank all records equally.
    pub fn check_vector(&self, field: &str, vector: &Vector) -> Result<(), Violation> {
        self.check_stored_vector(field, vector)?;
        self.check_direction(field, vector)
    }

    /// Rejects a vector that lacks a direction, and a multivector with such a member. Formats `field` only
    /// for the error.
    pub fn check_direction(&self, field: impl std::fmt::Display, vector: &Vector) -> Result<(), Violation> {
        let reason = match self.form {
            VectorForm::Sparse => "a sparse vector needs at least 1 index",
            _ => "a zero vector has no direction, and the distance is cosine",
        };
        if let Vector::Multi(members) = vector
            && self.distance == Distance::Cosine
            && let Some(index) = members.iter().position(|values| is_zero(values))
        {
            return Err(Violation::new(format!("{field}[{index}]"), reason));
        }
        if self.lacks_direction(vector) { Err(Violation::new(field.to_string(), reason)) } else { Ok(()) }
    }

    /// Rejects a vector of a record that has another kind or exceeds a limit.
    pub fn check_stored_vector(&self, field: &str, vector: &Vector) -> Result<(), Violation> {
        match (self.form, vector) {
            (VectorForm::Dense(_) | VectorForm::Passages(_), Vector::Dense(values)) => {
                self.check_values(field, values)
            }
            (VectorForm::Passages(_), Vector::Passages(passages)) if !passages.is_empty() => {
                self.check_passages(field, passages)
            }
            (VectorForm::Sparse, Vector::Sparse(pairs)) => check_sparse(field, pairs),
            (VectorForm::Multi(_), Vector::Multi(vectors)) => self.check_multi(field, vectors),
            // An empty message does not show its kind.
            (form, vector) if vector.value_count() == 0 => match form {
                VectorForm::Dense(_) | VectorForm::Passages(_) => self.check_values(field, &[]),
                VectorForm::Sparse => Ok(()),
                VectorForm::Multi(_) => self.check_multi(field, &[]),
            },
            (form, vector) => {
                let form = form.of_query().name();
                let actual = vector.form_name();
                Err(Violation::new(field, format!("expected a {form} vector, got a {actual} one")))
            }
        }
    }

    fn check_passages(&self, field: &str, passages: &[PassageVector]) -> Result<(), Violation> {
        check_max(field, "passages", self.passages_max(), passages.len())?;
        let mut previous_end = 0;
        for (index, PassageVector { span: [start, end], values }) in passages.iter().enumerate() {
            flotilla_meter::charge(100 + values.len());
            if *start < previous_end || end <= start {
                let reason =
                    format!("must ascend without overlap, got {start} to {end} after {previous_end}");
                return Err(Violation::new(format!("{field}.spans"), reason));
            }
            previous_end = *end;
            self.check_values(&format!("{field}[{index}]"), values)?;
        }
        Ok(())
    }

    fn check_multi(&self, field: &str, vectors: &[Vec<f32>]) -> Result<(), Violation> {
        if vectors.is_empty() {
            return Err(Violation::new(field, "a multivector needs at least 1 vector"));
        }
        check_max(field, "vectors", MULTI_VECTORS_MAX, vectors.len())?;
        check_max(field, "components in total", MULTI_VALUES_MAX, vectors.iter().map(Vec::len).sum())?;
        for (index, values) in vectors.iter().enumerate() {
            let field = format!("{field}[{index}]");
            self.check_values(&field, values)?;
            // Multivectors are normalized in 32 bits, so the squared length must not underflow. Dense vectors
            // use 64 bits.
            let squared: f32 = values.iter().map(|value| value * value).sum();
            let is_divided = self.distance == Distance::Cosine && self.form.datatype() == Datatype::F32;
            if is_divided && squared < f32::MIN_POSITIVE && !is_zero(values) {
                return Err(Violation::new(field, "the squared length is below the range of 32-bit floats"));
            }
        }
        Ok(())
    }

    /// Rejects components that are too few or too many, not finite, or out of range. With the distance
    /// cosine, also rejects a vector that would lose its direction by rounding.
    pub fn check_values(&self, field: &str, values: &[f32]) -> Result<(), Violation> {
        if values.len() != self.dims as usize {
            return Err(Violation::new(
                field,
                format!("expected {} dimensions, got {}", self.dims, values.len()),
            ));
        }
        let datatype = self.form.datatype();
        let squared = squared_length(values);
        // If a component is not finite, the squared length is not finite either.
        if datatype == Datatype::F32 && (squared as f32).is_finite() {
            return Ok(());
        }
        // This loop has no branch, so the compiler vectorizes it.
        let fits_bytes =
            values.iter().fold(true, |fits, value| fits & (*value >= -128.0) & (*value <= 127.0));
        if !fits_bytes || datatype == Datatype::Bit {
            values.iter().enumerate().try_for_each(|(index, value)| datatype.check(field, index, *value))?;
        }
        if self.distance == Distance::Cosine
            && squared > 0.0
            && values.iter().all(|v| v.abs() <= datatype.largest_rounded_to_zero())
        {
            let description =
                format!("rounded to {datatype} it is zero and has no direction, and the distance is cosine");
            return Err(Violation::new(field, description));
        }
        if !(squared as f32).is_finite() {
            return Err(Violation::new(field, "the squared length exceeds the range of 32-bit floats"));
        }
        Ok(())
    }
}

fn is_zero(values: &[f32]) -> bool {
    values.iter().all(|value| *value == 0.0)
}

fn spec_path(name: &str, part: &str) -> String {
    format!("spec.vectors[{name}].{part}")
}

fn check_range(name: &str, part: &str, (min, max): (u32, u32), got: u32) -> Result<(), Violation> {
    if (min..=max).contains(&got) {
        Ok(())
    } else {
        Err(Violation::range(spec_path(name, part), min, max, got))
    }
}

/// Returns the sum of the squares, which cannot overflow. It has four partial sums, so that an addition does
/// not wait for the previous one.
#[inline]
pub fn squared_length(values: &[f32]) -> f64 {
    let (groups, rest) = values.as_chunks::<4>();
    let mut sums = [0.0; 4];
    for [a, b, c, d] in groups {
        sums[0] += square(a);
        sums[1] += square(b);
        sums[2] += square(c);
        sums[3] += square(d);
    }
    sums.iter().sum::<f64>() + rest.iter().map(square).sum::<f64>()
}

#[inline]
fn square(value: &f32) -> f64 {
    f64::from(*value) * f64::from(*value)
}

/// Rejects pairs that are too many, not in ascending order, or not finite.
fn check_sparse(field: &str, pairs: &[(u32, f32)]) -> Result<(), Violation> {
    check_max(field, "indices", SPARSE_PAIRS_MAX, pairs.len())?;
    if let Some(pair) = pairs.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
        let a = pair[0].0;
        let b = pair[1].0;
        return Err(Violation::new(
            field,
            format!("indices must ascend, each once, but {a} comes before {b}"),
        ));
    }
    if let Some((index, value)) = pairs.iter().find(|(_, value)| !value.is_finite()) {
        let description = format!("the value of index {index} is {value}, not a finite number");
        return Err(Violation::new(field, description));
    }
    let squared: f64 = pairs.iter().map(|(_, v)| f64::from(*v) * f64::from(*v)).sum();
    if !(squared as f32).is_finite() {
        return Err(Violation::new(field, "the squared length exceeds the range of 32-bit floats"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::Lsh;

    #[test]
    fn sparse_and_multi_vectors_are_checked() {
        let sparse =
            VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) };
        sparse.check("v").expect("admitted");
        let error_of = |spec: &VectorSpec, vector: Vector| {
            spec.check_vector("v", &vector).expect_err("refused").to_string()
        };
        let pairs = |pairs: &[(u32, f32)]| Vector::Sparse(pairs.to_vec());
        sparse.check_vector("v", &pairs(&[(0, 1.0), (7, -2.0), (u32::MAX, 0.0)])).expect("admitted");
        assert!(error_of(&sparse, pairs(&[(7, 1.0), (3, 1.0)])).contains("7 comes before 3"));
        assert!(error_of(&sparse, pairs(&[(7, 1.0), (7, 1.0)])).contains("7 comes before 7"));
        assert!(error_of(&sparse, pairs(&[(7, f32::NAN)])).contains("index 7 is NaN"));
        assert!(error_of(&sparse, pairs(&[(7, f32::MAX)])).contains("exceeds the range"));
        for empty in [pairs(&[]), Vector::Dense(vec![])] {
            sparse.check_stored_vector("v", &empty).expect("admitted");
            assert_eq!(error_of(&sparse, empty), "v: a sparse vector needs at least 1 index");
        }
        let many = (0..=SPARSE_PAIRS_MAX as u32).map(|index| (index, 1.0)).collect();
        assert!(error_of(&sparse, Vector::Sparse(many)).contains("16385 indices, the limit is 16384"));
        assert!(
            error_of(&sparse, Vector::Dense(vec![1.0])).contains("expected a sparse vector, got a dense one")
        );
        for wrong in [VectorSpec { dims: 3, ..sparse }, VectorSpec { distance: Distance::Cosine, ..sparse }] {
            wrong.check("v").expect_err("refused");
        }
        let multi = |distance| VectorSpec {
            form: VectorForm::Multi(Datatype::F32),
            ..VectorSpec::new(2, distance, IndexKind::Flat)
        };
        let dot = multi(Distance::Dot);
        let cosine = multi(Distance::Cosine);
        let padded = Vector::Multi(vec![vec![1.0, 2.0], vec![0.0, 0.0]]);
        dot.check_vector("v", &padded).expect("admitted");
        cosine.check_stored_vector("v", &padded).expect("admitted");
        assert!(error_of(&cosine, padded).contains("v[1]: a zero vector"));
        for empty in [Vector::Multi(vec![]), Vector::Dense(vec![])] {
            assert_eq!(error_of(&dot, empty), "v: a multivector needs at least 1 vector");
        }
        assert!(error_of(&dot, Vector::Multi(vec![vec![1.0; 2], vec![1.0]])).contains("v[1]: expected 2"));
        assert!(error_of(&cosine, Vector::Multi(vec![vec![1e-25; 2]])).contains("below the range"));
        let many = Vector::Multi(vec![vec![1.0; 2]; MULTI_VECTORS_MAX + 1]);
        assert!(error_of(&dot, many).contains("2049 vectors, the limit is 2048"));
        let wide = VectorSpec { dims: DIMS_MAX, ..dot };
        let many = Vector::Multi(vec![vec![1.0; DIMS_MAX as usize]; 5]);
        assert!(error_of(&wide, many).contains("327680 components in total, the limit is 262144"));
        let graph = VectorSpec { index: IndexKind::default(), ..dot };
        graph.check("v").expect("admitted");
        let hashes = VectorSpec { index: IndexKind::Lsh(Lsh::default()), ..dot };
        assert!(hashes.check("v").expect_err("refused").to_string().contains("lsh needs"));
        let graph = VectorSpec { index: IndexKind::default(), ..sparse };
        assert!(graph.check("v").expect_err("refused").to_string().contains("has no graph"));
        assert_eq!((cosine.score(-1.5), cosine.max_distance(1.5)), (1.5, -1.5));
    }

    #[test]
    fn components_must_fit_the_datatype() {
        let spec = |datatype, distance| VectorSpec {
            form: VectorForm::Dense(datatype),
            ..VectorSpec::new(2, distance, IndexKind::Flat)
        };
        let error_of = |datatype, distance, values: [f32; 2]| {
            spec(datatype, distance)
                .check_vector("v", &values.to_vec().into())
                .expect_err("refused")
                .to_string()
        };
        let accept = |datatype, distance, values: [f32; 2]| {
            spec(datatype, distance).check_values("v", &values).expect("admitted");
        };
        assert!(error_of(Datatype::F16, Distance::Dot, [0.0, 65_505.0]).contains("component 1 is 65505"));
        accept(Datatype::F16, Distance::Dot, [65_504.0, 1e-9]);
        assert!(error_of(Datatype::F16, Distance::Cosine, [1e-9, -1e-9]).contains("rounded to f16"));
        assert!(error_of(Datatype::I8, Distance::Dot, [-128.5, 0.0]).contains("i8 holds -128 to 127"));
        accept(Datatype::I8, Distance::Manhattan, [-128.0, 127.0]);
        assert!(error_of(Datatype::I8, Distance::Cosine, [0.5, -0.5]).contains("rounded to i8"));
        assert!(error_of(Datatype::Bit, Distance::Hamming, [0.0, 0.5]).contains("a bit is 0 or 1"));
        accept(Datatype::Bit, Distance::Hamming, [0.0, 1.0]);
        assert!(error_of(Datatype::F32, Distance::Dot, [0.0, f32::NAN]).contains("component 1 is NaN"));
        assert!(
            error_of(Datatype::F32, Distance::Dot, [-f32::INFINITY, 0.0]).contains("component 0 is -inf")
        );
        assert!(error_of(Datatype::F32, Distance::Dot, [f32::MAX; 2]).contains("exceeds the range"));
        assert!(error_of(Datatype::F32, Distance::Cosine, [0.0, -0.0]).contains("a zero vector"));
        accept(Datatype::F32, Distance::Dot, [0.0; 2]);
        accept(Datatype::F16, Distance::Cosine, [0.0; 2]);
        accept(Datatype::F32, Distance::Cosine, [f32::from_bits(1), 0.0]);
        assert_eq!(squared_length(&[2.0; 19]), 76.0);
        for (datatype, distance) in [(Datatype::Bit, Distance::Dot), (Datatype::F32, Distance::Hamming)] {
            assert!(spec(datatype, distance).check("v").unwrap_err().to_string().contains("hamming"));
        }
    }
}
