//! The `grpc.reflection.v1` service, which describes the services and their error details to tools such as grpcurl.

use tonic_reflection::server::{
    Builder,
    v1::{ServerReflection, ServerReflectionServer},
};

pub(super) const PATH: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// The path that older tools call. The messages are the same.
pub(super) const ALPHA_PATH: &str = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";

#[inline]
#[expect(clippy::expect_used, reason = "the descriptors are constants, and every test of a listener decodes them")]
pub(super) fn server() -> ServerReflectionServer<impl ServerReflection> {
    Builder::configure()
        .register_encoded_file_descriptor_set(include_bytes!("../generated/descriptors.bin"))
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .expect("generated descriptors are valid")
}
