//! Parses the header of NumPy arrays: format versions 1 to 3, integers, floats and booleans in any byte
//! order, in C or Fortran order.

use std::io::{Read, Seek};

use anyhow::{Context as _, Result, bail, ensure};

use super::{MatrixLayout, NumberType, read_array};

/// Maximum header size in bytes. NumPy writes 118 bytes for a matrix.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Reads the header and returns the layout of the values.
pub fn layout(source: &mut (impl Read + Seek)) -> Result<MatrixLayout> {
    let mut start = [0; 8];
    source.read_exact(&mut start).context("too short for an .npy file")?;
    ensure!(
        start[..6] == *b"\x93NUMPY",
        "not an .npy file; files of other formats need the extension .fvecs, .bvecs, .ivecs, .fbin, .u8bin, .i8bin, .ibin or .hdf5"
    );
    let length = match start[6] {
        1 => u64::from(u16::from_le_bytes(read_array(source)?)),
        2 | 3 => u64::from(u32::from_le_bytes(read_array(source)?)),
        version => bail!("unsupported .npy version {version}"),
    };
    ensure!(
        length <= HEADER_BYTES_MAX as u64,
        "unsupported .npy header of {length} bytes, the limit is {HEADER_BYTES_MAX}"
    );
    let mut header = vec![0; length as usize];
    source.read_exact(&mut header).context("the .npy header is truncated")?;
    let header = String::from_utf8(header).context("the .npy header is not text")?;
    let (number_type, is_big_endian) = number_type(quoted(header_value(&header, "descr")?)?)?;
    let (rows, columns) = shape(header_value(&header, "shape")?)?;
    let is_column_major = header_value(&header, "fortran_order")?.starts_with("True") && columns > 1;
    let layout = MatrixLayout::new(number_type, source.stream_position()?, rows, columns);
    Ok(MatrixLayout { is_big_endian, is_column_major, ..layout })
}

/// Parses a type such as `<f4`: byte order, kind and number of bytes. Returns the type and whether it is
/// big-endian.
fn number_type(name: &str) -> Result<(NumberType, bool)> {
    let number_type = match name.trim_start_matches(['<', '>', '|', '=']) {
        "i1" => NumberType::I8,
        "u1" | "b1" => NumberType::U8,
        "i2" => NumberType::I16,
        "u2" => NumberType::U16,
        "i4" => NumberType::I32,
        "u4" => NumberType::U32,
        "i8" => NumberType::I64,
        "u8" => NumberType::U64,
        "f2" => NumberType::F16,
        "f4" => NumberType::F32,
        "f8" => NumberType::F64,
        _ => bail!("unsupported value type {name:?}; use integers or floats of 1 to 8 bytes"),
    };
    Ok((number_type, name.starts_with('>')))
}

/// Returns the text after a key of the header, which is a Python dictionary:
/// `{'descr': '<f4', 'shape': (3, 4), }`.
fn header_value<'a>(header: &'a str, key: &str) -> Result<&'a str> {
    let keys = [format!("'{key}'"), format!("\"{key}\"")];
    let rest = keys.iter().find_map(|key| header.split_once(key.as_str())).map(|(_, rest)| rest.trim_start());
    let value = rest.and_then(|rest| rest.strip_prefix(':')).map(str::trim_start);
    value.with_context(|| format!("the .npy header has no {key:?}"))
}

fn quoted(value: &str) -> Result<&str> {
    let quote = value.chars().next().filter(|quote| "'\"".contains(*quote));
    let content = quote.and_then(|quote| value[1..].split_once(quote));
    Ok(content.context("structured types are not supported in .npy files")?.0)
}

/// Parses the numbers of rows and columns.
fn shape(value: &str) -> Result<(u64, u64)> {
    let content = value.strip_prefix('(').and_then(|value| value.split_once(')'));
    let (content, _) = content.context("the .npy header's shape is not a tuple")?;
    let sizes = content.split(',').map(str::trim).filter(|size| !size.is_empty());
    let sizes =
        sizes.map(|size| size.parse::<u64>().with_context(|| format!("{size:?} is not a valid size")));
    match sizes.collect::<Result<Vec<_>>>()?[..] {
        [rows] => Ok((rows, 1)),
        [rows, columns] => Ok((rows, columns)),
        ref sizes => bail!("arrays of {} dimensions are not supported (only 1 or 2)", sizes.len()),
    }
}
