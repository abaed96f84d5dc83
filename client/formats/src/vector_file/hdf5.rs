//! Finds a dataset of numbers in an HDF5 file, as the ANN benchmarks publish them.
//!
//! Implements the part of the [file format](https://support.hdfgroup.org/documentation/hdf5/latest/_f_m_t3.html) that h5py uses
//! for uncompressed datasets with a fixed size: superblocks 0 to 3, both kinds of object headers, groups with a symbol table or
//! with few links, and contiguous data. Other datasets cause an error that names the dataset.
//!
//! An invalid file cannot cause large allocations or endless loops: the total size of the structures is limited.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

use anyhow::{Context as _, Result, bail, ensure};

use super::{MatrixLayout, NumberType};

const SIGNATURE: &[u8] = b"\x89HDF\r\n\x1a\n";
/// Dataset to read unless another one is selected. The ANN benchmarks store the vectors to index under this name.
const DATASET_DEFAULT: &str = "train";
/// Maximum total size in bytes of the headers and groups to read.
const STRUCTURE_BYTES_MAX: u64 = 16 << 20;

const DATASPACE: u16 = 0x01;
const DATATYPE: u16 = 0x03;
const LINK: u16 = 0x06;
const DATA_LAYOUT: u16 = 0x08;
const CONTINUATION: u16 = 0x10;
const SYMBOL_TABLE: u16 = 0x11;

/// Finds the dataset and returns its layout. Without a name, uses the dataset `train`, or else the only dataset.
pub fn layout(source: &mut (impl Read + Seek), name: Option<&str>) -> Result<MatrixLayout> {
    let mut file =
        Hdf5File { source, offset_bytes: 8, length_bytes: 8, base: 0, unread_bytes: STRUCTURE_BYTES_MAX };
    let root = file.root()?;
    let links = file.links(root)?;
    let name = match (name, links.keys().next()) {
        (Some(name), _) => name,
        (None, Some(only)) if links.len() == 1 => only.as_str(),
        (None, _) => DATASET_DEFAULT,
    };
    let names = || links.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
    let address = links.get(name).with_context(|| {
        format!("no dataset `{name}`; the file has [{}]; select one with FILE.hdf5:NAME", names())
    })?;
    file.dataset(*address).with_context(|| format!("dataset `{name}`"))
}

/// An object header message: its type and content.
type Message = (u16, Vec<u8>);

struct Hdf5File<'a, R> {
    source: &'a mut R,
    /// Size of addresses in bytes.
    offset_bytes: usize,
    /// Size of lengths in bytes.
    length_bytes: usize,
    /// Position to which addresses are relative.
    base: u64,
    /// How many more bytes of structures may be read.
    unread_bytes: u64,
}

impl<R: Read + Seek> Hdf5File<'_, R> {
    /// Reads the superblock and returns the address of the root group.
    fn root(&mut self) -> Result<u64> {
        let start = self.block(0, 96).or_else(|_| self.block(0, 48)).context("too short for an HDF5 file")?;
        ensure!(start.starts_with(SIGNATURE), "not an HDF5 file");
        let version = start[8];
        let (sizes, addresses) = match version {
            0 => (13, 24),
            1 => (13, 28),
            2 | 3 => (9, 12),
            _ => bail!("unsupported HDF5 superblock version {version}"),
        };
        (self.offset_bytes, self.length_bytes) = (start[sizes].into(), start[sizes + 1].into());
        ensure!(
            [4, 8].contains(&self.offset_bytes) && [4, 8].contains(&self.length_bytes),
            "unsupported HDF5 addresses of {} bytes",
            self.offset_bytes
        );
        let mut fields = Fields(start.get(addresses..).unwrap_or_default());
        let base = fields.number(self.offset_bytes)?;
        fields.skip(2 * self.offset_bytes)?;
        if version < 2 {
            // The address of the driver information, then the link name of the root group's entry.
            fields.skip(2 * self.offset_bytes)?;
        }
        let root = fields.number(self.offset_bytes)?;
        self.base = base;
        Ok(root)
    }

    /// Reads `length` bytes at an address.
    fn block(&mut self, address: u64, length: u64) -> Result<Vec<u8>> {
        let unread_bytes = self.unread_bytes.checked_sub(length);
        self.unread_bytes = unread_bytes
            .with_context(|| format!("the HDF5 headers exceed the limit of {STRUCTURE_BYTES_MAX} bytes"))?;
        let position = address.checked_add(self.base).context("invalid HDF5 address")?;
        self.source.seek(SeekFrom::Start(position))?;
        let mut bytes = vec![0; length as usize];
        self.source.read_exact(&mut bytes).context("the HDF5 file is truncated")?;
        Ok(bytes)
    }

    /// Reads the messages of an object header.
    fn messages(&mut self, address: u64) -> Result<Vec<Message>> {
        let start = self.block(address, 16)?;
        let is_new = start.starts_with(b"OHDR");
        let (flags, first) = if is_new {
            let flags = start[5];
            let times = if flags & 0x20 == 0 { 0 } else { 16 };
            let attributes = if flags & 0x10 == 0 { 0 } else { 4 };
            let size_at = 6 + times + attributes;
            let size_bytes = 1 << (flags & 3);
            let header = self.block(address, size_at + size_bytes)?;
            let size = Fields(&header[size_at as usize..]).number(size_bytes as usize)?;
            (flags, (address + size_at + size_bytes, size))
        } else {
            ensure!(start[0] == 1, "unsupported HDF5 object header version {}", start[0]);
            (0, (address + 16, Fields(&start[8..]).number(4)?))
        };
        let (mut blocks, mut messages) = (vec![first], Vec::new());
        let mut next = 0;
        while let Some((address, length)) = blocks.get(next).copied() {
            next += 1;
            let block = self.block(address, length)?;
            for (kind, content) in parse_messages(&block, is_new, flags)? {
                if kind == CONTINUATION {
                    let mut fields = Fields(&content);
                    let (address, length) =
                        (fields.number(self.offset_bytes)?, fields.number(self.length_bytes)?);
                    // New blocks have a signature and a checksum of 4 bytes each.
                    let frame = if is_new { 4 } else { 0 };
                    blocks.push((address.saturating_add(frame), length.saturating_sub(2 * frame)));
                } else {
                    messages.push((kind, content));
                }
            }
        }
        Ok(messages)
    }

    /// Returns the addresses of the objects in a group by name.
    fn links(&mut self, group: u64) -> Result<BTreeMap<String, u64>> {
        let mut links = BTreeMap::new();
        for (kind, content) in self.messages(group)? {
            match kind {
                SYMBOL_TABLE => {
                    let mut fields = Fields(&content);
                    let (tree, heap) = (fields.number(self.offset_bytes)?, fields.number(self.offset_bytes)?);
                    self.symbols(tree, heap, &mut links)?;
                }
                LINK => links.extend(parse_link(&content, self.offset_bytes)?),
                _ => {}
            }
        }
        Ok(links)
    }

    /// Reads the entries of a symbol table: a B-tree of nodes, with the names in a heap.
    fn symbols(&mut self, tree: u64, heap: u64, links: &mut BTreeMap<String, u64>) -> Result<()> {
        let (offset_bytes, length_bytes) = (self.offset_bytes, self.length_bytes);
        let header = self.block(heap, 8 + 2 * length_bytes as u64 + offset_bytes as u64)?;
        ensure!(header.starts_with(b"HEAP"), "invalid HDF5 heap");
        let mut fields = Fields(&header[8..]);
        let size = fields.number(length_bytes)?;
        fields.skip(length_bytes)?;
        let names = self.block(Fields(fields.0).number(offset_bytes)?, size)?;
        let mut nodes = vec![tree];
        let mut next = 0;
        while let Some(address) = nodes.get(next).copied() {
            next += 1;
            let start = self.block(address, 8)?;
            let count = Fields(&start[6..]).number(2)?;
            if start.starts_with(b"TREE") {
                let (key, child) = (length_bytes as u64, offset_bytes as u64);
                let node = self.block(address, 8 + 2 * child + count * (key + child))?;
                let mut fields = Fields(&node[8 + 2 * offset_bytes..]);
                for _ in 0..count {
                    fields.skip(length_bytes)?;
                    nodes.push(fields.number(offset_bytes)?);
                }
                continue;
            }
            ensure!(start.starts_with(b"SNOD"), "invalid HDF5 group node");
            let entry_bytes = 2 * offset_bytes + 24;
            let node = self.block(address, 8 + count * entry_bytes as u64)?;
            for entry in node[8..].chunks_exact(entry_bytes) {
                let mut fields = Fields(entry);
                let (name, object) = (fields.number(offset_bytes)?, fields.number(offset_bytes)?);
                let name = usize::try_from(name).ok().and_then(|start| names.get(start..));
                let name = name.and_then(|name| name.split(|byte| *byte == 0).next()).unwrap_or_default();
                links.insert(String::from_utf8_lossy(name).into_owned(), object);
            }
        }
        Ok(())
    }

    fn dataset(&mut self, address: u64) -> Result<MatrixLayout> {
        let messages = self.messages(address)?;
        let message = |kind: u16, name: &str| {
            let found = messages.iter().find(|(candidate, _)| *candidate == kind);
            found
                .map(|(_, content)| content.as_slice())
                .with_context(|| format!("has no {name}; is it a group?"))
        };
        let (rows, columns) = parse_shape(message(DATASPACE, "shape")?, self.length_bytes)?;
        let (number_type, is_big_endian) = parse_number_type(message(DATATYPE, "type")?)?;
        let data = message(DATA_LAYOUT, "data")?;
        let (version, class) = (data.first().copied().unwrap_or(0), data.get(1).copied().unwrap_or(0));
        ensure!(
            (3..=4).contains(&version) && class == 1,
            "its data is chunked or compressed; write it again with h5py, without `chunks`, `compression` and `maxshape`"
        );
        let start = Fields(&data[2..]).number(self.offset_bytes)?;
        let start = start.checked_add(self.base).context("has no data")?;
        Ok(MatrixLayout { is_big_endian, ..MatrixLayout::new(number_type, start, rows, columns) })
    }
}

/// Little-endian fields of a structure.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    /// Reads an unsigned integer of 1 to 8 bytes.
    fn number(&mut self, bytes: usize) -> Result<u64> {
        let (number, rest) = self.0.split_at_checked(bytes).context("an HDF5 structure is truncated")?;
        self.0 = rest;
        Ok(number.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }

    fn skip(&mut self, bytes: usize) -> Result<()> {
        self.0 = self.0.get(bytes..).context("an HDF5 structure is truncated")?;
        Ok(())
    }
}

/// Splits a block of an object header into its messages.
fn parse_messages(block: &[u8], is_new: bool, flags: u8) -> Result<Vec<Message>> {
    let (mut fields, mut messages) = (Fields(block), Vec::new());
    let header_bytes = match (is_new, flags & 0x04) {
        (false, _) => 8,
        (true, 0) => 4,
        (true, _) => 6,
    };
    // A gap at the end of a block is shorter than a message header.
    while fields.0.len() >= header_bytes {
        let kind = fields.number(if is_new { 1 } else { 2 })? as u16;
        let length = fields.number(2)? as usize;
        fields.skip(header_bytes - if is_new { 3 } else { 4 })?;
        let content = fields.0.get(..length).context("an HDF5 message is truncated")?.to_vec();
        fields.skip(length)?;
        messages.push((kind, content));
    }
    Ok(messages)
}

/// Parses a link message. Returns `None` for links that are not hard links.
fn parse_link(content: &[u8], offset_bytes: usize) -> Result<Option<(String, u64)>> {
    let mut fields = Fields(content);
    fields.skip(1)?;
    let flags = fields.number(1)?;
    if flags & 0x08 != 0 && fields.number(1)? != 0 {
        return Ok(None);
    }
    fields.skip(if flags & 0x04 == 0 { 0 } else { 8 })?;
    fields.skip(if flags & 0x10 == 0 { 0 } else { 1 })?;
    let length = fields.number(1 << (flags & 3))? as usize;
    let name = fields.0.get(..length).context("an HDF5 link is truncated")?;
    let name = String::from_utf8_lossy(name).into_owned();
    fields.skip(length)?;
    Ok(Some((name, fields.number(offset_bytes)?)))
}

/// Parses the numbers of rows and columns.
fn parse_shape(content: &[u8], length_bytes: usize) -> Result<(u64, u64)> {
    let mut fields = Fields(content);
    let (version, dimensions) = (fields.number(1)?, fields.number(1)?);
    fields.skip(if version == 1 { 6 } else { 2 })?;
    match dimensions {
        1 => Ok((fields.number(length_bytes)?, 1)),
        2 => Ok((fields.number(length_bytes)?, fields.number(length_bytes)?)),
        _ => bail!("has {dimensions} dimensions (only 1 or 2 are supported)"),
    }
}

/// Parses the type of the values. Returns the type and whether it is big-endian.
fn parse_number_type(content: &[u8]) -> Result<(NumberType, bool)> {
    let mut fields = Fields(content);
    let (class, bits) = (fields.number(1)? & 0x0f, fields.number(3)?);
    let (size, is_signed) = (fields.number(4)?, bits & 0x08 != 0);
    let number_type = match (class, size, is_signed) {
        (0, 1, true) => NumberType::I8,
        (0, 1, false) => NumberType::U8,
        (0, 2, true) => NumberType::I16,
        (0, 2, false) => NumberType::U16,
        (0, 4, true) => NumberType::I32,
        (0, 4, false) => NumberType::U32,
        (0, 8, true) => NumberType::I64,
        (0, 8, false) => NumberType::U64,
        (1, 2, _) => NumberType::F16,
        (1, 4, _) => NumberType::F32,
        (1, 8, _) => NumberType::F64,
        _ => bail!("its values are neither integers nor floats of 1 to 8 bytes"),
    };
    Ok((number_type, bits & 1 != 0))
}
