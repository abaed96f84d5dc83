//! Products of matrices of signed bytes. Exact scans and index builds use them to compare many rows with many
//! others.
//!
//! One matrix is packed once into **tiles** of 16 rows. A tile contains one cache line for each four columns:
//! four bytes of its first row, four of its second row, and so on. A kernel multiplies such a line with four
//! bytes of a row of the other matrix, and keeps the sums of several tiles and rows in registers.
//!
//! All sums are integers, so every instruction set returns identical results.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "aarch64")]
mod dotprod;
#[cfg(target_arch = "x86_64")]
mod narrow;

#[cfg(target_arch = "x86_64")]
use std::arch::is_x86_feature_detected;

/// Rows per tile.
const TILE_ROWS: usize = 16;
/// Columns per line of a tile.
const LINE_COLUMNS: usize = 4;
/// The width of a matrix is a multiple of this number.
pub const WIDTH_STEP: usize = 32;

/// Four columns of the 16 rows of a tile.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
struct TileLine([[i8; LINE_COLUMNS]; TILE_ROWS]);

/// The instruction set that multiplies a matrix. It also determines the order of the packed bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MatrixKernel {
    /// Tiles of bytes plus 128, because the instruction multiplies unsigned with signed bytes.
    #[cfg(target_arch = "x86_64")]
    Avx512,
    /// Tiles of signed bytes.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// Tiles of bytes plus 128, only for narrow left rows.
    #[cfg(target_arch = "x86_64")]
    Narrow,
    /// Tiles of signed bytes.
    #[cfg(target_arch = "aarch64")]
    Dotprod,
    /// Rows instead of tiles, because compilers vectorize simple dot products best.
    Portable,
}

impl MatrixKernel {
    /// Returns the kernels that this processor supports, best first.
    fn supported() -> impl Iterator<Item = MatrixKernel> {
        [
            #[cfg(target_arch = "x86_64")]
            (is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512vnni"))
                .then_some(MatrixKernel::Avx512),
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("avx2").then_some(MatrixKernel::Avx2),
            #[cfg(target_arch = "aarch64")]
            std::arch::is_aarch64_feature_detected!("dotprod").then_some(MatrixKernel::Dotprod),
            Some(MatrixKernel::Portable),
        ]
        .into_iter()
        .flatten()
    }

    fn best() -> MatrixKernel {
        MatrixKernel::supported().next().unwrap_or(MatrixKernel::Portable)
    }

    /// Returns the bits that are inverted in each packed byte.
    fn sign_flip(self) -> i8 {
        match self {
            #[cfg(target_arch = "x86_64")]
            MatrixKernel::Avx512 | MatrixKernel::Narrow => i8::MIN,
            _ => 0,
        }
    }
}

/// A matrix of values from -127 to 127, packed for [`PackedMatrix::multiply`].
#[derive(Clone, Debug)]
pub struct PackedMatrix {
    kernel: MatrixKernel,
    /// The tiles, one after the other.
    lines: Vec<TileLine>,
    /// The rows, only for [`MatrixKernel::Portable`].
    rows: Vec<i8>,
    len: usize,
    width: usize,
}

impl PackedMatrix {
    /// Packs a row-major matrix with `width` columns.
    ///
    /// # Panics
    /// If `width` is not a positive multiple of [`WIDTH_STEP`].
    pub fn new(rows: &[i8], width: usize) -> PackedMatrix {
        PackedMatrix::from_rows(rows.chunks_exact(width), width)
    }

    /// Like [`PackedMatrix::new`], for rows that are not contiguous. Each row has `width` values.
    pub fn from_rows<'a>(rows: impl ExactSizeIterator<Item = &'a [i8]>, width: usize) -> PackedMatrix {
        PackedMatrix::pack(MatrixKernel::best(), rows, width)
    }

    /// Like [`PackedMatrix::new`], but faster on some processors. The products are right only for left rows
    /// with a unit of at least [`PackedMatrix::coarse_unit`].
    pub fn for_coarse_rows(rows: &[i8], width: usize) -> PackedMatrix {
        let kernel = match MatrixKernel::best() {
            #[cfg(target_arch = "x86_64")]
            MatrixKernel::Avx2 => MatrixKernel::Narrow,
            other => other,
        };
        PackedMatrix::pack(kernel, rows.chunks_exact(width), width)
    }

    /// See [`PackedMatrix::for_coarse_rows`]. It is 0 if the processor gains nothing from coarse rows.
    #[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
    pub fn coarse_unit(values: &[f32]) -> f32 {
        match MatrixKernel::best() {
            #[cfg(target_arch = "x86_64")]
            MatrixKernel::Avx2 => narrow::unit_min(values),
            _ => 0.0,
        }
    }

    fn pack<'a>(
        kernel: MatrixKernel,
        rows: impl ExactSizeIterator<Item = &'a [i8]>,
        width: usize,
    ) -> PackedMatrix {
        assert!(width > 0 && width.is_multiple_of(WIDTH_STEP), "invalid matrix width {width}");
        let len = rows.len();
        let mut matrix = PackedMatrix { kernel, lines: Vec::new(), rows: Vec::new(), len, width };
        if kernel == MatrixKernel::Portable {
            rows.for_each(|row| matrix.rows.extend_from_slice(&row[..width]));
            return matrix;
        }
        let sign_flip = kernel.sign_flip();
        let tile_len = width / LINE_COLUMNS;
        let zeros = TileLine([[sign_flip; LINE_COLUMNS]; TILE_ROWS]);
        matrix.lines = vec![zeros; len.div_ceil(TILE_ROWS) * tile_len];
        let sign_flips = u32::from_ne_bytes([sign_flip as u8; LINE_COLUMNS]);
        for (number, row) in rows.enumerate() {
            let tile = &mut matrix.lines[number / TILE_ROWS * tile_len..][..tile_len];
            for (line, columns) in tile.iter_mut().zip(row.as_chunks::<LINE_COLUMNS>().0) {
                line.0[number % TILE_ROWS] = bytemuck::cast(bytemuck::cast::<_, u32>(*columns) ^ sign_flips);
            }
        }
        matrix
    }

    /// Number of columns.
    pub fn width(&self) -> usize {
        self.width
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.len
    }

    /// True if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Number of products per left row: the number of rows, rounded up to a multiple of 16.
    pub fn stride(&self) -> usize {
        self.len.next_multiple_of(TILE_ROWS)
    }

    /// Sets `products[i * stride + j]` to the dot product of `left[i]` and row `j`, and to 0 if there is no
    /// row `j`. Multiples of 8 left rows are fastest.
    ///
    /// # Panics
    /// If a left row is shorter than the rows of the matrix.
    pub fn multiply(&self, left: &[&[i8]], products: &mut Vec<i32>) {
        assert!(left.iter().all(|row| row.len() >= self.width), "a left row is shorter than the matrix");
        products.resize(left.len() * self.stride(), 0);
        if products.is_empty() {
            return;
        }
        match self.kernel {
            // SAFETY (all): `supported` returns a kernel only if its instruction set was detected.
            #[cfg(target_arch = "x86_64")]
            MatrixKernel::Avx512 => unsafe { avx512::multiply(self, left, products) },
            #[cfg(target_arch = "x86_64")]
            MatrixKernel::Avx2 => unsafe { avx2::multiply(self, left, products) },
            #[cfg(target_arch = "x86_64")]
            MatrixKernel::Narrow => unsafe { narrow::multiply(self, left, products) },
            #[cfg(target_arch = "aarch64")]
            MatrixKernel::Dotprod => unsafe { dotprod::multiply(self, left, products) },
            MatrixKernel::Portable => self.multiply_portable(left, products),
        }
    }

    fn multiply_portable(&self, left: &[&[i8]], products: &mut [i32]) {
        for (left, products) in left.iter().zip(products.chunks_exact_mut(self.stride())) {
            for (product, row) in products.iter_mut().zip(self.rows.chunks_exact(self.width)) {
                *product = left.iter().zip(row).map(|(a, b)| i32::from(*a) * i32::from(*b)).sum();
            }
            products[self.len..].fill(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::next;

    /// Each row has the signs of a left row, or the opposite ones, so its sums reach their limits.
    #[cfg(target_arch = "x86_64")]
    #[test]
    fn narrow_rows_have_exact_products() {
        if !is_x86_feature_detected!("avx2") {
            return;
        }
        let (mut state, mut left, width) = (7, Vec::new(), 96);
        for row in 0..203 {
            let values = (0..width).map(|column| {
                let random = (next(&mut state) % 2_001) as f32 / 1_000.0 - 1.0;
                let is_large = column % 32 < row % 7;
                [random, 1.0 + random / 1e3, random.powi(9), -f32::from(is_large)][row % 4]
            });
            let values: Vec<f32> = values.collect();
            crate::byte_vectors::quantize_coarsely(&values, narrow::unit_min(&values), &mut left);
        }
        let rows = [127, -127].map(|value| left.iter().map(|byte| byte.signum() * value).collect::<Vec<_>>());
        let (rows, left) = (rows.concat(), Vec::from_iter(left.chunks(width)));
        let [products, expected] = [MatrixKernel::Narrow, MatrixKernel::Portable].map(|kernel| {
            let mut products = Vec::new();
            PackedMatrix::pack(kernel, rows.chunks(width), width).multiply(&left, &mut products);
            products
        });
        assert!(products == expected);
        assert!(expected.iter().any(|product| *product > 6 * 32_000));
    }

    #[test]
    fn all_kernels_return_exact_products() {
        let mut state = 5;
        let mut products = vec![7; 3];
        for (len, left_len, width) in [
            (0, 3, 32),
            (5, 0, 32),
            (1, 1, 32),
            (16, 8, 64),
            (17, 13, 96),
            (50, 7, 384),
            (83, 21, 160),
            (33, 135, 32),
            (2, 5, 65_536),
        ] {
            let mut values: Vec<i8> = (0..(len + left_len) * width)
                .map(|_| ((next(&mut state) % 255) as i32 - 127) as i8)
                .collect();
            values[..width].fill(-127);
            values[(len + left_len - 1) * width..].fill(-127);
            let (rows, left) = values.split_at(len * width);
            let left: Vec<&[i8]> = left.chunks(width).collect();
            let mut expected = Vec::new();
            for left in &left {
                for row in rows.chunks(width) {
                    expected.push(left.iter().zip(row).map(|(a, b)| i32::from(*a) * i32::from(*b)).sum());
                }
                expected.resize(expected.len().next_multiple_of(TILE_ROWS), 0);
            }
            for kernel in MatrixKernel::supported() {
                let matrix = PackedMatrix::pack(kernel, rows.chunks(width), width);
                matrix.multiply(&left, &mut products);
                assert_eq!(products, expected, "{kernel:?} {len} {left_len} {width}");
            }
        }
    }
}
