//! Generates clients and servers with the interface of tonic's own generator. Each method is one call of
//! `src/grpc.rs`, which explains the reason.

use prost_build::{Comments, Method, Service, ServiceGenerator};

/// The modules of one service. Names that start with `$` are placeholders.
const TEMPLATE: &str = include_str!("service.template");

pub struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, out: &mut String) {
        let full_name = format!("{}.{}", service.package, service.proto_name);
        let code = TEMPLATE
            .replace("$client_methods", &service.methods.iter().map(client_method).collect::<String>())
            .replace("$trait_methods", &service.methods.iter().map(trait_method).collect::<String>())
            .replace("$routes", &service.methods.iter().map(route).collect::<String>())
            .replace("$full_name", &full_name)
            .replace("$name", &service.name.to_lowercase())
            .replace("$Name", &service.name)
            .replace("$docs", &docs(&service.comments));
        out.push_str(&code);
    }
}

fn client_method(method: &Method) -> String {
    let Method { name, proto_name, .. } = method;
    let input = type_path(&method.input_type);
    let (request, conversion) = if method.client_streaming {
        (format!("IntoStreamingRequest<Message = {input}>"), "into_streaming_request")
    } else {
        (format!("IntoRequest<{input}>"), "into_request")
    };
    format!(
        r#"{docs} pub async fn {name}(&mut self, request: impl tonic::{request}) -> CallResult<{output}> {{
            self.0.{kind}("/$full_name/{proto_name}", request.{conversion}()).await
        }}"#,
        docs = docs(&method.comments),
        output = received_type(&method.output_type, method.server_streaming),
        kind = kind(method),
    )
}

fn trait_method(method: &Method) -> String {
    let Method { name, proto_name, .. } = method;
    let mut output = type_path(&method.output_type);
    let mut stream_type = String::new();
    if method.server_streaming {
        let item = format!("Result<{output}, tonic::Status>");
        stream_type =
            format!("type {proto_name}Stream: tokio_stream::Stream<Item = {item}> + Send + 'static;\n");
        output = format!("Self::{proto_name}Stream");
    }
    format!(
        "{stream_type}{docs} async fn {name}(&self, request: tonic::Request<{input}>) -> CallResult<{output}>;\n",
        docs = docs(&method.comments),
        input = received_type(&method.input_type, method.client_streaming),
    )
}

fn route(method: &Method) -> String {
    let Method { name, proto_name, .. } = method;
    let kind = kind(method);
    format!(
        r#""/$full_name/{proto_name}" => call.{kind}(service, |service, request| service.{name}(request)),"#
    )
}

/// Returns the name of the function in `src/grpc.rs` for this kind of method.
fn kind(method: &Method) -> &'static str {
    match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, false) => "client_streaming",
        (true, true) => "streaming",
    }
}

fn received_type(message: &str, is_stream: bool) -> String {
    let path = type_path(message);
    if is_stream { format!("tonic::Streaming<{path}>") } else { path }
}

/// Returns the path of a message from within the module of a client or a server.
fn type_path(message: &str) -> String {
    if message.starts_with("crate::") { message.to_owned() } else { format!("super::{message}") }
}

fn docs(comments: &Comments) -> String {
    comments.leading.iter().map(|line| format!("///{line}\n")).collect()
}
