//! The OpenAPI 3.1 description of all methods.
//!
//! Requests can omit fields and have further notations. A message that occurs in both directions therefore
//! has two schemas: `Name` for responses and `NameInput` for requests.

use std::collections::BTreeSet;

use flotilla_port::json_error::{API_PREFIX, CODES};
use serde_json::{Map, Value as Json, json};

use crate::request::TIMEOUT_MS_MAX;
use crate::schema::{
    ARROW, Cardinality, ENTRY_KEY, ENTRY_VALUE, EnumType, Field, JSON, JSON_LINES, Kind, MessageId, Notation,
    Rpc, SCHEMA, VECTOR_INDICES, VECTOR_MEMBERS, VECTOR_VALUES,
};

pub fn describe() -> Json {
    let in_requests = reachable(SCHEMA.rpcs.values().map(|rpc| rpc.request));
    let in_responses = reachable(SCHEMA.rpcs.values().map(|rpc| rpc.response));
    let input = Direction::Request { in_responses: &in_responses };
    let mut schemas: Map<_, _> =
        SCHEMA.enums.iter().map(|declared| (declared.name.clone(), enum_schema(declared))).collect();
    for (direction, messages) in [(input, &in_requests), (Direction::Response, &in_responses)] {
        schemas.extend(messages.iter().map(|id| (direction.name(*id), direction.message(*id))));
    }
    let paths: Map<_, _> = SCHEMA
        .rpcs
        .iter()
        .map(|(path, rpc)| (path.clone(), json!({"post": operation(path, rpc, input)})))
        .collect();
    let error =
        json!({"type": "object", "required": ["error"], "properties": {"error": reference("Failure")}});
    schemas.insert("ErrorResponse".to_owned(), error);
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Flotilla", "version": env!("CARGO_PKG_VERSION")},
        "security": [{}, {"key": []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer"}},
            "responses": {
                "Error": {"description": "The call failed.", "content": {JSON: {"schema": reference("ErrorResponse")}}},
            },
            "parameters": {
                "timeout_ms": {
                    "name": "timeout_ms", "in": "query", "description": "Timeout of the call in milliseconds.",
                    "schema": {"type": "integer", "minimum": 1, "maximum": TIMEOUT_MS_MAX},
                },
                "vectors": {
                    "name": "vectors", "in": "query", "description": "The form of dense vectors in the response.",
                    "schema": {"type": "string", "enum": ["list", "base64"]},
                },
            },
        },
    })
}

fn operation(path: &str, rpc: &Rpc, input: Direction) -> Json {
    let request_type = if rpc.has_request_stream { JSON_LINES } else { JSON };
    let (response_type, description) = if rpc.has_response_stream {
        (JSON_LINES, "One message on each line. The last line can be an ErrorResponse.")
    } else {
        (JSON, "The call succeeded.")
    };
    let mut responses = json!({
        "200": {"description": description, "content": {response_type: {"schema": reference(&rpc.response.get().name)}}},
    });
    for status in CODES.iter().map(|(.., status)| *status).chain([415]) {
        responses[status.to_string()] = json!({"$ref": "#/components/responses/Error"});
    }
    let table = json!({"schema": {"type": "string", "contentMediaType": ARROW}});
    if rpc.response_table().is_some() {
        responses["200"]["content"][ARROW] = table.clone();
    }
    let mut operation = json!({
        "operationId": path.trim_start_matches(API_PREFIX).replace('/', "_"),
        "tags": [rpc.service],
        "description": rpc.doc,
        "parameters": [{"$ref": "#/components/parameters/timeout_ms"}, {"$ref": "#/components/parameters/vectors"}],
        "requestBody": {"required": true, "content": {request_type: {"schema": reference(&input.name(rpc.request))}}},
        "responses": responses,
    });
    if rpc.request_table().is_some() {
        operation["requestBody"]["content"][ARROW] = table;
    }
    operation
}

/// Returns these messages and all that they contain, except the entries of maps.
fn reachable(roots: impl Iterator<Item = MessageId>) -> BTreeSet<MessageId> {
    let mut found = BTreeSet::new();
    let mut pending: Vec<MessageId> = roots.collect();
    while let Some(id) = pending.pop() {
        if found.insert(id) {
            pending.extend(id.get().fields.iter().filter_map(|field| match value_field(field).kind {
                Kind::Message(id) => Some(id),
                _ => None,
            }));
        }
    }
    found
}

/// Returns the field with the values of a map, or else `field`.
fn value_field(field: &Field) -> &Field {
    match field.cardinality {
        Cardinality::Map(entry) => &entry.get().fields[ENTRY_VALUE],
        _ => field,
    }
}

#[derive(Clone, Copy)]
enum Direction<'a> {
    Request { in_responses: &'a BTreeSet<MessageId> },
    Response,
}

impl Direction<'_> {
    fn is_request(self) -> bool {
        matches!(self, Direction::Request { .. })
    }

    fn name(self, id: MessageId) -> String {
        match self {
            Direction::Request { in_responses } if in_responses.contains(&id) => {
                format!("{}Input", id.get().name)
            }
            _ => id.get().name.clone(),
        }
    }

    fn message(self, id: MessageId) -> Json {
        let fields = &id.get().fields;
        let schema = match id.get().notation {
            Notation::Filter if self.is_request() => {
                json!({"anyOf": [{"type": "string"}, self.object(fields)]})
            }
            Notation::Object | Notation::Record | Notation::Filter => self.object(fields),
            Notation::Unwrapped => self.field(&fields[0]),
            Notation::Union => {
                let variants = fields.iter().map(|field| {
                    if field.name == "null" { json!({"type": "null"}) } else { self.field(field) }
                });
                json!({"anyOf": variants.collect::<Json>()})
            }
            Notation::Vector => json!({"anyOf": [
                self.field(&fields[VECTOR_VALUES]),
                documented(self.element(Kind::Bytes), "little-endian 32-bit floats"),
                self.object(&fields[..=VECTOR_INDICES]),
                self.field(&fields[VECTOR_MEMBERS]),
                self.object(&fields[VECTOR_MEMBERS..]),
            ]}),
            Notation::Failure => return failure_schema(),
        };
        documented(schema, &id.get().doc)
    }

    fn object(self, fields: &[Field]) -> Json {
        let mut schema = json!({"type": "object", "properties": {}});
        let mut required = Vec::new();
        for field in fields {
            schema["properties"][&field.name] = documented(self.field(field), &field_doc(field, fields));
            if !matches!(field.cardinality, Cardinality::Optional | Cardinality::Oneof(_)) {
                required.push(&field.name);
            }
        }
        if self.is_request() {
            schema["additionalProperties"] = false.into();
        } else {
            schema["required"] = json!(required);
        }
        schema
    }

    fn field(self, field: &Field) -> Json {
        let element = self.element(value_field(field).kind);
        match (field.cardinality, field.kind) {
            (Cardinality::List, Kind::Message(id))
                if self.is_request() && id.get().notation == Notation::Record =>
            {
                json!({"anyOf": [list(element), self.columns(&id.get().fields)]})
            }
            (Cardinality::List, _) => list(element),
            (Cardinality::Map(entry), _) if entry.get().fields[ENTRY_KEY].kind != Kind::Text => {
                json!({"type": "object", "propertyNames": {"pattern": "^[0-9]+$"}, "additionalProperties": element})
            }
            (Cardinality::Map(_), _) => map(element),
            _ => element,
        }
    }

    fn columns(self, fields: &[Field]) -> Json {
        let mut schema = json!({"type": "object", "required": ["key"], "additionalProperties": false});
        for field in fields {
            let mut column =
                list(json!({"anyOf": [self.element(value_field(field).kind), {"type": "null"}]}));
            if value_field(field).notation() == Some(Notation::Vector) {
                column = json!({"anyOf": [column, self.element(Kind::Bytes)]});
            }
            let is_map = matches!(field.cardinality, Cardinality::Map(_));
            schema["properties"][&field.name] = if is_map { map(column) } else { column };
        }
        documented(
            schema,
            "Columns with one element for each record. Dense vectors can be one matrix in base64.",
        )
    }

    fn element(self, kind: Kind) -> Json {
        match kind {
            Kind::Bool => json!({"type": "boolean"}),
            Kind::Int32 => integer(kind, "int32"),
            Kind::Int64 => integer(kind, "int64"),
            Kind::Uint32 => integer(kind, "uint32"),
            Kind::Uint64 | Kind::Fixed64 => integer(kind, "uint64"),
            Kind::Float | Kind::Double if self.is_request() => json!({"type": "number"}),
            Kind::Float | Kind::Double => {
                json!({"anyOf": [{"type": "number"}, {"type": "string", "enum": ["NaN", "Infinity", "-Infinity"]}]})
            }
            Kind::Text => json!({"type": "string"}),
            Kind::Bytes => json!({"type": "string", "format": "byte"}),
            Kind::Enum(index) => reference(&SCHEMA.enums[index].name),
            Kind::Message(id) => reference(&self.name(id)),
        }
    }
}

/// Returns the comment of a field, and the members of its `oneof`.
fn field_doc(field: &Field, fields: &[Field]) -> String {
    if !matches!(field.cardinality, Cardinality::Oneof(_)) {
        return field.doc.clone();
    }
    let members = fields.iter().filter(|other| other.cardinality == field.cardinality);
    let names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
    format!("{}\n\nAt most one of: {}.", field.doc, names.join(", "))
}

fn enum_schema(declared: &EnumType) -> Json {
    let values = declared.values.iter().filter(|value| !value.doc.is_empty());
    let lines: Vec<String> = values.map(|value| format!("- `{}`: {}", value.name, value.doc)).collect();
    documented(
        json!({"type": "string", "enum": declared.names()}),
        &format!("{}\n\n{}", declared.doc, lines.join("\n")),
    )
}

fn failure_schema() -> Json {
    json!({
        "type": "object",
        "required": ["code", "message", "reason", "metadata"],
        "properties": {
            "code": {"type": "string", "enum": CODES.map(|(_, name, _)| name), "description": "gRPC status code"},
            "message": {"type": "string"},
            "reason": {"type": "string", "description": "such as QUORUM_LOST or TENANT_LIMIT; can be empty"},
            "metadata": map(json!({"type": "string"})),
            "field": {"type": "string", "description": "path of the invalid field"},
            "retry_after_ms": {"type": "integer", "description": "the server advises a retry after this delay"},
        },
    })
}

fn integer(kind: Kind, format: &str) -> Json {
    let (min, max) = kind.bounds().unwrap_or_default();
    json!({"type": "integer", "format": format, "minimum": min, "maximum": max})
}

fn list(element: Json) -> Json {
    json!({"type": "array", "items": element})
}

fn map(value: Json) -> Json {
    json!({"type": "object", "additionalProperties": value})
}

fn reference(name: &str) -> Json {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn documented(mut schema: Json, doc: &str) -> Json {
    if !doc.trim().is_empty() {
        schema["description"] = doc.trim().into();
    }
    schema
}
