//! Finds a dataset of numbers in an HDF5 file, as the ANN benchmarks publish them.
//!
//! The values must be contiguous, as h5py writes uncompressed datasets with a fixed size. They can then be
//! streamed like those of the other vector files. Other datasets cause an error that names the dataset.

use std::io::{Read, Seek};

use anyhow::{Context as _, Result, bail};
use hdf5_pure::{Dataset, Datatype, DatatypeByteOrder, File, Layout, ReadSeekSource};

use super::{MatrixLayout, NumberType};

/// Dataset to read unless another one is selected. The ANN benchmarks store the vectors to index under this
/// name.
const DATASET_DEFAULT: &str = "train";

/// Finds the dataset and returns its layout. Without a name, uses the dataset `train`, or else the only
/// dataset.
pub fn layout(source: impl Read + Seek + Send + 'static, selected: Option<&str>) -> Result<MatrixLayout> {
    let file = File::from_source(ReadSeekSource::new(source)?).context("not a valid HDF5 file")?;
    let name = selected.unwrap_or(DATASET_DEFAULT);
    let error = match file.dataset(name) {
        Ok(dataset) => return dataset_layout(&dataset).with_context(|| format!("dataset `{name}`")),
        Err(error) => error,
    };
    let mut names = file.root().datasets().context("not a valid HDF5 file")?;
    names.sort();
    match names.as_slice() {
        _ if names.iter().any(|other| other == name) => Err(error).context(format!("dataset `{name}`")),
        [only] if selected.is_none() => {
            dataset_layout(&file.dataset(only)?).with_context(|| format!("dataset `{only}`"))
        }
        _ => {
            bail!("no dataset `{name}`; the file has [{}]; select one with FILE.hdf5:NAME", names.join(", "))
        }
    }
}

fn dataset_layout(dataset: &Dataset) -> Result<MatrixLayout> {
    let (rows, columns) = match *dataset.shape()? {
        [rows] => (rows, 1),
        [rows, columns] => (rows, columns),
        ref shape => bail!("has {} dimensions (only 1 or 2 are supported)", shape.len()),
    };
    let (number_type, byte_order) = number_type(dataset.datatype()?)
        .filter(|(_, byte_order)| *byte_order != DatatypeByteOrder::Vax)
        .context("its values are neither integers nor floats of 1 to 8 bytes")?;
    let Ok(Layout::Contiguous { address, .. }) = dataset.layout() else {
        bail!(
            "its data is chunked or compressed; write it again with h5py, without `chunks`, `compression` and `maxshape`"
        );
    };
    let layout = MatrixLayout::new(number_type, address.context("has no data")?, rows, columns);
    Ok(MatrixLayout { is_big_endian: byte_order == DatatypeByteOrder::BigEndian, ..layout })
}

fn number_type(datatype: Datatype) -> Option<(NumberType, DatatypeByteOrder)> {
    use NumberType::{F16, F32, F64, I8, I16, I32, I64, U8, U16, U32, U64};
    let (candidates, size, byte_order) = match datatype {
        Datatype::FixedPoint(integer) if integer.layout().signed() => {
            (&[I8, I16, I32, I64][..], integer.size(), integer.byte_order())
        }
        Datatype::FixedPoint(integer) => (&[U8, U16, U32, U64][..], integer.size(), integer.byte_order()),
        Datatype::FloatingPoint(float) => (&[F16, F32, F64][..], float.size(), float.byte_order()),
        _ => return None,
    };
    let number_type = candidates.iter().find(|candidate| candidate.bytes() == size.get() as usize)?;
    Some((*number_type, byte_order))
}
