//! The footer of a payload file. It locates the parts of the file.

/// Name of the payload file.
pub(crate) const ROWS: &str = "rows";
/// Number of rows per group.
pub(super) const GROUP: usize = 256;

/// The size of the payloads in bytes, the number of rows, and the size of the shapes in bytes. The symbol
/// tables fill the space between the shapes and the footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PayloadFooter {
    pub payloads: u64,
    pub rows: u64,
    pub shapes: u64,
}

pub(super) const FOOTER_BYTES: usize = 24;

impl PayloadFooter {
    /// Returns the ends of the payloads, the row offsets, the group offsets and the shapes; `None` if they
    /// exceed `footer_start`.
    pub fn part_ends(&self, footer_start: usize) -> Option<[usize; 4]> {
        let rows = u32::try_from(self.rows).ok()? as usize;
        let payloads = usize::try_from(self.payloads).ok()?;
        let groups_start = payloads.checked_add(rows * 4)?;
        let shapes_start = groups_start.checked_add(rows.div_ceil(GROUP) * 8)?;
        let shapes_end = shapes_start.checked_add(usize::try_from(self.shapes).ok()?)?;
        (shapes_end <= footer_start).then_some([payloads, groups_start, shapes_start, shapes_end])
    }

    pub fn to_bytes(self) -> [u8; FOOTER_BYTES] {
        bytemuck::cast([self.payloads, self.rows, self.shapes].map(u64::to_le))
    }

    pub fn of(bytes: &[u8]) -> Option<PayloadFooter> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let [payloads, rows, shapes] = words else { return None };
        let [payloads, rows, shapes] = [payloads, rows, shapes].map(|word| u64::from_le_bytes(*word));
        Some(PayloadFooter { payloads, rows, shapes })
    }
}
