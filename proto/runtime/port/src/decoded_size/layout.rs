//! Derives the sizes of the generated Rust types from the descriptors.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use rustc_hash::FxHashMap;

use super::{CATALOGUE_CHANGE_COPIES, MethodSignature, PATCH_COPIES, ServiceLayouts};

/// Number of lists and maps in one message that have their own counter. Further ones share the counters.
pub(super) const LIST_COUNTERS: usize = 8;
/// Size of a `String`, a `Vec` or a `BTreeMap`; of `Bytes`; and of a pointer or the tag of an enum.
const COLLECTION_BYTES: usize = 24;
const SHARED_BYTES: usize = 32;
const WORD_BYTES: usize = 8;

/// Lists whose elements the server decodes one at a time, with the type of these elements.
const RECORD_LISTS: [(&str, &str); 5] = [
    (".flotilla.v1.UpsertRequest.records", ".flotilla.v1.Record"),
    (".flotilla.v1.ReplaceRequest.records", ".flotilla.v1.Record"),
    (".flotilla.shard.v2.Records.records", ".flotilla.v1.Record"),
    (".flotilla.shard.v2.ReplacePart.records", ".flotilla.v1.Record"),
    (".qdrant.UpsertPoints.points", ".qdrant.PointStruct"),
];
/// The server keeps the elements of this type encoded until it parses them.
const ENCODED_ELEMENT: &str = ".qdrant.Condition";
/// Fields with values for one record, besides those with the name `payload`.
const PAYLOAD_FIELDS: [&str; 4] = [
    ".flotilla.v1.Patch.set",
    ".flotilla.v1.PatchMatching.set",
    ".flotilla.v1.PayloadChange.merge",
    ".flotilla.v1.PayloadChange.replace",
];
/// Messages that the server copies while it checks them or sends them to a partition, with the number of
/// copies.
const COPIED_MESSAGES: [(&str, usize); 11] = [
    (".flotilla.v1.AggregateRequest", 1),
    (".flotilla.v1.CountRequest", 1),
    (".flotilla.v1.DeleteRequest", 1),
    (".flotilla.v1.Filter", 1),
    (".flotilla.v1.Patch", PATCH_COPIES),
    (".flotilla.v1.PatchMatching", PATCH_COPIES),
    (".flotilla.v1.PatchRequest", 1),
    (".flotilla.v1.PayloadChange", PATCH_COPIES),
    (".flotilla.v1.QueryRequest", 1),
    (".flotilla.v1.ScanRequest", 1),
    (".flotilla.v1.SearchRequest", 1),
];
/// Requests that change the catalogue. They count [`CATALOGUE_CHANGE_COPIES`] times.
const CATALOGUE_CHANGES: [&str; 3] = [
    ".flotilla.v1.CreateCollectionRequest",
    ".flotilla.v1.UpdateAliasesRequest",
    ".flotilla.v1.UpdateCollectionRequest",
];

/// The conversion of these enums rejects an unknown value itself, with the whole path of its field.
const CONVERTED_ENUMS: [&str; 6] = [
    ".flotilla.v1.Datatype",
    ".flotilla.v1.Distance",
    ".flotilla.v1.FieldType",
    ".flotilla.v1.IndexKind",
    ".flotilla.v1.VectorKind",
    ".flotilla.v1.WriteMode",
];

#[derive(Debug)]
pub(super) struct MessageLayout {
    pub(super) name: String,
    /// By field number.
    pub(super) fields: Vec<Option<FieldLayout>>,
    /// See [`COPIED_MESSAGES`].
    pub(super) copies: usize,
    /// How often each allocation of the message counts if it is a request.
    pub(super) factor: usize,
    /// Whether clients can send the message.
    pub(super) is_public: bool,
    /// The numbers of the fields that are known to have no effect.
    pub(super) reserved: Vec<Range<i32>>,
}

#[derive(Clone, Debug)]
pub(super) struct FieldLayout {
    /// `Message.field`.
    pub(super) name: String,
    pub(super) is_payload: bool,
    pub(super) storage: Storage,
    pub(super) content: Content,
    /// Size of one value, without its own allocations.
    pub(super) element_bytes: usize,
    /// The values to accept; empty unless the field is an enum.
    pub(super) known_values: Vec<i32>,
}

/// The place of the values of a field. Lists and maps have the index of their counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Inline,
    Boxed,
    List(usize),
    Map(usize),
}

impl Storage {
    /// Returns the least that one value adds to the stored size of a payload.
    pub(super) fn stored_bytes_min(self) -> usize {
        match self {
            Storage::Inline | Storage::Boxed => 0,
            Storage::List(_) => 1,
            Storage::Map(_) => 2,
        }
    }
}

/// The encoding of the values of a field. Messages have the index of their layout.
#[derive(Clone, Copy, Debug)]
pub(super) enum Content {
    /// A number with this size in bytes.
    Fixed(usize),
    Varint,
    Text,
    Message(usize),
    /// An element of one of the [`RECORD_LISTS`].
    Record(usize),
}

impl ServiceLayouts {
    /// Computes the layouts from an encoded `FileDescriptorSet`. The result has no methods if the descriptors
    /// are damaged. `is_strict` selects the methods `package.Service/Method` that reject unknown fields.
    pub fn new(descriptors: &[u8], is_strict: fn(&str) -> bool) -> ServiceLayouts {
        let files = FileDescriptorSet::decode(descriptors).unwrap_or_default().file;
        let mut types = MessageTypes::default();
        for file in &files {
            types.add(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
        }
        let mut methods = FxHashMap::default();
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let Some(request) = types.indexes.get(method.input_type()) else { continue };
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let signature = MethodSignature {
                        request: *request,
                        has_request_stream: method.client_streaming(),
                        has_response_stream: method.server_streaming(),
                        is_strict: is_strict(&path[1..]),
                    };
                    methods.insert(path, signature);
                }
            }
        }
        ServiceLayouts { messages: (0..types.all.len()).map(|index| types.layout(index)).collect(), methods }
    }
}

/// All messages of the descriptors, with their full names.
#[derive(Default)]
struct MessageTypes<'a> {
    all: Vec<(String, &'a DescriptorProto)>,
    indexes: HashMap<String, usize>,
    known_values: HashMap<String, Vec<i32>>,
}

impl<'a> MessageTypes<'a> {
    fn add(&mut self, parent: &str, messages: &'a [DescriptorProto], enums: &[EnumDescriptorProto]) {
        for each in enums {
            let values = each.value.iter().map(|value| value.number()).collect();
            self.known_values.insert(format!("{parent}.{}", each.name()), values);
        }
        for message in messages {
            let name = format!("{parent}.{}", message.name());
            self.indexes.insert(name.clone(), self.all.len());
            self.all.push((name.clone(), message));
            self.add(&name, &message.nested_type, &message.enum_type);
        }
    }

    fn layout(&self, index: usize) -> MessageLayout {
        let (name, message) = &self.all[index];
        let number_max = message.field.iter().map(FieldDescriptorProto::number).max().unwrap_or(0);
        let mut fields = vec![None; number_max as usize + 1];
        let mut lists = 0;
        for field in &message.field {
            fields[field.number() as usize] = Some(self.field_layout(index, field, lists % LIST_COUNTERS));
            lists += usize::from(field.label() == Label::Repeated);
        }
        let copies =
            COPIED_MESSAGES.iter().find(|(copied, _)| copied == name).map_or(0, |(_, copies)| *copies);
        let factor = if CATALOGUE_CHANGES.contains(&name.as_str()) { CATALOGUE_CHANGE_COPIES } else { 1 };
        let is_public = name.starts_with(".flotilla.v1.") || name.starts_with(".qdrant.");
        let reserved = message.reserved_range.iter().map(|range| range.start()..range.end()).collect();
        MessageLayout { name: message.name().to_owned(), fields, copies, factor, is_public, reserved }
    }

    fn field_layout(&self, parent: usize, field: &FieldDescriptorProto, counter: usize) -> FieldLayout {
        let (parent_name, message) = &self.all[parent];
        let name = format!("{}.{}", message.name(), field.name());
        let full_name = format!("{parent_name}.{}", field.name());
        let is_payload = field.name() == "payload" || PAYLOAD_FIELDS.contains(&full_name.as_str());
        let record = RECORD_LISTS.iter().find(|(list, _)| *list == full_name);
        if let Some(record) = record.and_then(|(_, record)| self.indexes.get(*record)) {
            let content = Content::Record(*record);
            return FieldLayout {
                name,
                is_payload,
                storage: Storage::List(counter),
                content,
                element_bytes: SHARED_BYTES,
                known_values: Vec::new(),
            };
        }
        let child = self.message_of(field);
        let is_map = child
            .and_then(|child| self.all[child].1.options.as_ref())
            .is_some_and(|options| options.map_entry());
        let storage = match field.label() {
            Label::Repeated if is_map => Storage::Map(counter),
            Label::Repeated => Storage::List(counter),
            _ if self.is_boxed(parent, field) => Storage::Boxed,
            _ => Storage::Inline,
        };
        let content = match (child, field.r#type()) {
            (Some(child), _) => Content::Message(child),
            (None, Type::String | Type::Bytes) => Content::Text,
            (None, Type::Float | Type::Fixed32 | Type::Sfixed32) => Content::Fixed(4),
            (None, Type::Double | Type::Fixed64 | Type::Sfixed64) => Content::Fixed(8),
            (None, _) => Content::Varint,
        };
        let is_encoded = field.label() == Label::Repeated && field.type_name() == ENCODED_ELEMENT;
        let element_bytes = if is_encoded { SHARED_BYTES } else { self.value_bytes(field) };
        let known_values = self
            .known_values
            .get(field.type_name())
            .filter(|_| !CONVERTED_ENUMS.contains(&field.type_name()));
        let known_values = known_values.cloned().unwrap_or_default();
        FieldLayout { name, is_payload, storage, content, element_bytes, known_values }
    }

    fn message_of(&self, field: &FieldDescriptorProto) -> Option<usize> {
        self.indexes.get(field.type_name()).copied()
    }

    /// Returns whether the value of the field can contain its parent without a list between them. The
    /// generator boxes such fields.
    fn is_boxed(&self, parent: usize, field: &FieldDescriptorProto) -> bool {
        let mut reached: Vec<usize> = self.message_of(field).into_iter().collect();
        let mut position = 0;
        while let Some(next) = reached.get(position) {
            let fields = self.all[*next].1.field.iter().filter(|field| field.label() != Label::Repeated);
            for child in fields.filter_map(|field| self.message_of(field)) {
                if !reached.contains(&child) {
                    reached.push(child);
                }
            }
            position += 1;
        }
        reached.contains(&parent)
    }

    /// Returns the size of one value of the field.
    fn value_bytes(&self, field: &FieldDescriptorProto) -> usize {
        match field.r#type() {
            Type::Message | Type::Group => self.message_of(field).map_or(0, |child| self.struct_bytes(child)),
            Type::String => COLLECTION_BYTES,
            Type::Bytes => SHARED_BYTES,
            Type::Double | Type::Int64 | Type::Uint64 | Type::Sint64 | Type::Fixed64 | Type::Sfixed64 => 8,
            _ => 4,
        }
    }

    /// Returns the size of the struct of a message, or slightly more.
    fn struct_bytes(&self, index: usize) -> usize {
        let mut bytes = 0;
        // An optional field is a `oneof` with one variant.
        let mut oneofs: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
        for field in &self.all[index].1.field {
            let field_bytes = match field.label() {
                Label::Repeated => COLLECTION_BYTES,
                _ if self.is_boxed(index, field) => WORD_BYTES,
                _ => self.value_bytes(field),
            };
            match field.oneof_index {
                Some(oneof) => oneofs.entry(oneof).or_default().push(field_bytes),
                None if field.r#type() == Type::Message => bytes += enum_bytes(&[field_bytes]),
                None => bytes += field_bytes,
            }
        }
        (bytes + oneofs.values().map(|variants| enum_bytes(variants)).sum::<usize>())
            .next_multiple_of(WORD_BYTES)
    }
}

/// Returns the size of an optional enum with variants of these sizes. The compiler stores the tag within a
/// single collection.
fn enum_bytes(variants: &[usize]) -> usize {
    let largest = variants.iter().copied().max().unwrap_or(0);
    let collections = variants.iter().filter(|bytes| **bytes >= COLLECTION_BYTES).count();
    if collections == 1 && largest <= SHARED_BYTES { largest } else { largest + WORD_BYTES }
}
