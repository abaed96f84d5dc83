//! The collection's vectors as segments use them: by ordinal, with the types of the index layer.
//!
//! Only log entries add and drop vectors ([`Store::declare_vectors`](crate::Store::declare_vectors)), because replicas receive a new
//! spec at different times. A segment may have fewer vectors than the store. A merge omits the values of a vector only after its drop
//! is durable, so that a replay of the log reads the same rows.

use std::sync::Arc;

use flotilla_index::{Distance, Quantization, any_index, hnsw, lsh, quantized_graph};
use flotilla_proto::schema::{self, Hnsw, IndexKind, VectorSlot, VectorSpec};
use serde::{Deserialize, Serialize};

use super::{StoredRow, vectors};

/// Minimum number of dimensions for quantization. Shorter vectors are read as quickly as their codes, and one bit per value
/// carries too little information.
const QUANTIZED_DIMS_MIN: u32 = 64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VectorShape {
    /// The vector's [column name](schema::CollectionSpec::column_name).
    pub name: String,
    /// Its declaration in the collection's spec.
    pub spec: VectorSpec,
    /// Whether the vector was dropped. New segments then omit its values.
    pub is_dropped: bool,
}

/// All vectors of a collection, by ordinal.
pub(super) type Shapes = Arc<[VectorShape]>;

/// Returns the shapes with the additions and drops of `slots`, or `None` if they already contain them. `slots` may be outdated.
pub(super) fn extended(shapes: &[VectorShape], slots: &[VectorSlot]) -> Option<Shapes> {
    let is_known = |(ordinal, slot): (usize, &VectorSlot)| {
        shapes.get(ordinal).is_some_and(|shape| shape.is_dropped || !slot.is_dropped)
    };
    if slots.iter().enumerate().all(is_known) {
        return None;
    }
    let mut shapes = shapes.to_vec();
    shapes.extend(slots.iter().skip(shapes.len()).map(VectorShape::of));
    shapes.iter_mut().zip(slots).for_each(|(shape, slot)| shape.is_dropped |= slot.is_dropped);
    Some(shapes.into())
}

/// Whether `slots` drop a vector that is not dropped in `shapes` yet.
pub(super) fn lacks_drop(shapes: &[VectorShape], slots: &[VectorSlot]) -> bool {
    shapes.iter().zip(slots).any(|(shape, slot)| slot.is_dropped && !shape.is_dropped)
}

/// Removes the values of dropped vectors from a row. They remain in its segment until the next merge.
pub(super) fn remove_dropped(shapes: &[VectorShape], row: &mut StoredRow) {
    row.vectors
        .retain(|vector| shapes.get(usize::from(vector.ordinal)).is_none_or(|shape| !shape.is_dropped));
}

impl VectorShape {
    pub fn of(slot: &VectorSlot) -> VectorShape {
        VectorShape { name: slot.column.clone(), spec: slot.spec, is_dropped: slot.is_dropped }
    }

    /// Number of 32-bit words per row.
    pub fn words(&self) -> usize {
        vectors::words(&self.spec)
    }

    /// The distance between stored vectors.
    pub fn distance(&self) -> Distance {
        vectors::distance(&self.spec)
    }

    /// Whether both store the same values in the same way; their indexes may differ.
    pub fn has_same_layout(&self, other: &VectorShape) -> bool {
        (&self.name, self.spec.dims, self.spec.form) == (&other.name, other.spec.dims, other.spec.form)
    }

    /// Whether the vectors may exceed the memory: searches then read small codes and only a few scattered vectors. Read-ahead
    /// would evict useful pages (2026-11: 100,000 vectors of 384 dimensions in 138 MiB answered no search within minutes).
    pub fn stays_on_disk(&self) -> bool {
        let compact = [Some(schema::Quantization::Binary), Some(schema::Quantization::Product)];
        self.spec.has_codes() && compact.contains(&self.spec.index.quantization())
    }

    /// Whether rows without a graph may be searched by codes. Like a graph search, this may miss rows.
    pub fn has_lazy_codes(&self) -> bool {
        let is_list = vectors::is_list(&self.spec);
        let is_supported = cfg!(target_endian = "little") && self.spec.has_codes() && !is_list;
        is_supported && self.spec.dims >= QUANTIZED_DIMS_MIN && self.graph().is_some()
    }

    /// Memory per row during the index build, in bytes: the graph, working memory, the codes, and a serialized copy of
    /// everything.
    pub fn build_bytes(&self) -> u64 {
        let dims = u64::from(self.spec.dims);
        match self.graph() {
            None => 0,
            Some(any_index::IndexBuildParams::Lsh(_)) => 32,
            Some(any_index::IndexBuildParams::Graph(params)) => {
                let codes = match params.quantization {
                    Quantization::None => 0,
                    Quantization::Scalar => dims + dims / 8,
                    Quantization::Binary | Quantization::Product => dims / 8,
                };
                24 * u64::from(params.graph.m) + 2 * codes
            }
        }
    }

    /// Returns the parameters of the graph or hash index; `None` if the vector is scanned.
    pub fn graph(&self) -> Option<any_index::IndexBuildParams> {
        if self.is_dropped {
            return None;
        }
        if let IndexKind::Lsh(schema::Lsh { coarse, fine }) = self.spec.index {
            return Some(any_index::IndexBuildParams::Lsh(lsh::LshBuildParams {
                coarse,
                fine,
                ..lsh::LshBuildParams::default()
            }));
        }
        let to_u16 = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
        let Hnsw { m, ef_construction, .. } = self.spec.index.hnsw()?;
        let graph = hnsw::HnswBuildParams {
            m: to_u16(*m),
            ef_construction: to_u16(*ef_construction),
            seed: hnsw::HnswBuildParams::SEED,
        };
        let quantization = match self.spec.index.quantization() {
            _ if self.spec.dims < QUANTIZED_DIMS_MIN || !self.spec.has_codes() => Quantization::None,
            Some(schema::Quantization::Scalar) => Quantization::Scalar,
            Some(schema::Quantization::Binary) => Quantization::Binary,
            Some(schema::Quantization::Product) => Quantization::Product,
            None => Quantization::None,
        };
        Some(any_index::IndexBuildParams::Graph(quantized_graph::GraphBuildParams { graph, quantization }))
    }
}

pub(super) fn ordinal(shapes: &[VectorShape], name: &str) -> Option<usize> {
    shapes.iter().position(|shape| shape.name == name)
}
