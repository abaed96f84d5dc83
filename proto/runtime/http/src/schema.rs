//! The methods, messages and enums of the public API, from the descriptors of its `.proto` files.

mod descriptors;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::Uri;
use prost::encoding::WireType;

/// The content types of one message, of a table, and of a stream.
pub const JSON: &str = "application/json";
pub const ARROW: &str = flotilla_table::ipc::CONTENT_TYPE;
pub const JSON_LINES: &str = "application/x-ndjson";

/// A test proves that the descriptors are valid and use only supported types.
pub static SCHEMA: LazyLock<Schema> =
    LazyLock::new(|| descriptors::read(flotilla_proto::DESCRIPTORS).unwrap_or_default());

#[derive(Debug, Default)]
pub struct Schema {
    /// By their HTTP paths.
    pub rpcs: BTreeMap<String, Rpc>,
    pub messages: Vec<MessageType>,
    pub enums: Vec<EnumType>,
}

#[derive(Debug)]
pub struct Rpc {
    pub service: String,
    pub grpc_path: Uri,
    pub doc: String,
    pub request: MessageId,
    pub response: MessageId,
    pub has_request_stream: bool,
    pub has_response_stream: bool,
}

impl Rpc {
    /// Returns the number of the request's field with messages of Arrow, if it has one.
    pub fn request_table(&self) -> Option<u32> {
        self.request.get().table_field().filter(|field| field.kind == Kind::Bytes).map(|field| field.number)
    }

    /// If the responses can be a stream of Arrow: the numbers of the field that requests it, and of the field
    /// that contains it.
    pub fn response_table(&self) -> Option<[u32; 2]> {
        let fields = [self.request.get().table_field()?, self.response.get().table_field()?];
        self.has_response_stream.then_some(fields.map(|field| field.number))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId(usize);

impl MessageId {
    pub fn get(self) -> &'static MessageType {
        &SCHEMA.messages[self.0]
    }
}

#[derive(Debug)]
pub struct MessageType {
    /// Without the package, such as `Filter.Range`.
    pub name: String,
    pub doc: String,
    /// At most 64.
    pub fields: Vec<Field>,
    pub notation: Notation,
}

impl MessageType {
    fn table_field(&self) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == "table" && field.kind != Kind::Text)
    }
}

/// The form of a message in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notation {
    /// An object with the names of the fields.
    Object,
    /// An object. A request can contain a list of records as columns.
    Record,
    /// An object, or the text of an expression.
    Filter,
    /// The value of the only field.
    Unwrapped,
    /// The value of the field that is set. The type of the JSON value selects the field.
    Union,
    /// A list of numbers or of lists, base64, or an object.
    Vector,
    /// Like the error of a whole call.
    Failure,
}

impl Notation {
    fn of(message_name: &str) -> Notation {
        match message_name {
            "Record" => Notation::Record,
            "Filter" => Notation::Filter,
            "Key" | "Value" => Notation::Union,
            "Vector" => Notation::Vector,
            "Failure" => Notation::Failure,
            "ListValue" | "MapValue" | "KeyList" | "MultivectorMember" | "Filter.List" | "Filter.Ring" => {
                Notation::Unwrapped
            }
            _ => Notation::Object,
        }
    }
}

/// Positions of the fields of `Vector`, and of the entry of a map.
pub const VECTOR_VALUES: usize = 0;
pub const VECTOR_INDICES: usize = 1;
pub const VECTOR_MEMBERS: usize = 2;
pub const VECTOR_SPANS: usize = 3;
pub const ENTRY_KEY: usize = 0;
pub const ENTRY_VALUE: usize = 1;

#[derive(Debug)]
pub struct Field {
    pub name: String,
    pub doc: String,
    pub number: u32,
    pub kind: Kind,
    pub cardinality: Cardinality,
}

impl Field {
    pub fn notation(&self) -> Option<Notation> {
        match self.kind {
            Kind::Message(id) => Some(id.get().notation),
            _ => None,
        }
    }

    /// Returns whether the field is a list of numbers, which share one tag on the wire.
    pub fn is_packed(&self) -> bool {
        self.cardinality == Cardinality::List && self.kind.wire_type() != WireType::LengthDelimited
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cardinality {
    /// One value; absent means the default.
    One,
    Optional,
    /// A member of the `oneof` with this index.
    Oneof(i32),
    List,
    /// Contains the type of the entries.
    Map(MessageId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Fixed64,
    Float,
    Double,
    Text,
    Bytes,
    /// Contains an index of [`Schema::enums`].
    Enum(usize),
    Message(MessageId),
}

impl Kind {
    pub fn wire_type(self) -> WireType {
        match self {
            Kind::Float => WireType::ThirtyTwoBit,
            Kind::Double | Kind::Fixed64 => WireType::SixtyFourBit,
            Kind::Text | Kind::Bytes | Kind::Message(_) => WireType::LengthDelimited,
            _ => WireType::Varint,
        }
    }

    /// Returns the smallest and the largest value of an integer type.
    pub fn bounds(self) -> Option<(i64, u64)> {
        match self {
            Kind::Int32 => Some((i32::MIN.into(), i32::MAX as u64)),
            Kind::Int64 => Some((i64::MIN, i64::MAX as u64)),
            Kind::Uint32 => Some((0, u32::MAX.into())),
            Kind::Uint64 | Kind::Fixed64 => Some((0, u64::MAX)),
            _ => None,
        }
    }

    /// Returns whether this is an integer type that can store `number`.
    pub fn contains(self, number: i128) -> bool {
        self.bounds().is_some_and(|(min, max)| (min.into()..=max.into()).contains(&number))
    }
}

#[derive(Debug)]
pub struct EnumType {
    pub name: String,
    pub doc: String,
    pub values: Vec<EnumValue>,
}

impl EnumType {
    pub fn names(&self) -> Vec<&str> {
        self.values.iter().map(|value| value.name.as_str()).collect()
    }
}

#[derive(Debug)]
pub struct EnumValue {
    /// In lower case, without the prefix of the type.
    pub name: String,
    pub doc: String,
    pub number: i32,
}
