//! The admin API: health, readiness, metrics, the console, and operations such as drain and reload.

use std::sync::Arc;

use http::{Method, StatusCode, request::Parts};
use larder::{
    http_api::{NodeApi, help_page, json, refuse_other_sites, unread_body},
    origin::journal::Journal,
    peer::security::{Caller, Permission, RemoteEnd},
};
use larder_core::ErrorKind;
use serde_json::json;
use tokio::{sync::watch, task::spawn_blocking};

use super::{
    Problem, ProblemKind, Request, Response,
    admin_route::{AdminRoute, match_admin_route},
    dead_letters::{DeadLetterApi, parse_page},
    listener::Handler,
    own_hosts::{OwnHosts, foreign_host},
};
use crate::{console::Console, reload::Reload};

/// The handles through which the admin API controls the daemon.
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
pub struct AdminHandler {
    api: Arc<NodeApi>,
    operations: Arc<Operations>,
    console: Arc<Console>,
    own_hosts: Option<Arc<OwnHosts>>,
    remote: RemoteEnd,
}

impl Handler for AdminHandler {
    async fn answer(&self, request: Request) -> Response {
        if self.own_hosts.as_ref().is_some_and(|hosts| hosts.refuses(&request)) {
            return unread_body::refuse(request, foreign_host()).await;
        }
        let (parts, body) = request.into_parts();
        let result = match match_admin_route(&parts.method, parts.uri.path()) {
            Ok(route) => self.dispatch(route, &parts).await,
            Err(problem) => Err(problem),
        };
        let error_kind = result.as_ref().err().map(Problem::kind);
        unread_body::discard(&parts, body, error_kind).await;
        result.unwrap_or_else(Response::from)
    }
}

impl AdminHandler {
    pub(super) fn new(api: Arc<NodeApi>, own_hosts: Option<Arc<OwnHosts>>, operations: Operations) -> Self {
        let console = Console::new(api.clone(), operations.journal.clone());
        Self { api, operations: Arc::new(operations), console, own_hosts, remote: RemoteEnd::default() }
    }

    pub(crate) fn console(&self) -> &Arc<Console> {
        &self.console
    }

    /// Returns the handler for one connection.
    pub(crate) fn at(&self, remote: RemoteEnd) -> Self {
        Self { remote, ..self.clone() }
    }

    async fn authorize(&self, route: AdminRoute<'_>, parts: &Parts) -> Result<Caller, Problem> {
        // Metrics check their own permission.
        if matches!(
            route,
            AdminRoute::Monitoring(_) | AdminRoute::ProxyReady | AdminRoute::Problem(_) | AdminRoute::Page(_)
        ) {
            return Ok(Caller::unrestricted());
        }
        let caller = self.api.security().authenticate(&self.remote, &parts.headers).await?;
        if parts.method == Method::POST {
            refuse_other_sites(&caller, parts)?;
        }
        match route {
            // The console shows only the groups that the token covers.
            AdminRoute::Console(_) => caller.require(Permission::Admin),
            AdminRoute::Drain | AdminRoute::Reload | AdminRoute::Takeover => caller.require(Permission::Admin),
            // Dead letters hold the values of all groups.
            _ => caller.require_everywhere(Permission::Admin),
        }?;
        Ok(caller)
    }

    async fn dispatch(&self, route: AdminRoute<'_>, parts: &Parts) -> Result<Response, Problem> {
        let caller = self.authorize(route, parts).await?;
        let letters = DeadLetterApi { node: self.api.node(), journal: self.operations.journal.as_ref() };
        match route {
            AdminRoute::Takeover => {
                let takeover = self.api.node().take_over_records();
                let without: Vec<&str> = takeover.without.iter().map(|name| &**name).collect();
                Ok(json(&json!({ "slots": takeover.slots, "without": without, "told": takeover.to_string() })))
            }
            AdminRoute::DeadLetters(member) => {
                let (after, len_max) = parse_page(parts.uri.query().unwrap_or_default())?;
                Ok(json(&Box::pin(self.console.list_letters(after, len_max, member)).await?))
            }
            AdminRoute::DeadLetter(id) => letters.show(id).await,
            AdminRoute::DropDeadLetter(member, id) => self.settle_letter(id, false, member).await,
            AdminRoute::RetryDeadLetter(member, id) => self.settle_letter(id, true, member).await,
            AdminRoute::Page(file) => Ok(file.response()),
            AdminRoute::Console(route) => Box::pin(self.console.answer(route, parts, caller)).await,
            AdminRoute::Monitoring(route) => self.api.answer_monitoring(route, &parts.headers, &self.remote).await,
            AdminRoute::ProxyReady if *self.operations.draining.borrow() => {
                Err(Problem::new(ErrorKind::Draining, "The node is leaving: send requests to another one."))
            }
            AdminRoute::ProxyReady => Ok(Response::new("ready\n".into())),
            AdminRoute::Problem(slug) => help_page(slug),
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

    async fn settle_letter(&self, id: u64, is_retry: bool, member: Option<&str>) -> Result<Response, Problem> {
        Box::pin(self.console.settle_letter(id, is_retry, member)).await?.into_response(id, member)
    }
}
