//! Encodes the `google.rpc.Status` that gRPC libraries read from the trailer `grpc-status-details-bin`.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use prost::Message;
use tonic::Code;

#[derive(Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<AnyDetail>,
}

/// A `google.protobuf.Any`.
#[derive(Message)]
struct AnyDetail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Message)]
pub(super) struct ErrorInfo {
    #[prost(string, tag = "1")]
    pub(super) reason: String,
    #[prost(string, tag = "2")]
    pub(super) domain: String,
    #[prost(map = "string, string", tag = "3")]
    pub(super) metadata: HashMap<String, String>,
}

#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<RetryDelay>,
}

/// A `google.protobuf.Duration` that is not negative.
#[derive(Message)]
struct RetryDelay {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint32, tag = "2")]
    nanos: u32,
}

pub(super) fn encode(code: Code, message: &str, info: &ErrorInfo, retry_after: Option<Duration>) -> Bytes {
    let detail = |name, value| AnyDetail { type_url: format!("type.googleapis.com/google.rpc.{name}"), value };
    let retry = retry_after.map(|after| {
        let retry_delay = Some(RetryDelay { seconds: after.as_secs(), nanos: after.subsec_nanos() });
        detail("RetryInfo", RetryInfo { retry_delay }.encode_to_vec())
    });
    let details = retry.into_iter().chain([detail("ErrorInfo", info.encode_to_vec())]).collect();
    RpcStatus { code: code.into(), message: message.to_owned(), details }.encode_to_vec().into()
}
