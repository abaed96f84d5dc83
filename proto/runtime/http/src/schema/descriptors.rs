//! Reads the schema from the descriptors of the `.proto` files.

use flotilla_port::json_error::API_PREFIX;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
};

use super::{Cardinality, EnumType, EnumValue, Field, Kind, MessageId, MessageType, Notation, Rpc, Schema};

const PACKAGE: &str = "flotilla.v1";
/// Field numbers in `descriptor.proto`, from which the paths of comments are built. `MEMBERS` are fields,
/// values or methods.
const MEMBERS: i32 = 2;
const NESTED_MESSAGES: i32 = 3;
const NESTED_ENUMS: i32 = 4;
const FILE_MESSAGES: i32 = 4;
const FILE_ENUMS: i32 = 5;
const FILE_SERVICES: i32 = 6;

/// Returns `None` if the descriptors are damaged or use an unsupported type.
pub(super) fn read(descriptors: &[u8]) -> Option<Schema> {
    let mut files = FileDescriptorSet::decode(descriptors).ok()?.file;
    files.retain(|file| file.package() == PACKAGE);
    let roots: Vec<Location> =
        files.iter().map(|file| Location { file, path: Vec::new(), name: String::new() }).collect();
    let mut types = Declarations::default();
    for root in &roots {
        types.add_messages(root, FILE_MESSAGES, &root.file.message_type);
        types.add_enums(root, FILE_ENUMS, &root.file.enum_type);
    }
    let mut schema = Schema::default();
    for (location, message) in &types.messages {
        schema.messages.push(types.message_type(location, message)?);
    }
    schema.enums = types.enums.iter().map(|(location, declared)| enum_type(location, declared)).collect();
    for root in &roots {
        types.add_rpcs(root, &mut schema)?;
    }
    Some(schema)
}

/// The place of a declaration in its file.
struct Location<'a> {
    file: &'a FileDescriptorProto,
    path: Vec<i32>,
    /// Includes the names of the enclosing messages.
    name: String,
}

impl<'a> Location<'a> {
    fn child(&self, list: i32, index: usize, name: &str) -> Location<'a> {
        let name = if self.name.is_empty() { name.to_owned() } else { format!("{}.{name}", self.name) };
        Location { file: self.file, path: [&self.path[..], &[list, index as i32]].concat(), name }
    }

    /// Returns the comments before and behind the declaration.
    fn doc(&self) -> String {
        let mut locations = self.file.source_code_info.iter().flat_map(|info| &info.location);
        let Some(found) = locations.find(|location| location.path == self.path) else { return String::new() };
        let lines = found.leading_comments().lines().chain(found.trailing_comments().lines());
        lines.map(str::trim).collect::<Vec<_>>().join("\n")
    }
}

#[derive(Default)]
struct Declarations<'a> {
    messages: Vec<(Location<'a>, &'a DescriptorProto)>,
    enums: Vec<(Location<'a>, &'a EnumDescriptorProto)>,
}

impl<'a> Declarations<'a> {
    fn add_messages(&mut self, parent: &Location<'a>, list: i32, messages: &'a [DescriptorProto]) {
        for (index, message) in messages.iter().enumerate() {
            let location = parent.child(list, index, message.name());
            self.add_messages(&location, NESTED_MESSAGES, &message.nested_type);
            self.add_enums(&location, NESTED_ENUMS, &message.enum_type);
            self.messages.push((location, message));
        }
    }

    fn add_enums(&mut self, parent: &Location<'a>, list: i32, enums: &'a [EnumDescriptorProto]) {
        for (index, declared) in enums.iter().enumerate() {
            self.enums.push((parent.child(list, index, declared.name()), declared));
        }
    }

    fn add_rpcs(&self, root: &Location, schema: &mut Schema) -> Option<()> {
        for (index, service) in root.file.service.iter().enumerate() {
            let location = root.child(FILE_SERVICES, index, service.name());
            for (index, method) in service.method.iter().enumerate() {
                let rpc = Rpc {
                    service: snake_case(service.name()),
                    grpc_path: format!("/{PACKAGE}.{}/{}", service.name(), method.name()).parse().ok()?,
                    doc: location.child(MEMBERS, index, method.name()).doc(),
                    request: MessageId(position(&self.messages, method.input_type())?),
                    response: MessageId(position(&self.messages, method.output_type())?),
                    has_request_stream: method.client_streaming(),
                    has_response_stream: method.server_streaming(),
                };
                schema.rpcs.insert(format!("{API_PREFIX}{}/{}", rpc.service, snake_case(method.name())), rpc);
            }
        }
        Some(())
    }

    fn message_type(&self, location: &Location, message: &DescriptorProto) -> Option<MessageType> {
        let mut fields = Vec::new();
        for (index, field) in message.field.iter().enumerate() {
            let kind = self.kind(field)?;
            fields.push(Field {
                name: field.name().to_owned(),
                doc: location.child(MEMBERS, index, field.name()).doc(),
                number: field.number().try_into().ok()?,
                kind,
                cardinality: self.cardinality(field, kind),
            });
        }
        let name = location.name.clone();
        (fields.len() <= 64).then(|| MessageType {
            notation: Notation::of(&name),
            name,
            doc: location.doc(),
            fields,
        })
    }

    fn kind(&self, field: &FieldDescriptorProto) -> Option<Kind> {
        Some(match field.r#type() {
            Type::Bool => Kind::Bool,
            Type::Int32 => Kind::Int32,
            Type::Int64 => Kind::Int64,
            Type::Uint32 => Kind::Uint32,
            Type::Uint64 => Kind::Uint64,
            Type::Fixed64 => Kind::Fixed64,
            Type::Float => Kind::Float,
            Type::Double => Kind::Double,
            Type::String => Kind::Text,
            Type::Bytes => Kind::Bytes,
            Type::Enum => Kind::Enum(position(&self.enums, field.type_name())?),
            Type::Message => Kind::Message(MessageId(position(&self.messages, field.type_name())?)),
            _ => return None,
        })
    }

    fn cardinality(&self, field: &FieldDescriptorProto, kind: Kind) -> Cardinality {
        match (kind, field.oneof_index) {
            (Kind::Message(id), _) if self.is_map_entry(id) => Cardinality::Map(id),
            _ if field.label() == Label::Repeated => Cardinality::List,
            _ if field.proto3_optional() => Cardinality::Optional,
            (_, Some(index)) => Cardinality::Oneof(index),
            (Kind::Message(_), None) => Cardinality::Optional,
            (_, None) => Cardinality::One,
        }
    }

    fn is_map_entry(&self, id: MessageId) -> bool {
        self.messages[id.0].1.options.as_ref().is_some_and(|options| options.map_entry())
    }
}

/// Finds a type by its full name, such as `.flotilla.v1.Key`.
fn position<T>(declarations: &[(Location, T)], full_name: &str) -> Option<usize> {
    let name = full_name.strip_prefix(&format!(".{PACKAGE}."))?;
    declarations.iter().position(|(location, _)| location.name == name)
}

fn enum_type(location: &Location, declared: &EnumDescriptorProto) -> EnumType {
    let prefix = snake_case(declared.name()).to_uppercase() + "_";
    let values = declared.value.iter().enumerate().map(|(index, value)| EnumValue {
        name: value.name().trim_prefix(&prefix).to_lowercase(),
        doc: location.child(MEMBERS, index, value.name()).doc(),
        number: value.number(),
    });
    EnumType { name: location.name.clone(), doc: location.doc(), values: values.collect() }
}

fn snake_case(name: &str) -> String {
    let mut result = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !result.is_empty() {
            result.push('_');
        }
        result.push(letter.to_ascii_lowercase());
    }
    result
}
