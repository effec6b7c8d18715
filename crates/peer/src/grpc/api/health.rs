//! The `grpc.health.v1` service, which reports readiness to load balancers and orchestrators.
//!
//! tonic-health's own reporter is not used, because it must be told of each change, and its watches would keep a
//! draining listener open.

use std::sync::Arc;

use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use tokio::{sync::watch, time::sleep};
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server::Health,
};

use crate::grpc::limits;

/// A callback that returns whether the node is ready to serve.
pub(super) type ReadinessCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// The service names that clients can check. The empty name means the whole node. All report the node's readiness.
const SERVICES: [&str; 4] = ["", "larder.v1.Cache", "larder.v1.Lock", "larder.peer.v1.Peer"];

pub(super) struct HealthService {
    pub(super) is_ready: ReadinessCheck,
    /// Becomes `true` when the node starts to shut down.
    pub(super) shutting_down: watch::Receiver<bool>,
}

impl HealthService {
    fn watcher(&self) -> HealthWatcher {
        HealthWatcher { is_ready: self.is_ready.clone(), shutting_down: self.shutting_down.clone(), last_sent: None }
    }
}

/// The state of one `Watch` stream.
struct HealthWatcher {
    is_ready: ReadinessCheck,
    shutting_down: watch::Receiver<bool>,
    last_sent: Option<ServingStatus>,
}

impl HealthWatcher {
    fn status(&self) -> ServingStatus {
        if !*self.shutting_down.borrow() && (self.is_ready)() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }

    /// Waits for the status to change. Returns `None` once shutdown has been reported.
    async fn next(&mut self) -> Option<ServingStatus> {
        loop {
            let (status, is_shutting_down) = (self.status(), *self.shutting_down.borrow());
            if self.last_sent.replace(status) != Some(status) {
                return Some(status);
            }
            if is_shutting_down {
                return None;
            }
            tokio::select! {
                () = sleep(limits::WATCH_EVERY) => {}
                // The sender belongs to the listener, which outlives its connections.
                _ = self.shutting_down.changed() => {}
            }
        }
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for HealthService {
    #[inline]
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        if !SERVICES.contains(&request.get_ref().service.as_str()) {
            return Err(Status::not_found("there is no such service: list them by reflection"));
        }
        Ok(Response::new(response(self.watcher().status())))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    /// The protocol keeps the stream open for an unknown service in case it is registered later, although that never
    /// happens here.
    #[inline]
    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let is_known = SERVICES.contains(&request.get_ref().service.as_str());
        let statuses =
            stream::unfold(self.watcher(), |mut watcher| async move { Some((watcher.next().await?, watcher)) });
        let statuses = statuses.map(move |status| if is_known { status } else { ServingStatus::ServiceUnknown });
        Ok(Response::new(statuses.map(|status| Ok(response(status))).boxed()))
    }
}
