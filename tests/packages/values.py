"""One table of typed values, with the value that each way into a collection must store."""

import datetime
import json
import uuid
from dataclasses import dataclass
from decimal import Decimal

import numpy
import pyarrow as pa

F16 = numpy.float16
F32 = numpy.float32
AT = datetime.datetime(2026, 1, 31, 8)
BERLIN = datetime.timezone(datetime.timedelta(hours=1))
ID = "0191d2a4-7b3c-7def-8abc-0123456789ab"


@dataclass
class Value:
    arrow_type: pa.DataType
    python: object
    stored: object
    field_type: str | None
    javascript: str | None = None
    """Default: the JSON of `stored`."""


VALUES = {
    "f16": Value(pa.float16(), F16(4.7), 4.7, "float"),
    "f32": Value(pa.float32(), F32(4.7), 4.7, "float"),
    "f32_whole": Value(pa.float32(), F32(3), 3.0, "float"),
    "f32_tie": Value(pa.float32(), F32(2097152.25), 2097152.2, "float"),
    "f64": Value(pa.float64(), float(F32(4.7)), 4.699999809265137, "float"),
    "f64_large": Value(pa.float64(), 1e20, 1e20, "float", "1e20"),
    "i8": Value(pa.int8(), numpy.int8(-128), -128, "integer"),
    "i64": Value(pa.int64(), 2**53 + 1, 2**53 + 1, "integer", "2n ** 53n + 1n"),
    "i64_min": Value(pa.int64(), -(2**63), -(2**63), "integer"),
    "u64": Value(pa.uint64(), numpy.uint64(2**64 - 1), 2**64 - 1, "integer"),
    "decimal": Value(pa.decimal128(9, 2), Decimal("4.70"), 4.7, "float"),
    "decimal_whole": Value(pa.decimal128(20, 0), Decimal(2**63), 2**63, "integer"),
    "flag": Value(pa.bool_(), numpy.True_, True, "bool"),
    "text": Value(pa.string(), 'a, "ä"\n🚢', 'a, "ä"\n🚢', "keyword"),
    "digits": Value(pa.string(), "42", "42", "keyword"),
    "uuid": Value(pa.uuid(), uuid.UUID(ID), ID, "uuid"),
    "day": Value(pa.date32(), AT.date(), "2026-01-31", "datetime"),
    "clock": Value(pa.time64("us"), datetime.time(7, 8, 9, 120_000), "07:08:09.12", "keyword"),
    "naive": Value(pa.timestamp("us"), AT, "2026-01-31T08:00:00Z", "datetime", "new Date('2026-01-31T08:00Z')"),
    "zoned": Value(
        pa.timestamp("ms", "+01:00"),
        AT.replace(microsecond=500_000, tzinfo=BERLIN),
        "2026-01-31T07:00:00.500Z",
        "datetime",
        "new Date('2026-01-31T08:00:00.5+01:00')",
    ),
    "nanos": Value(
        pa.timestamp("ns"),
        numpy.datetime64("2026-01-31T08:00:00.000000001"),
        "2026-01-31T08:00:00.000000001Z",
        "datetime",
    ),
    "f16_list": Value(pa.list_(pa.float16()), numpy.array([4.7, 0.1], F16), [4.7, 0.1], "float"),
    "f32_list": Value(
        pa.list_(pa.float32()),
        numpy.array([4.7, 3, 2097152.25], F32),
        [4.7, 3.0, 2097152.2],
        "float",
        "Float32Array.of(4.7, 3, 2097152.25)",
    ),
    "time_list": Value(pa.list_(pa.timestamp("ns")), [AT], ["2026-01-31T08:00:00Z"], "datetime"),
    "struct": Value(
        pa.struct({"x": pa.float32(), "rows": pa.list_(pa.struct({"y": pa.float32(), "z": pa.float64()}))}),
        {"x": F32(4.7), "rows": [{"y": F32(0.1), "z": None}]},
        {"x": 4.7, "rows": [{"y": 0.1, "z": None}]},
        None,
    ),
    "map": Value(pa.map_(pa.string(), pa.float32()), {"x": F32(4.7)}, {"x": 4.7}, None),
    "json": Value(pa.json_(), {"x": [1, "a"]}, {"x": [1, "a"]}, None),
}
STORED = {name: value.stored for name, value in VALUES.items()}


def arrow_column(value):
    if value.arrow_type == pa.json_():
        return pa.array([json.dumps(value.python), None], pa.json_())
    if value.arrow_type == pa.uuid():
        return pa.array([value.python.bytes, None], pa.uuid())
    return pa.array([value.python, None], value.arrow_type)


def arrow_table(key):
    """One row with all values, and a row with the key `empty` and only nulls."""
    return pa.table({"key": [key, "empty"], **{name: arrow_column(value) for name, value in VALUES.items()}})


def exact(value):
    """Distinguishes 1, 1.0 and true, unlike `==`."""
    if isinstance(value, dict):
        return {name: json.dumps(item, sort_keys=True) for name, item in value.items()}
    return json.dumps(value, sort_keys=True)
