use std::io::Cursor;

use super::*;

fn npy(version: u8, header: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = b"\x93NUMPY".to_vec();
    bytes.extend([version, 0]);
    match version {
        1 => bytes.extend((header.len() as u16).to_le_bytes()),
        _ => bytes.extend((header.len() as u32).to_le_bytes()),
    }
    bytes.extend(header.as_bytes());
    bytes.extend(body);
    bytes
}

fn header(kind: &str, shape: &str) -> String {
    format!("{{'descr': '{kind}', 'fortran_order': False, 'shape': {shape}, }}          \n")
}

fn floats(bytes: &[u8]) -> Result<Vec<Vec<f32>>> {
    let mut reader = VectorFileReader::npy(Cursor::new(bytes))?;
    let mut rows = Vec::new();
    let mut row = Vec::new();
    while reader.next_f32(&mut row)? {
        rows.push(row.clone());
    }
    assert_eq!(rows.len() as u64, reader.rows());
    Ok(rows)
}

/// Writes a file and reads it as a matrix.
fn matrix(name: &str, bytes: &[u8]) -> Result<Matrix> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join(name), bytes).unwrap();
    read_f32_matrix(&folder.path().join(name))
}

#[test]
fn npy_types_are_converted() {
    let f4: Vec<u8> = [1.5f32, -2.0, 0.25, 8.0].iter().flat_map(|x| x.to_le_bytes()).collect();
    for version in [1, 2, 3] {
        let rows = floats(&npy(version, &header("<f4", "(2, 2)"), &f4)).unwrap();
        assert_eq!(rows, [[1.5, -2.0], [0.25, 8.0]]);
    }
    let cases: [(&str, Vec<u8>); 16] = [
        ("<f2", [0x3c00u16, 0xc000].iter().flat_map(|x| x.to_le_bytes()).collect()),
        (">f2", [0x3c00u16, 0xc000].iter().flat_map(|x| x.to_be_bytes()).collect()),
        (">f4", [1.0f32, -2.0].iter().flat_map(|x| x.to_be_bytes()).collect()),
        ("<f8", [1.0f64, -2.0].iter().flat_map(|x| x.to_le_bytes()).collect()),
        (">f8", [1.0f64, -2.0].iter().flat_map(|x| x.to_be_bytes()).collect()),
        ("|i1", [1i8, -2].iter().flat_map(|x| x.to_le_bytes()).collect()),
        ("|u1", vec![1, 2]),
        ("<i2", [1i16, -2].iter().flat_map(|x| x.to_le_bytes()).collect()),
        (">i2", [1i16, -2].iter().flat_map(|x| x.to_be_bytes()).collect()),
        ("<u2", [1u16, 2].iter().flat_map(|x| x.to_le_bytes()).collect()),
        ("<i4", [1i32, -2].iter().flat_map(|x| x.to_le_bytes()).collect()),
        (">i4", [1i32, -2].iter().flat_map(|x| x.to_be_bytes()).collect()),
        ("<i8", [1i64, -2].iter().flat_map(|x| x.to_le_bytes()).collect()),
        ("<u4", [1u32, 2].iter().flat_map(|x| x.to_le_bytes()).collect()),
        ("<u8", [1u64, 2].iter().flat_map(|x| x.to_le_bytes()).collect()),
        (">u8", [1u64, 2].iter().flat_map(|x| x.to_be_bytes()).collect()),
    ];
    for (kind, body) in cases {
        let second = if kind.contains('u') { 2.0 } else { -2.0 };
        assert_eq!(floats(&npy(1, &header(kind, "(2,)"), &body)).unwrap(), [[1.0], [second]], "{kind}");
        let mut row = Vec::new();
        let bytes = npy(1, &header(kind, "(1, 2)"), &body);
        let read = VectorFileReader::npy(Cursor::new(bytes)).unwrap().next_i64(&mut row);
        assert_eq!(read.is_ok(), !kind.contains('f'), "{kind}");
        assert!(read.is_err() || row == [1, second as i64], "{kind}");
    }
    let bits = floats(&npy(1, &header("|b1", "(1, 3)"), &[1, 0, 1])).unwrap();
    assert_eq!(bits, [[1.0, 0.0, 1.0]]);
}

#[test]
fn fortran_order_is_transposed() {
    let header = |kind: &str, shape: &str| header(kind, shape).replace("False", "True");
    let columns: Vec<u8> =
        [1.0f32, 2.0, 3.0, 10.0, 20.0, 30.0].iter().flat_map(|x| x.to_be_bytes()).collect();
    let rows = floats(&npy(1, &header(">f4", "(3, 2)"), &columns)).unwrap();
    assert_eq!(rows, [[1.0, 10.0], [2.0, 20.0], [3.0, 30.0]]);
    assert_eq!(floats(&npy(1, &header("|u1", "(2,)"), &[7, 8])).unwrap(), [[7.0], [8.0]]);
    // More rows than a block contains. Each column contains the row numbers.
    let row_count = 20_u8;
    let column_count = 1 << 20;
    let body = (0..row_count).collect::<Vec<u8>>().repeat(column_count);
    let bytes = npy(1, &header("|u1", &format!("({row_count}, {column_count})")), &body);
    let mut reader = VectorFileReader::npy(Cursor::new(bytes)).unwrap();
    let mut row = Vec::new();
    for number in 0..row_count {
        assert!(reader.next_f32(&mut row).unwrap());
        let number = f32::from(number);
        assert_eq!([row[0], row[77], row[column_count - 1]], [number; 3]);
    }
    assert!(!reader.next_f32(&mut row).unwrap());
}

#[test]
fn unsupported_arrays_are_rejected() {
    let error_of = |bytes: &[u8]| format!("{:#}", floats(bytes).unwrap_err());
    assert!(error_of(b"PK").contains("too short"));
    assert!(error_of(b"not numpy at all").contains("not an .npy"));
    assert!(error_of(&npy(9, "", &[])).contains("version 9"));
    assert!(error_of(&npy(1, &header("<c8", "(1,)"), &[])).contains("<c8"));
    assert!(error_of(&npy(1, &header("<f4", "(1, 2, 3)"), &[])).contains("3 dimensions"));
    assert!(error_of(&npy(1, &header("<f4", "()"), &[])).contains("0 dimensions"));
    assert!(
        error_of(&npy(1, &header("<f4", "(3, 0)"), &[]))
            .contains("rows of 0 values are not supported, only 1 to 1048576")
    );
    assert!(error_of(&npy(1, &header("<f4", "(3, 99999999999)"), &[])).contains("99999999999"));
    assert!(error_of(&npy(1, &header("<f4", "(-1,)"), &[])).contains("-1"));
    assert!(
        error_of(&npy(1, &header("<f4", "(3, 2)"), &[0; 9])).contains("truncated: its header declares 3 x 2")
    );
    assert!(error_of(&npy(1, "{'descr': [('a', '<f4')]}", &[])).contains("type"));
    assert!(error_of(&npy(1, "{}", &[])).contains("descr"));
    assert!(
        error_of(&[b"\x93NUMPY\x02\x00".as_slice(), &u32::MAX.to_le_bytes()].concat())
            .contains("header of 4294967295 bytes, the limit is 65536")
    );
}

#[test]
fn truncated_file_is_rejected_on_open() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.npy");
    std::fs::write(&path, npy(1, &header("<f4", "(1000000000, 4)"), &[0; 64])).unwrap();
    assert!(format!("{:#}", open(&path).unwrap_err()).contains("truncated"));
    std::fs::write(&path, npy(1, &header("<f4", "(2, 4)"), &[0; 32])).unwrap();
    assert_eq!(read_f32_matrix(&path).unwrap(), Matrix { data: vec![0.0; 8], columns: 4 });
    assert!(open(&folder.path().join("none.npy")).is_err());
}

#[test]
fn benchmark_files_are_read() {
    let floats = |values: &[f32]| values.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<u8>>();
    let two = 2_u32.to_le_bytes();
    let expected = Matrix { data: vec![1.0, 2.0, 3.0, 4.0], columns: 2 };
    let rows = [&two[..], &floats(&[1.0, 2.0]), &two, &floats(&[3.0, 4.0])].concat();
    assert_eq!(matrix("a.fvecs", &rows).unwrap(), expected);
    assert_eq!(matrix("a.bvecs", &[&two[..], &[1, 2], &two, &[3, 4]].concat()).unwrap(), expected);
    assert_eq!(
        matrix("a.fbin", &[&two[..], &two, &floats(&[1.0, 2.0, 3.0, 4.0])].concat()).unwrap(),
        expected
    );
    assert_eq!(matrix("a.u8bin", &[&two[..], &two, &[1, 2, 3, 4]].concat()).unwrap(), expected);
    let negative = Matrix { data: vec![-1.0, 2.0, 3.0, 4.0], columns: 2 };
    assert_eq!(matrix("a.i8bin", &[&two[..], &two, &[255, 2, 3, 4]].concat()).unwrap(), negative);
    for (name, bytes, expected) in [
        ("a.fvecs", &rows[..23], "the file size of 23 bytes is not a multiple of 12"),
        (
            "a.fvecs",
            &[&rows[..12], &[3], &rows[13..]].concat(),
            "row 1 of 2: 3 values, but the first row has 2",
        ),
        ("a.fvecs", &[], "truncated"),
        ("a.fbin", &[&two[..], &two, &[0; 15]].concat(), "declares 2 x 2 values, it has 23 bytes"),
        ("a.u8bin", &[&two[..], &two, &[0; 5]].concat(), "2 x 2 values in 4 bytes, but the file has 5"),
        ("a.u8bin", &[&two[..], &u32::MAX.to_le_bytes()].concat(), "rows of 4294967295 values"),
    ] {
        let error = format!("{:#}", matrix(name, bytes).unwrap_err());
        assert!(error.contains(expected), "{name}: {error}");
    }
}

/// Written by h5py 3 with the datasets of an ANN benchmark: `train`, `test` (big-endian), `neighbors` and
/// `distances`.
const BENCHMARK: &[u8] = include_bytes!("tests/ann.hdf5");
/// Written by h5py 3 with `libver="latest"`. Contains only the dataset `emb`.
const LATEST_VERSION: &[u8] = include_bytes!("tests/latest.hdf5");

#[test]
fn hdf5_datasets_are_read() {
    let folder = tempfile::tempdir().unwrap();
    let write = |bytes: &[u8]| std::fs::write(folder.path().join("a.hdf5"), bytes).unwrap();
    let read = |name: &str| read_f32_matrix(&folder.path().join(name));
    let expected = Matrix { data: vec![1.5, -2.0, 3.0, 4.0, 5.0, 6.0], columns: 2 };
    write(LATEST_VERSION);
    assert_eq!(read("a.hdf5").unwrap(), expected);
    write(BENCHMARK);
    assert_eq!(read("a.hdf5").unwrap(), expected);
    assert_eq!(read("a.hdf5:test").unwrap(), Matrix { data: vec![1.5, -2.0], columns: 2 });
    let mut row = Vec::new();
    let path = folder.path().join("a.hdf5:neighbors");
    assert!(open(&path).unwrap().next_i64(&mut row).unwrap());
    assert_eq!(row, [2, 0]);
    let error = format!("{:#}", read("a.hdf5:base").unwrap_err());
    assert!(error.contains("no dataset `base`; the file has [distances, neighbors, test, train]"), "{error}");
    // The second byte of the data layout is its class, 2 for chunks.
    let layout = BENCHMARK.windows(10).position(|bytes| bytes == [3, 1, 0, 24, 0, 0, 0, 0, 0, 0]).unwrap();
    let mut chunked = BENCHMARK.to_vec();
    chunked[layout + 1] = 2;
    write(&chunked);
    let error = format!("{:#}", read("a.hdf5").unwrap_err());
    assert!(error.contains("dataset `train`: its data is chunked or compressed; write it again"), "{error}");
}

#[test]
fn damaged_hdf5_files_are_rejected() {
    for file in [BENCHMARK, LATEST_VERSION] {
        let open = |bytes: &[u8]| {
            let layout = hdf5::layout(Cursor::new(bytes.to_vec()), None)?;
            VectorFileReader::new(Cursor::new(bytes.to_vec()), layout)
        };
        for length in 0..=file.len() {
            assert_eq!(open(&file[..length]).is_ok(), length == file.len(), "{length} bytes");
        }
        // Each changed byte causes an error or other values, but no panic.
        for position in 0..file.len() {
            let mut damaged = file.to_vec();
            damaged[position] ^= 0xff;
            _ = open(&damaged);
        }
    }
}
