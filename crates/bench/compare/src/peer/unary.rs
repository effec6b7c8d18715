//! The baseline of a typical gRPC service: one unary tonic call per get, served from a hash map. It has no groups,
//! flights, ttl or metrics.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use tokio::net::TcpListener;
use tonic::{
    Request, Response, Status,
    transport::{
        Server,
        server::{Router, TcpIncoming},
    },
};

use super::{
    keys::{self, Dataset},
    sides::{ExitResult, Target, run_server_control},
    turn::LocalGets,
};
use proto::{
    GetRequest, GetResponse,
    values_client::ValuesClient,
    values_server::{Values, ValuesServer},
};

#[expect(unreachable_pub, clippy::default_trait_access, reason = "it is generated")]
mod proto {
    tonic::include_proto!("larder.compare");
}

/// The limit on concurrent calls per connection. It exceeds the callers of any case, which hyper's default of 200 would
/// not.
const STREAMS_MAX: u32 = 1_024;

pub(crate) async fn serve(dataset: Dataset) -> ExitResult {
    let values =
        (0..dataset.keys).map(|index| (keys::key(index).to_vec().into(), keys::value(index, dataset.value_len).into()));
    let table = ValueTable { values: values.collect(), served: AtomicU64::new(0) };
    let table = Arc::new(table);
    let service = ValuesServer::from_arc(table.clone());
    let (address, server) = listen(|mut it| it.add_service(service)).await?;
    tokio::spawn(server);
    run_server_control(address, || table.served.load(Ordering::Relaxed)).await
}

/// Creates a tonic server on a free port.
pub(super) async fn listen(
    services: impl FnOnce(Server) -> Router,
) -> Result<(String, impl Future<Output = Result<(), tonic::transport::Error>>), std::io::Error> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let server = Server::builder().max_concurrent_streams(STREAMS_MAX);
    Ok((address, services(server).serve_with_incoming(incoming)))
}

pub(crate) async fn run_client(target: &Target) -> ExitResult {
    let client = ValuesClient::connect(format!("http://{}", target.address)).await?;
    let value_len = target.dataset.value_len;
    target
        .run_trials(LocalGets::default, move |index| {
            let mut client = client.clone();
            async move {
                let response = client.get(GetRequest { key: Bytes::copy_from_slice(&keys::key(index)) }).await;
                response.is_ok_and(|response| keys::is_expected_value(index, value_len, &response.into_inner().value))
            }
        })
        .await
}

struct ValueTable {
    values: HashMap<Bytes, Bytes>,
    served: AtomicU64,
}

#[tonic::async_trait]
impl Values for ValueTable {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.served.fetch_add(1, Ordering::Relaxed);
        let value = self.values.get(&request.into_inner().key).cloned();
        value.map(|value| Response::new(GetResponse { value })).ok_or_else(|| Status::not_found("no such key"))
    }
}
