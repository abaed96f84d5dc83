//! The memory limits hold for the densest messages of all gRPC methods. The test generates them from the
//! descriptors.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;
use std::time::Duration;

use flotilla_port::decoded_size::{FLOTILLA_LAYOUTS, MethodLayout, ServiceLayouts};
use flotilla_tests::rpc;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use super::{COLLECTION, DenseLoad, MeasuredServer, SMALL_BUDGET, is_too_large};

const DEFAULT_BUDGET: DenseLoad =
    DenseLoad { request_bytes: 1 << 20, settings: "", growth_bytes_max: 96 << 20 };
/// Number of elements with which the test compares the density of lists.
const SAMPLE_ELEMENTS: usize = 64;
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

static QDRANT_LAYOUTS: LazyLock<ServiceLayouts> =
    LazyLock::new(|| ServiceLayouts::new(flotilla_qdrant::DESCRIPTORS, |_| false));

/// The messages by their full names.
#[derive(Default)]
struct Schema(HashMap<String, DescriptorProto>);

/// Fields from a message down to one of its lists, each with the name of its message.
type FieldPath<'a> = Vec<(&'a str, &'a FieldDescriptorProto)>;

impl Schema {
    fn add(&mut self, parent: &str, messages: &[DescriptorProto]) {
        for message in messages {
            let name = format!("{parent}.{}", message.name());
            self.add(&name, &message.nested_type);
            self.0.insert(name, message.clone());
        }
    }

    /// Returns the shortest path to each list and map that the message can contain.
    fn lists<'a>(&'a self, message: &'a str) -> Vec<FieldPath<'a>> {
        let mut reached = vec![(message, FieldPath::new())];
        let mut lists = Vec::new();
        let mut position = 0;
        while let Some((name, path)) = reached.get(position).cloned() {
            for field in self.0.get(name).iter().flat_map(|message| &message.field) {
                let path = [&path[..], &[(name, field)]].concat();
                if field.label() == Label::Repeated {
                    lists.push(path.clone());
                }
                if field.r#type() == Type::Message
                    && reached.iter().all(|(name, _)| *name != field.type_name())
                {
                    reached.push((field.type_name(), path));
                }
            }
            position += 1;
        }
        lists
    }

    /// Returns a message in which the last field of the path has `count` elements with this content.
    fn message(&self, path: &[(&str, &FieldDescriptorProto)], element: &[u8], count: usize) -> Vec<u8> {
        let [(name, field), rest @ ..] = path else { return Vec::new() };
        let mut out = Vec::new();
        // With a collection, the server also checks and converts the request.
        let collection = self.0[*name].field.iter().find(|field| field.name().starts_with("collection"));
        if let Some(collection) = collection.filter(|field| field.r#type() == Type::String) {
            delimited(collection.number(), COLLECTION.as_bytes(), &mut out);
        }
        let is_map = self.0.get(field.type_name()).and_then(|entry| entry.options.as_ref());
        match field.r#type() {
            _ if !rest.is_empty() => delimited(field.number(), &self.message(rest, element, count), &mut out),
            Type::Message if count > 1 && is_map.is_some_and(|options| options.map_entry()) => {
                for n in 0..count {
                    let mut entry = element.to_vec();
                    delimited(1, &[n >> 14, n >> 7, n].map(|digit| digit as u8 & 0x7f), &mut entry);
                    delimited(field.number(), &entry, &mut out);
                }
            }
            Type::Message | Type::String | Type::Bytes => {
                let mut one = Vec::new();
                delimited(field.number(), element, &mut one);
                out.extend(one.repeat(count));
            }
            Type::Float | Type::Double => delimited(field.number(), &vec![0; 8 * count], &mut out),
            _ => delimited(field.number(), &vec![0; count], &mut out),
        }
        out
    }
}

fn delimited(number: i32, content: &[u8], out: &mut Vec<u8>) {
    encode_key(number as u32, WireType::LengthDelimited, out);
    encode_varint(content.len() as u64, out);
    out.extend_from_slice(content);
}

/// A request that consists of one long list.
#[derive(Clone)]
struct DenseRequest<'a> {
    method: String,
    path: FieldPath<'a>,
    element: Vec<u8>,
    /// Bytes of memory per encoded byte, according to the server.
    density: usize,
}

/// Returns a request for each list of a method. The elements are empty or contain one further element,
/// whichever is denser.
fn dense_requests<'a>(
    schema: &'a Schema,
    method: &str,
    request: &'a str,
    layout: MethodLayout,
) -> Vec<DenseRequest<'a>> {
    let densest = |path: FieldPath<'a>| {
        let nested = schema.lists(path.last()?.1.type_name());
        let elements = nested.iter().map(|nested| schema.message(nested, &[], 1)).chain([Vec::new()]);
        let requests = elements.map(|element| {
            let sample = schema.message(&path, &element, SAMPLE_ELEMENTS);
            let density = layout.decoded_bytes(&sample).unwrap() / sample.len();
            DenseRequest { method: method.to_owned(), path: path.clone(), element, density }
        });
        requests.max_by_key(|request| request.density)
    };
    schema.lists(request).into_iter().filter_map(densest).collect()
}

/// Sends the densest request of each method, and one request for each list. Halves each until the server
/// decodes it.
async fn check_methods(
    descriptors: &[u8],
    package: &str,
    layouts: &'static ServiceLayouts,
    load: DenseLoad,
) -> usize {
    let files = FileDescriptorSet::decode(descriptors).unwrap().file;
    let mut schema = Schema::default();
    files.iter().for_each(|file| schema.add(&format!(".{}", file.package()), &file.message_type));
    let mut requests: BTreeMap<String, DenseRequest<'_>> = BTreeMap::new();
    for service in files.iter().filter(|file| file.package() == package).flat_map(|file| &file.service) {
        for method in &service.method {
            let name = format!("{package}.{}/{}", service.name(), method.name());
            let layout = layouts.method(&format!("/{name}")).unwrap();
            let mut all = dense_requests(&schema, &name, method.input_type(), layout);
            all.sort_by_key(|request| request.density);
            for (n, request) in all.into_iter().rev().enumerate() {
                let (message, field) = request.path.last().unwrap();
                let list = format!("{message}.{}", field.name());
                let is_new_method = n == 0 && requests.contains_key(&list);
                requests
                    .entry(if is_new_method { format!("{list} in {name}") } else { list })
                    .or_insert(request);
            }
        }
    }
    let dir = crate::folder();
    let (server, client) = MeasuredServer::with_collection(dir.path(), load.settings).await;
    let mut excesses = Vec::new();
    let mut highest = (0, String::new());
    for (name, DenseRequest { method, path, element, .. }) in &requests {
        // Only the budget limits a valid payload.
        if load.settings.is_empty()
            && path.iter().any(|(_, field)| matches!(field.name(), "payload" | "set" | "change"))
        {
            continue;
        }
        let sample_bytes = schema.message(path, element, SAMPLE_ELEMENTS).len();
        let mut count = (load.request_bytes * SAMPLE_ELEMENTS / sample_bytes).next_power_of_two();
        loop {
            let message = schema.message(path, element, count);
            let limit = load.growth_bytes_max;
            let channel = client.channel();
            let (result, growth) =
                server.peak_growth(rpc::call(&channel, method, message, CALL_TIMEOUT)).await;
            let summary = format!("{method}: {count} elements in {name} took {growth} of {limit} bytes");
            highest = highest.max((100 * growth / limit, summary.clone()));
            if growth > limit {
                excesses.push(summary);
            }
            if !result.is_err_and(|status| is_too_large(status.message())) {
                break;
            }
            count /= 2;
        }
    }
    println!("{} requests; the highest is {} % of the limit: {}", requests.len(), highest.0, highest.1);
    assert!(excesses.is_empty(), "{excesses:#?}");
    requests.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn densest_messages_of_all_methods_stay_within_the_limit() {
    assert!(
        check_methods(flotilla_proto::DESCRIPTORS, "flotilla.v1", &FLOTILLA_LAYOUTS, SMALL_BUDGET).await > 40
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn densest_messages_of_all_qdrant_methods_stay_within_the_limit() {
    assert!(check_methods(flotilla_qdrant::DESCRIPTORS, "qdrant", &QDRANT_LAYOUTS, SMALL_BUDGET).await > 60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dense_messages_cannot_fill_the_default_budget() {
    check_methods(flotilla_proto::DESCRIPTORS, "flotilla.v1", &FLOTILLA_LAYOUTS, DEFAULT_BUDGET).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dense_qdrant_messages_cannot_fill_the_default_budget() {
    check_methods(flotilla_qdrant::DESCRIPTORS, "qdrant", &QDRANT_LAYOUTS, DEFAULT_BUDGET).await;
}
