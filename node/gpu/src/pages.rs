//! The codes of a block on the device, in the layout of `job.wgsl`.

use std::ops::Range;
use std::sync::Arc;

use flotilla_index::Bitset;
use flotilla_index::byte_vectors::{BoundTerms, ByteVectors};
use flotilla_index::residency::{CHUNK_ROWS, CodeStore, code_bytes};
use wgpu::BufferUsages;

use crate::driver::Driver;
use crate::fallback::Fallback;
use crate::kernels::TILE_ROWS;

/// Vectors per group.
pub(crate) const GROUP: usize = 32;
/// A dispatch has at most 65,535 workgroups in each direction.
const PAGE_ROWS_MAX: usize = 1 << 21;
/// The terms of a row that only fills a tile.
const PADDING: BoundTerms = BoundTerms { unit: 0.0, length: 0.0, error: 0.0, base: 3e38 };

/// Sixteen bytes of a vector, or its terms.
pub(crate) type Cell = [u32; 4];

/// Writes a vector to its place among the groups in `cells`. `last` replaces the base in its terms.
pub(crate) fn place(cells: &mut [Cell], number: usize, bytes: &[i8], terms: &BoundTerms, last: u32) {
    let parts = bytes.as_chunks::<16>().0;
    let group = &mut cells[number / GROUP * (parts.len() + 1) * GROUP..];
    let terms = [terms.unit.to_bits(), terms.length.to_bits(), terms.error.to_bits(), last];
    let own = parts.iter().map(|part| bytemuck::cast(*part)).chain([terms]);
    group[number % GROUP..].iter_mut().step_by(GROUP).zip(own).for_each(|(to, cell)| *to = cell);
}

/// Consecutive rows of a block in one buffer.
#[derive(Debug)]
pub(crate) struct Page {
    pub rows: Range<usize>,
    pub width: usize,
    pub buffer: wgpu::Buffer,
}

impl Page {
    /// Returns a page of zeros.
    pub fn allocate(driver: &Driver, rows: Range<usize>, width: usize) -> Result<Arc<Page>, Fallback> {
        let usage = BufferUsages::STORAGE | BufferUsages::COPY_DST;
        Ok(Arc::new(Page { buffer: driver.allocate(code_bytes(rows.len(), width), usage)?, rows, width }))
    }

    /// Returns the maximum number of rows of a page, in whole chunks.
    pub fn rows_max(driver: &Driver, width: usize) -> usize {
        let chunks = driver.page_bytes_max / code_bytes(CHUNK_ROWS, width);
        (chunks as usize).clamp(1, PAGE_ROWS_MAX / CHUNK_ROWS) * CHUNK_ROWS
    }

    /// Number of groups, including those that fill the last tile.
    pub fn groups(&self) -> usize {
        self.rows.len().next_multiple_of(TILE_ROWS) / GROUP
    }

    /// Uploads rows, and fills their last tile. `first` counts from the start of the page. Returns the size.
    pub fn write(&self, driver: &Driver, first: usize, rows: &ByteVectors) -> u64 {
        let mut cells =
            vec![Cell::default(); code_bytes(rows.len(), self.width) as usize / size_of::<Cell>()];
        for (row, terms) in rows.terms.iter().enumerate() {
            place(&mut cells, row, rows.vector(row), terms, terms.base.to_bits());
        }
        let zeros = vec![0; self.width];
        for row in rows.len()..rows.len().next_multiple_of(TILE_ROWS) {
            place(&mut cells, row, &zeros, &PADDING, PADDING.base.to_bits());
        }
        driver.upload(&self.buffer, code_bytes(first, self.width), bytemuck::cast_slice(&cells));
        size_of_val(&cells[..]) as u64
    }

    /// Returns the rows of this page that a set of the block contains, as one word for each group.
    pub fn filter(&self, accepted: &Bitset) -> Arc<[u32]> {
        let all: &[u32] = bytemuck::cast_slice(accepted.words());
        let own = all.get(self.rows.start / GROUP..).unwrap_or_default();
        let mut words = own[..own.len().min(self.rows.len().div_ceil(GROUP))].to_vec();
        words.resize(self.groups(), 0);
        if let Some(last) = words.get_mut(self.rows.len() / GROUP) {
            *last &= (1 << (self.rows.len() % GROUP)) - 1;
        }
        words.into()
    }
}

/// The codes of one block.
#[derive(Debug)]
pub(crate) struct Pages {
    driver: Arc<Driver>,
    pub list: Vec<Arc<Page>>,
}

impl Pages {
    pub fn allocate(driver: &Arc<Driver>, rows: usize, width: usize) -> Result<Pages, Fallback> {
        let page_rows = Page::rows_max(driver, width);
        let starts = (0..rows).step_by(page_rows);
        let list = starts.map(|start| Page::allocate(driver, start..rows.min(start + page_rows), width));
        Ok(Pages { driver: driver.clone(), list: list.collect::<Result<_, _>>()? })
    }
}

impl CodeStore for Pages {
    const IS_ACCELERATOR: bool = true;

    fn write(&self, chunk: usize, rows: ByteVectors) {
        let first = chunk * CHUNK_ROWS;
        let page = &self.list[self.list.partition_point(|page| page.rows.end <= first)];
        let bytes = page.write(&self.driver, first - page.rows.start, &rows);
        self.driver.stats.lock().block_bytes += bytes;
    }
}
