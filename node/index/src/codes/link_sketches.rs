//! The links of a vertex together with the sketches of the linked rows.
//!
//! ```text
//! block of 32 links   ceil(dims / 8) pairs of groups of 4 bits, 32 bytes each (see the kernel)
//!                     add      32 x f32   part of the distance that is the same for all queries
//!                     scale    32 x f32   factor that converts a sum of signs to a dot product
//!                     error    32 x f32   error of that dot product for a query of length 1
//!                     links    32 x u32   ended by NONE
//! ```
//!
//! With 384 dims and 32 links, a vertex takes 2,048 bytes.

use super::super::distance::code_kernels::{SLOTS, SketchBlock};
use super::super::distance::prefetch::prefetch;
use super::sketch;

/// Marks the end of a vertex's links.
const NONE: u32 = u32::MAX;
/// Cache lines of a vertex to prefetch; the hardware prefetcher loads the rest.
const LINES_AHEAD: usize = 32;

/// Returns the number of `u32` words in a block.
pub fn block_words(dims: usize) -> usize {
    dims.div_ceil(8) * SLOTS / 4 + 4 * SLOTS
}

/// Returns the number of blocks for `rows` links, at most 32 per block.
pub fn blocks(rows: usize) -> usize {
    rows.div_ceil(SLOTS)
}

/// Writes the blocks of these rows. `sketch` returns the bytes of a row's sketch, or an empty slice if the
/// row does not exist.
pub fn write_blocks<'s>(
    rows: impl Iterator<Item = u32>,
    dims: usize,
    sketch: impl Fn(u32) -> &'s [u8],
    to: &mut [u8],
) {
    let mut links = rows.filter(|link| !sketch(*link).is_empty());
    for block in to.chunks_exact_mut(block_words(dims) * 4) {
        let links: [u32; SLOTS] = std::array::from_fn(|_| links.next().unwrap_or(NONE));
        write_block(&links, dims, &sketch, block);
    }
}

/// The blocks of all vertices of a graph.
#[derive(Clone, Copy, Debug)]
pub struct LinkSketches<'a> {
    bytes: &'a [u8],
    /// Pairs of 4-bit groups per sketch.
    pairs: usize,
    /// Length of a block and of all blocks of a vertex, in bytes.
    block: usize,
    stride: usize,
}

impl<'a> LinkSketches<'a> {
    /// Reads the blocks from `bytes`; `blocks` is their number per vertex.
    #[inline]
    pub fn new(bytes: &'a [u8], dims: usize, blocks: usize) -> LinkSketches<'a> {
        let block = block_words(dims) * 4;
        LinkSketches { bytes, pairs: dims.div_ceil(8), block, stride: block * blocks }
    }

    #[inline]
    fn vertex_bytes(&self, vertex: u32) -> &'a [u8] {
        let start = vertex as usize * self.stride;
        self.bytes.get(start..start + self.stride).unwrap_or_default()
    }

    /// Returns the blocks of a vertex. Empty if the vertex does not exist.
    #[inline]
    pub fn blocks_of(&self, vertex: u32) -> impl Iterator<Item = SketchBlock<'a>> + use<'a> {
        let pairs = self.pairs;
        self.vertex_bytes(vertex).chunks_exact(self.block).filter_map(move |bytes| {
            let (sketches, rest) = bytes.split_at(pairs * SLOTS);
            // Fails only if the bytes are not aligned.
            let rest: &[u32] = bytemuck::try_cast_slice(rest).ok()?;
            let [add, scale, error, links] = rest.as_chunks::<SLOTS>().0 else { return None };
            Some(SketchBlock {
                sketches: sketches.as_chunks().0,
                add: bytemuck::cast_ref(add),
                scale: bytemuck::cast_ref(scale),
                error: bytemuck::cast_ref(error),
                links,
            })
        })
    }

    /// Prefetches the blocks of a vertex.
    #[inline]
    pub fn prefetch(&self, vertex: u32) {
        prefetch(self.vertex_bytes(vertex), LINES_AHEAD);
    }
}

/// Writes the bits of one sketch of a block to `to`, followed by `add`, `scale` and `error`.
pub fn read_slot(block: &SketchBlock<'_>, slot: usize, to: &mut [u8]) {
    let (bits, factors) = to.split_at_mut(block.sketches.len());
    let column = slot % (SLOTS / 2);
    let shift = if slot < SLOTS / 2 { 0 } else { 4 };
    for (byte, pair) in bits.iter_mut().zip(block.sketches) {
        *byte = pair[column] >> shift & 15 | pair[column + SLOTS / 2] >> shift << 4;
    }
    factors.copy_from_slice(bytemuck::cast_slice(&[block.add[slot], block.scale[slot], block.error[slot]]));
}

fn write_block<'s>(links: &[u32; SLOTS], dims: usize, sketch: &impl Fn(u32) -> &'s [u8], to: &mut [u8]) {
    let none: &[u8] = &[];
    let sketches = links.map(|row| sketch::read(if row == NONE { none } else { sketch(row) }, dims));
    let (pairs, rest) = to.split_at_mut(dims.div_ceil(8) * SLOTS);
    for (i, pair) in pairs.as_chunks_mut::<SLOTS>().0.iter_mut().enumerate() {
        for slot in 0..SLOTS / 2 {
            let first = sketches[slot].bits.get(i).copied().unwrap_or_default();
            let second = sketches[slot + SLOTS / 2].bits.get(i).copied().unwrap_or_default();
            pair[slot] = first & 15 | second << 4;
            pair[slot + SLOTS / 2] = first >> 4 | second & 0xf0;
        }
    }
    let factors = [
        sketches.each_ref().map(|sketch| sketch.factors.add.to_bits()),
        sketches.each_ref().map(|sketch| sketch.factors.scale.to_bits()),
        sketches.each_ref().map(|sketch| sketch.factors.error.to_bits()),
        *links,
    ];
    let words = factors.iter().flatten();
    rest.as_chunks_mut::<4>().0.iter_mut().zip(words).for_each(|(to, word)| *to = word.to_le_bytes());
}
