//! The collection's vectors as segments use them: by ordinal, with the types of the index layer.
//!
//! Only log entries add and drop vectors ([`Store::declare_vectors`](crate::Store::declare_vectors)), because
//! replicas receive a new spec at different times. A segment may have fewer vectors than the store. A merge
//! omits the values of a vector only after its drop is durable, so that a replay of the log reads the same
//! rows.

use std::sync::Arc;

use flotilla_index::any_index::IndexBuildParams;
use flotilla_index::{Clusters, Distance, Quantization, hnsw, lsh, quantized_graph};
use flotilla_model::schema;
use flotilla_model::schema::{Hnsw, IndexKind, VectorSlot, VectorSpec};
use flotilla_model::stored::closed;
use serde::{Deserialize, Serialize};

use super::{StoredRow, vectors};

/// Minimum number of dimensions for quantization. Shorter vectors are read as quickly as their codes, and one
/// bit per value carries too little information.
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
closed!(VectorShape);

/// The size of a collection, which determines the kind of new indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IndexScale {
    /// Graphs and all vectors fit into memory.
    Small,
    /// Only short codes stay in memory.
    Large,
}

/// All vectors of a collection, by ordinal.
pub(super) type Shapes = Arc<[VectorShape]>;

/// Returns the shapes with the additions and drops of `slots`, or `None` if they already contain them.
/// `slots` may be outdated.
pub(super) fn extended(shapes: &[VectorShape], slots: &[VectorSlot]) -> Option<Shapes> {
    if slots.len() <= shapes.len() && !lacks_drop(shapes, slots) {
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

    /// Whether the vectors may exceed the memory: searches then read small codes and only a few scattered
    /// vectors. Read-ahead would evict useful pages (2026-11: 100,000 vectors of 384 dimensions in 138 MiB
    /// answered no search within minutes).
    pub fn stays_on_disk(&self) -> bool {
        let compact = [Some(schema::Quantization::Binary), Some(schema::Quantization::Product)];
        self.spec.has_codes() && compact.contains(&self.spec.index.quantization())
    }

    /// Whether rows without a graph may be searched by codes. Like a graph search, this may miss rows.
    pub fn has_lazy_codes(&self) -> bool {
        let is_supported = self.spec.has_codes() && vectors::has_dense_queries(&self.spec);
        is_supported && self.spec.dims >= QUANTIZED_DIMS_MIN && self.has_index()
    }

    /// Memory per row during the index build, in bytes. For a graph: the graph, working memory, the codes,
    /// and a serialized copy of everything.
    pub fn build_bytes(&self, scale: IndexScale) -> u64 {
        let dims = u64::from(self.spec.dims);
        match self.index_params(scale) {
            None => 0,
            Some(IndexBuildParams::Lsh(_)) => 32,
            Some(IndexBuildParams::Clusters) => Clusters::bytes_per_row(self.distance(), self.words()),
            Some(IndexBuildParams::Graph(params)) => {
                let links = 2 * u64::from(params.graph.m);
                let codes = self.code_bytes(params);
                // The build compares rows by their bytes.
                let working_codes = if self.spec.has_codes() { 2 * dims } else { 0 };
                32 * links + (2 * codes).max(codes + working_codes)
            }
        }
    }

    /// Bytes per row that searches of a graph need in memory, if clusters can replace the graph; otherwise 0.
    pub fn graph_bytes(&self) -> u64 {
        let Some(IndexBuildParams::Graph(params)) = self.index_params(IndexScale::Small) else {
            return 0;
        };
        if !self.has_clusters(IndexScale::Large) {
            return 0;
        }
        4 * self.words() as u64 + 8 * u64::from(params.graph.m) + self.code_bytes(params)
    }

    /// Size of the codes of a graph, in bytes per row.
    fn code_bytes(&self, params: quantized_graph::GraphBuildParams) -> u64 {
        let dims = u64::from(self.spec.dims);
        match params.quantization {
            Quantization::None => 0,
            Quantization::Scalar => dims + (2 * u64::from(params.graph.m) + 1) * (dims / 8 + 16),
            Quantization::Product => dims / 8,
        }
    }

    /// Whether segments of sufficient size get an index for the vector.
    pub fn has_index(&self) -> bool {
        !self.is_dropped && self.spec.index != IndexKind::Flat
    }

    /// Whether new indexes of the vector are clusters. A user who disables quantization, or selects product
    /// quantization, keeps graphs at every size.
    pub fn has_clusters(&self, scale: IndexScale) -> bool {
        let is_automatic = match self.spec.index {
            _ if self.is_dropped => false,
            IndexKind::Quantized(_, schema::Quantization::Binary) => return true,
            IndexKind::Quantized(_, quantization) => quantization == schema::Quantization::Scalar,
            // These vectors have no choice of quantization.
            IndexKind::Hnsw(_) => !self.spec.has_codes(),
            IndexKind::Flat | IndexKind::Lsh(_) => false,
        };
        is_automatic && scale == IndexScale::Large
    }

    /// Returns the parameters of a new index; `None` if the vector is scanned.
    pub fn index_params(&self, scale: IndexScale) -> Option<IndexBuildParams> {
        if self.has_clusters(scale) {
            return Some(IndexBuildParams::Clusters);
        }
        if self.is_dropped {
            return None;
        }
        if let IndexKind::Lsh(schema::Lsh { coarse, fine }) = self.spec.index {
            return Some(IndexBuildParams::Lsh(lsh::LshBuildParams { coarse, fine, ..Default::default() }));
        }
        let Hnsw { m, ef_construction, .. } = self.spec.index.hnsw()?;
        let graph = hnsw::HnswBuildParams {
            m: u16::try_from(*m).unwrap_or(u16::MAX),
            ef_construction: u16::try_from(*ef_construction).unwrap_or(u16::MAX),
            seed: hnsw::HnswBuildParams::SEED,
        };
        let quantization = match self.spec.index.quantization() {
            _ if self.spec.dims < QUANTIZED_DIMS_MIN || !self.spec.has_codes() => Quantization::None,
            Some(schema::Quantization::Scalar) => Quantization::Scalar,
            Some(schema::Quantization::Product) => Quantization::Product,
            // `binary` has clusters.
            Some(schema::Quantization::Binary) | None => Quantization::None,
        };
        Some(IndexBuildParams::Graph(quantized_graph::GraphBuildParams { graph, quantization }))
    }
}

pub(super) fn ordinal(shapes: &[VectorShape], name: &str) -> Option<usize> {
    shapes.iter().position(|shape| shape.name == name)
}
