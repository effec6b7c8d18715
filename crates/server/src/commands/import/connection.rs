//! [`ImportConnection`] sends commands to the source or the target, and tells refusals from lost connections.
//!
//! It never reconnects, because the whole import can be repeated.

use std::{fmt::Display, io, time::Duration};

use redis::{
    AsyncConnectionConfig, ConnectionAddr, FromRedisValue, InfoDict, Pipeline, RedisConnectionInfo, Value,
    aio::{ConnectionLike, MultiplexedConnection},
    pipe,
};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::endpoint::{RedisEndpoint, SOURCE};
use crate::commands::{Exit, Failure, client::CONNECT_TIMEOUT};

/// How long a reply may take. This covers a failover in Larder, or the largest value at 10 Mbit/s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection that pipelines the commands of concurrent callers.
pub(super) struct ImportConnection {
    pub(super) endpoint: RedisEndpoint,
    shared: MultiplexedConnection,
}

/// An error reply, such as `WRONGTYPE Operation against…`.
pub(super) struct ErrorReply {
    pub(super) code: String,
    pub(super) detail: String,
}

impl ImportConnection {
    /// Connects, logs in and selects `database`.
    pub(super) async fn open(endpoint: &RedisEndpoint, database: i64) -> Result<Self, Failure> {
        let greeted = timeout(CONNECT_TIMEOUT, Self::greet(endpoint)).await;
        let connection =
            greeted.map_err(|_| no_answer(endpoint, &format!("timed out after {CONNECT_TIMEOUT:?}")))??;
        if let Some(password) = &connection.endpoint.password {
            let reply =
                connection.try_send::<()>(pipe().cmd("AUTH").arg(&endpoint.user).arg(password.reveal())).await?;
            // The server's own message may quote the password.
            reply.map_err(|_| Failure::failed(format!("{endpoint} rejects the user or the password")))?;
        }
        if database != 0 {
            connection.send::<()>(pipe().cmd("SELECT").arg(database)).await?;
        }
        Ok(connection)
    }

    /// Connects, and checks that the server speaks RESP before it is sent a password.
    async fn greet(endpoint: &RedisEndpoint) -> Result<Self, Failure> {
        let shared = connect(endpoint).await.map_err(|error| not_connected(endpoint, &error))?;
        let mut connection = Self { endpoint: endpoint.clone(), shared };
        let reply = connection.try_send::<()>(pipe().cmd("PING")).await?;
        let wants_password = reply.as_ref().is_err_and(|reply| reply.code == "NOAUTH");
        if endpoint.password.is_none() && (wants_password || endpoint.user.is_some()) {
            connection.endpoint.password.clone_from(&endpoint.spare_password);
        }
        match reply {
            Err(_) if wants_password && connection.endpoint.password.is_none() => {
                Err(Failure::failed(format!("{endpoint} requires a password: see `larder import --help`")))
            }
            Err(reply) if !reply.denies_access() => Err(connection.failure(&reply)),
            _ => Ok(connection),
        }
    }

    /// Returns the replies to `commands` as a tuple, or the first error among them.
    pub(super) async fn try_send<T: FromRedisValue>(
        &self,
        commands: &Pipeline,
    ) -> Result<Result<T, ErrorReply>, Failure> {
        self.parse(Value::Array(self.replies_to(commands).await?))
    }

    /// Returns the reply to each of `commands`, which may be an error.
    pub(super) async fn replies_to(&self, commands: &Pipeline) -> Result<Vec<Value>, Failure> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let replies = self.shared.clone().req_packed_commands(commands, 0, commands.len()).await;
        replies.map_err(|error| no_answer(&self.endpoint, &error))
    }

    pub(super) fn parse<T: FromRedisValue>(&self, reply: Value) -> Result<Result<T, ErrorReply>, Failure> {
        match reply.extract_error() {
            // A conversion's error would quote the value.
            Ok(replies) => T::from_redis_value(replies)
                .map(Ok)
                .map_err(|_| Failure::failed(format!("{} sent an unexpected reply", self.endpoint))),
            Err(error) => match error.code() {
                Some(code) => Ok(Err(ErrorReply { code: code.into(), detail: error.detail().unwrap_or("").into() })),
                None => Err(no_answer(&self.endpoint, &error)),
            },
        }
    }

    /// Like [`try_send`](Self::try_send), for commands without which the import can't continue.
    pub(super) async fn send<T: FromRedisValue>(&self, commands: &Pipeline) -> Result<T, Failure> {
        self.try_send(commands).await?.map_err(|reply| self.failure(&reply))
    }

    pub(super) fn failure(&self, reply: &ErrorReply) -> Failure {
        Failure::failed(format!("{} replied: {} {}", self.endpoint, reply.code, reply.detail))
    }

    /// Larder answers `INFO` for any token, so a server that refuses it is not Larder.
    pub(super) async fn is_larder(&self) -> Result<bool, Failure> {
        let info = self.try_send::<(InfoDict,)>(pipe().cmd("INFO").arg("server")).await?;
        Ok(info.is_ok_and(|(info,)| info.contains_key(&"larder_version")))
    }
}

impl ErrorReply {
    pub(super) fn denies_access(&self) -> bool {
        matches!(&*self.code, "NOAUTH" | "NOPERM")
    }
}

/// Opens the socket here, so that certificates are treated as in the other commands.
async fn connect(endpoint: &RedisEndpoint) -> io::Result<MultiplexedConnection> {
    let (host, port) = match &endpoint.address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => (host, *port),
        ConnectionAddr::Unix(path) => return multiplex(UnixStream::connect(path).await?).await,
        _ => return Err(io::ErrorKind::Unsupported.into()),
    };
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = endpoint.tls.clone() else { return multiplex(stream).await };
    let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
    multiplex(Box::new(TlsConnector::from(tls).connect(name, stream).await?)).await
}

async fn multiplex(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> io::Result<MultiplexedConnection> {
    let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(REPLY_TIMEOUT));
    let opened = Box::pin(MultiplexedConnection::new_with_config(&settings, stream, config)).await;
    let (connection, driver) = opened.map_err(io::Error::other)?;
    // The task ends when the connection is dropped.
    tokio::spawn(driver);
    Ok(connection)
}

fn not_connected(endpoint: &RedisEndpoint, error: &io::Error) -> Failure {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    if endpoint.role != SOURCE || !matches!(cause, Some(rustls::Error::InvalidCertificate(_))) {
        return no_answer(endpoint, error);
    }
    let message = format!(
        "{endpoint} is not trusted ({error}): name its CA with --source-ca, and add --source-any-name if its certificate \
         is self-signed or does not name this host. If that fails too, give the server's own certificate as --source-ca"
    );
    Failure::new(Exit::Unreachable, message)
}

fn no_answer(endpoint: &RedisEndpoint, cause: &dyn Display) -> Failure {
    let cause = cause.to_string().replace('\n', " ");
    let tls = if endpoint.tls.is_some() { "with TLS, and check the certificates" } else { "without TLS" };
    let message = format!("{endpoint} does not answer ({}): check that it is a Redis port {tls}", cause.trim());
    Failure::new(Exit::Unreachable, message)
}
