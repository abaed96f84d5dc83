//! An old index that a new index extends.

/// An old index, and those of its rows that are also the first rows of the new index.
#[derive(Debug)]
pub struct BaseIndex<'a, I> {
    /// The old index.
    pub index: &'a I,
    /// The kept rows of the old index, ascending: row `i` of the new index equals row `kept[i]` of the old one.
    pub kept: &'a [u32],
}
