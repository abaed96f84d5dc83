//! Headers of regular files in the format ustar (POSIX.1-1988). The parser accepts only the headers that this
//! module writes, so an archive cannot contain links, devices or permissions.

pub(super) const BLOCK_BYTES: usize = 512;
/// Follows the last file.
pub(super) const END: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];
const NAME_BYTES: usize = 100;
const SIZE_DIGITS: std::ops::Range<usize> = 124..135;
const CHECKSUM_DIGITS: std::ops::Range<usize> = 148..155;
/// Any fixed time, in seconds since 1970. GNU tar warns about the time 0.
const MODIFIED: u64 = 1_000_000_000;

/// `name` has at most 100 ASCII characters.
pub(super) fn header(name: &str, bytes: usize) -> Vec<u8> {
    let mode_and_owner = ["0000600\0", "0000000\0", "0000000\0"].concat();
    // The blank checksum, the type of a regular file, no link, and the format.
    let rest = format!("{:8}0{:\0<NAME_BYTES$}ustar\x0000", "", "");
    let mut block =
        format!("{name:\0<NAME_BYTES$}{mode_and_owner}{bytes:011o}\0{MODIFIED:011o}\0{rest}").into_bytes();
    block.resize(BLOCK_BYTES, 0);
    let sum: u32 = block.iter().copied().map(u32::from).sum();
    block[CHECKSUM_DIGITS].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    block
}

/// Returns the name and the size of a file.
pub(super) fn parse_header(block: &[u8]) -> Option<(&str, usize)> {
    let name = str::from_utf8(block.get(..NAME_BYTES)?).ok()?.trim_end_matches('\0');
    let bytes = usize::from_str_radix(str::from_utf8(block.get(SIZE_DIGITS)?).ok()?, 8).ok()?;
    (header(name, bytes) == block).then_some((name, bytes))
}

/// Returns the zeros after a file of this size.
pub(super) fn padding(bytes: usize) -> &'static [u8] {
    &END[..bytes.next_multiple_of(BLOCK_BYTES) - bytes]
}
