#!/usr/bin/env bash
# The row reader of the Rust crate parquet 58.4.1 returns timestamps with less precision, or as integers.
#
# Expected: the same instant has the same value in both encodings, or the reader returns an error.
# Behavior: `SerializedFileReader::get_row_iter` returns INT96 in milliseconds, although it contains nanoseconds: the other digits
#   are lost. It returns INT64 with the type TIMESTAMP(NANOS) as `Field::Long`, like a column of integers.
# Relevance: Spark 3 writes INT96 by default, and pandas 2 writes nanoseconds. An import with this reader gives events within a
#   millisecond the same time, and creates integer fields instead of datetimes. Read the bytes of INT96, and take the type
#   of INT64 from the schema. Flotilla does both.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
mkdir "$folder/src"
cat > "$folder/Cargo.toml" <<'END'
[package]
name = "timestamps"
edition = "2024"
[dependencies]
bytes = "1"
parquet = { version = "=58.4.1", default-features = false }
[workspace]
END
cat > "$folder/src/main.rs" <<'END'
use std::sync::Arc;

use parquet::data_type::{Int64Type, Int96, Int96Type};
use parquet::file::{reader::FileReader, serialized_reader::SerializedFileReader, writer::SerializedFileWriter};

fn main() -> parquet::errors::Result<()> {
    let schema = "message events { required int96 int96; required int64 nanos (TIMESTAMP(NANOS, true)); }";
    // 1970-01-02 00:00:00.123456789. INT96 contains the nanoseconds of the day, and the Julian day.
    let nanos = 86_400_123_456_789;
    let mut int96 = Int96::new();
    int96.set_data(123_456_789, 0, 2_440_589);
    assert_eq!(int96.to_nanos(), nanos);

    let schema = Arc::new(parquet::schema::parser::parse_message_type(schema)?);
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, Arc::default())?;
    let mut group = writer.next_row_group()?;
    let mut column = group.next_column()?.unwrap();
    column.typed::<Int96Type>().write_batch(&[int96], None, None)?;
    column.close()?;
    let mut column = group.next_column()?.unwrap();
    column.typed::<Int64Type>().write_batch(&[nanos], None, None)?;
    column.close()?;
    group.close()?;
    let reader = SerializedFileReader::new(bytes::Bytes::from(writer.into_inner()?))?;
    for row in reader.get_row_iter(None)? {
        row?.get_column_iter().for_each(|(name, value)| println!("{name}: {value:?}"));
    }
    Ok(())
}
END
cargo run --quiet --manifest-path "$folder/Cargo.toml" | tee "$folder/output"
diff "$folder/output" - <<'END' || { echo "the row reader has changed" >&2; exit 1; }
int96: TimestampMillis(86400123)
nanos: Long(86400123456789)
END
