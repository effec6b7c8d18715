//! The admin API: health, readiness, metrics, and operations such as drain and reload.

use std::sync::Arc;

use http::{HeaderValue, StatusCode, header, request::Parts};
use larder::origin::journal::Journal;
use larder_core::ErrorKind;
use serde_json::json;
use tokio::{sync::watch, task::spawn_blocking};

use super::{
    Request, Response,
    api::ApiState,
    dead_letters::DeadLetterApi,
    exposition::MetricsFormat,
    json::json,
    listener::Handler,
    problem::{self, Problem, ProblemKind},
    route::{self, AdminRoute},
    unread_body,
};
use crate::reload::Reload;

/// The handles through which the admin API controls the daemon.
///
/// ```
/// use larder_server::{config::Config, http::{Api, ApiConfig, Operations}, reload::Reload};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = larder::Node::builder().name("a").start().await?;
/// let (draining, watched) = tokio::sync::watch::channel(false);
/// let api = Api::new(ApiConfig { node: node.core().clone(), locks: node.locks().clone(), max_ages: Default::default(), draining: watched });
/// let reload = Reload::new(Config::parse("", &[])?, None, api.clone());
/// let _admin = api.admin(Operations { draining, reload, journal: None });
/// # Ok(()) }
/// ```
pub struct Operations {
    /// Setting this to `true` starts a drain.
    pub draining: watch::Sender<bool>,
    /// Reloads the configuration.
    pub reload: Reload,
    /// The journal that holds the dead letters, if the node has one.
    pub journal: Option<Journal>,
}

/// Handles requests to the admin listener.
#[derive(Clone)]
pub struct Admin {
    pub(super) api: Arc<ApiState>,
    pub(super) operations: Arc<Operations>,
}

impl Handler for Admin {
    async fn answer(&self, request: Request) -> Response {
        let (parts, body) = request.into_parts();
        let result = match route::match_admin_route(&parts.method, parts.uri.path()) {
            Ok(route) => self.dispatch(route, &parts).await,
            Err(problem) => Err(problem),
        };
        let error_kind = result.as_ref().err().map(Problem::kind);
        unread_body::discard(&parts, body, error_kind).await;
        result.unwrap_or_else(Response::from)
    }
}

impl Admin {
    async fn dispatch(&self, route: AdminRoute<'_>, parts: &Parts) -> Result<Response, Problem> {
        let letters = DeadLetterApi { node: &self.api.node, journal: self.operations.journal.as_ref() };
        match route {
            AdminRoute::Takeover => {
                let takeover = self.api.node.take_over_records();
                let without: Vec<&str> = takeover.without.iter().map(|name| &**name).collect();
                Ok(json(&json!({ "slots": takeover.slots, "without": without, "told": takeover.to_string() })))
            }
            AdminRoute::DeadLetters => letters.list(parts.uri.query()).await,
            AdminRoute::DeadLetter(id) => letters.show(id).await,
            AdminRoute::DropDeadLetter(id) => letters.drop(id).await,
            AdminRoute::RetryDeadLetter(id) => letters.retry(id).await,
            AdminRoute::Health => Ok(text("ok\n".into(), "text/plain; charset=utf-8")),
            AdminRoute::Ready => {
                self.api.check_ready()?;
                Ok(text("ready\n".into(), "text/plain; charset=utf-8"))
            }
            AdminRoute::Metrics => {
                let exposition = MetricsFormat::negotiate(&parts.headers);
                let metrics = self.api.metrics.text().map_err(|error| {
                    Problem::new(ErrorKind::Overloaded, format!("The metrics can't be written: {error}."))
                })?;
                let mut response = text(exposition.convert(metrics), exposition.media_type());
                response.headers_mut().insert(header::VARY, HeaderValue::from_static("accept"));
                Ok(response)
            }
            AdminRoute::Problem(slug) => problem::help_page(slug),
            AdminRoute::Drain => {
                self.operations.draining.send_replace(true);
                let mut response = Response::default();
                *response.status_mut() = StatusCode::ACCEPTED;
                Ok(response)
            }
            AdminRoute::Reload => {
                let reload = self.operations.reload.clone();
                let reloaded = spawn_blocking(move || reload.reload()).await;
                let failed = |detail: String| Problem::new(ProblemKind::BadConfiguration, detail);
                let reloaded = reloaded.map_err(|error| failed(error.to_string()))?;
                let reloaded = reloaded.map_err(|failure| failed(failure.to_string()))?;
                Ok(json(&json!(reloaded)))
            }
        }
    }
}

pub(super) fn text(text: String, media_type: &'static str) -> Response {
    let mut response = Response::new(text.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
