//! The `grpc.reflection.v1` service, which describes the files in `proto/` to tools such as grpcurl.

use std::sync::LazyLock;

use bytes::Bytes;
use futures_util::{StreamExt, stream::BoxStream};
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

pub(super) use self::generated::server_reflection_server::ServerReflectionServer;
use self::generated::{
    ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse, ServerReflectionRequest,
    ServerReflectionResponse, ServiceResponse, server_reflection_request::MessageRequest,
    server_reflection_response::MessageResponse, server_reflection_server::ServerReflection,
};

#[allow(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::enum_variant_names,
    unreachable_pub,
    reason = "generated code"
)]
mod generated {
    include!("generated/grpc.reflection.v1.rs");
}

pub(super) const PATH: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// The path that older tools call. The messages are the same.
pub(super) const ALPHA_PATH: &str = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";

/// The descriptor of each file, with its comments, and its outline.
static FILES: LazyLock<Vec<(Bytes, FileOutline)>> = LazyLock::new(|| {
    // Decoding fails only if the generated file is damaged, which the tests would catch.
    let set = EncodedFiles::decode(&include_bytes!("generated/descriptors.bin")[..]).unwrap_or_default();
    set.files.into_iter().filter_map(|file| Some((file.clone(), FileOutline::decode(file).ok()?))).collect()
});

/// A `google.protobuf.FileDescriptorSet` whose files stay encoded.
#[derive(Message)]
struct EncodedFiles {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    files: Vec<Bytes>,
}

/// The top-level names in a `google.protobuf.FileDescriptorProto`.
#[derive(Message)]
struct FileOutline {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "4")]
    messages: Vec<Declaration>,
    #[prost(message, repeated, tag = "5")]
    enums: Vec<Declaration>,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Declaration>,
}

#[derive(Message)]
struct Declaration {
    #[prost(string, tag = "1")]
    name: String,
}

impl FileOutline {
    /// Returns whether `symbol` is one of the file's declarations or lies within one, as a method does.
    fn contains(&self, symbol: &str) -> bool {
        let within = symbol.strip_prefix(&self.package).and_then(|rest| rest.strip_prefix('.'));
        let top = within.and_then(|within| within.split('.').next());
        [&self.messages, &self.enums, &self.services].into_iter().flatten().any(|it| Some(&*it.name) == top)
    }
}

pub(super) struct ReflectionService;

#[tonic::async_trait]
impl ServerReflection for ReflectionService {
    type ServerReflectionInfoStream = BoxStream<'static, Result<ServerReflectionResponse, Status>>;

    #[inline]
    async fn server_reflection_info(
        &self,
        requests: Request<Streaming<ServerReflectionRequest>>,
    ) -> Result<Response<Self::ServerReflectionInfoStream>, Status> {
        Ok(Response::new(requests.into_inner().map(|request| respond(request?)).boxed()))
    }
}

fn respond(request: ServerReflectionRequest) -> Result<ServerReflectionResponse, Status> {
    let response = match &request.message_request {
        Some(MessageRequest::FileByFilename(name)) => find_file(|file| file.name == *name)?,
        Some(MessageRequest::FileContainingSymbol(symbol)) => find_file(|file| file.contains(symbol))?,
        Some(MessageRequest::AllExtensionNumbersOfType(name)) => {
            MessageResponse::AllExtensionNumbersResponse(ExtensionNumberResponse { base_type_name: name.clone() })
        }
        Some(MessageRequest::ListServices(_)) => {
            let services = FILES.iter().flat_map(|(_, FileOutline { package, services, .. })| {
                services.iter().map(move |service| ServiceResponse { name: format!("{package}.{}", service.name) })
            });
            MessageResponse::ListServicesResponse(ListServiceResponse { service: services.collect() })
        }
        None => return Err(Status::not_found("only services, files and symbols are described")),
    };
    let valid_host = request.host.clone();
    Ok(ServerReflectionResponse { valid_host, original_request: Some(request), message_response: Some(response) })
}

fn find_file(is_wanted: impl Fn(&FileOutline) -> bool) -> Result<MessageResponse, Status> {
    let found = FILES.iter().find(|(_, file)| is_wanted(file));
    let (encoded, _) = found.ok_or_else(|| Status::not_found("there is no such file or symbol: list the services"))?;
    Ok(MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto: vec![encoded.clone()] }))
}
