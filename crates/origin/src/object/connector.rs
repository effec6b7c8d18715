//! Sends `object_store` requests through the HTTP origin's client, avoiding a second HTTP library and TLS stack.
//!
//! The kind of an error decides whether `object_store` repeats the request. A write that may have arrived always fails
//! with a kind that it doesn't repeat, because a delayed duplicate could overwrite a newer write.

use std::{path::Path, time::Duration};

use async_trait::async_trait;
use http::{HeaderValue, StatusCode, header::LOCATION};
use http_body_util::{BodyExt, Limited};
use larder_net::freshness::is_failure;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
        HttpResponseBody, HttpService,
    },
};

use super::name::{Signer, restore_empty_segments};
use crate::{
    ConfigError,
    http::{client::PooledClient, requested_pause},
    tls::TlsUsage,
};

#[derive(Clone)]
pub(super) struct ObjectConnector {
    client: PooledClient<HttpRequestBody>,
    signer: Signer,
}

impl ObjectConnector {
    pub(super) fn new(tls: TlsUsage, ca_file: Option<&Path>) -> Result<Self, ConfigError> {
        Ok(Self { client: PooledClient::new(tls.roots(ca_file), None)?, signer: Signer::default() })
    }

    pub(super) const fn signer(&self) -> &Signer {
        &self.signer
    }
}

impl std::fmt::Debug for ObjectConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ObjectConnector")
    }
}

impl HttpConnector for ObjectConnector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

/// An error response that `object_store` can't classify itself.
#[derive(Debug)]
pub(super) struct StatusError {
    pub(super) status: StatusCode,
    /// Whether the store rejected the request permanently.
    pub(super) is_permanent: bool,
    /// Whether it answers `PROPFIND` with the description of a folder.
    pub(super) is_folder: bool,
    /// The delay in its `Retry-After`.
    pub(super) pause: Option<Duration>,
    /// The bucket's region, if the request was signed for a different one.
    region: Option<Box<str>>,
}

impl std::error::Error for StatusError {}

impl std::fmt::Display for StatusError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.region {
            Some(region) => {
                write!(f, "{}; the bucket is in the region {region}: set aws_region to it in options", self.status)
            }
            None if self.status.is_redirection() => {
                write!(f, "{}; the bucket may be in another region: see aws_region in options", self.status)
            }
            None => write!(f, "{}", self.status),
        }
    }
}

/// The error codes for a missing bucket: one for S3 and Google, one for Azure.
const MISSING_BUCKET_CODES: [&str; 2] = ["NoSuchBucket", "ContainerNotFound"];

/// The error codes for an object that the store will never accept. Other 400 errors, such as an expired token or a
/// wrong region, can be fixed.
const INVALID_OBJECT_CODES: [&str; 5] =
    ["EntityTooLarge", "KeyTooLong", "MetadataTooLarge", "InvalidObjectName", "InvalidResourceName"];

/// The header in which S3 reports a bucket's region.
const REGION_HEADER: &str = "x-amz-bucket-region";

/// The maximum size of an error body, in bytes. They are usually a few hundred.
const ERROR_LEN_MAX: usize = 64 << 10;

#[async_trait]
impl HttpService for ObjectConnector {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        restore_empty_segments(&mut request, &self.signer).await?;
        let transient = if request.method().is_safe() { HttpErrorKind::Interrupted } else { HttpErrorKind::Unknown };
        // Larder lists only to learn whether a name is a folder. `object_store` can't tell that, and rejects many valid
        // answers, so the answer returns as an error.
        let is_listing = request.method() == "PROPFIND";
        if is_listing {
            request.headers_mut().insert("depth", HeaderValue::from_static("0"));
        }
        let response = self.client.request(request).await.map_err(|error| {
            let kind = if error.is_connect() { HttpErrorKind::Connect } else { transient };
            HttpError::new(kind, error)
        })?;
        let status = response.status();
        // For a request to the wrong region, S3 returns a redirect without a `Location`.
        let is_region_redirect =
            status.is_redirection() && status != StatusCode::NOT_MODIFIED && !response.headers().contains_key(LOCATION);
        if !status.is_client_error() && !status.is_server_error() && !is_region_redirect && !is_listing {
            let broken = move |error| HttpError::new(transient, error);
            return Ok(response.map(|body| HttpResponseBody::new(body.map_err(broken))));
        }
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, ERROR_LEN_MAX).collect().await;
        let body = body.map_err(|error| HttpError::new_boxed(transient, error))?.to_bytes();
        let text = String::from_utf8_lossy(&body);
        let has_code = |codes: &[&str]| codes.iter().any(|code| text.contains(code));
        // `object_store` has error variants for these statuses. It hides all others, so we report those ourselves.
        let is_known = match status {
            StatusCode::NOT_FOUND => !has_code(&MISSING_BUCKET_CODES),
            StatusCode::UNAUTHORIZED
            | StatusCode::FORBIDDEN
            | StatusCode::CONFLICT
            | StatusCode::PRECONDITION_FAILED => true,
            _ => false,
        };
        let pause = requested_pause(status, &parts.headers).filter(|_| status != StatusCode::NOT_FOUND);
        if is_known && pause.is_none() {
            return Ok(HttpResponse::from_parts(parts, body.into()));
        }
        let is_permanent = match status {
            // WebDAV returns 405 if the name belongs to a directory or is too long (RFC 4918, 9.7.2).
            StatusCode::PAYLOAD_TOO_LARGE | StatusCode::URI_TOO_LONG | StatusCode::METHOD_NOT_ALLOWED => true,
            status => status.is_client_error() && has_code(&INVALID_OBJECT_CODES),
        };
        let reported = parts.headers.get(REGION_HEADER).and_then(|region| region.to_str().ok());
        let is_wrong_region = is_region_redirect || has_code(&["AuthorizationHeaderMalformed"]);
        let region = reported.or_else(|| text.split_once("<Region>")?.1.split_once('<').map(|(region, _)| region));
        let region = region.filter(|region| is_wrong_region && is_region(region)).map(Into::into);
        let kind = if is_failure(status) && pause.is_none() { transient } else { HttpErrorKind::Unknown };
        let is_folder = status == StatusCode::MULTI_STATUS && has_element(&text, "collection");
        Err(HttpError::new(kind, StatusError { status, is_permanent, is_folder, pause, region }))
    }
}

/// Returns whether an XML document has an element of this name, with any prefix.
fn has_element(xml: &str, name: &str) -> bool {
    let mut names = xml.split('<').skip(1).filter_map(|tag| tag.split([' ', '\t', '\r', '\n', '/', '>']).next());
    names.any(|qualified| qualified.rsplit(':').next() == Some(name))
}

/// Returns true if `text` looks like a region name and is safe to display.
fn is_region(text: &str) -> bool {
    (1..=32).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}
