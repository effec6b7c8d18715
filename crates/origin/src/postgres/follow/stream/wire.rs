//! [`Replication`]: a client for PostgreSQL's streaming replication protocol, which `tokio_postgres` does not speak.

use std::io::{self, ErrorKind};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postgres_protocol::{
    authentication::{
        md5_hash,
        sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256},
    },
    message::frontend,
};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Take};
use tokio_postgres::{
    Config,
    config::{self, Host, SslMode, SslNegotiation},
    tls::{MakeTlsConnect, TlsConnect},
    types::PgLsn,
};

use super::{row::TEXT_SETTINGS, socket::StreamSocket};
use crate::postgres::{
    follow::server::{STREAM_NAME, ServerState},
    tls::PostgresTls,
};

/// How much is read from the socket at once.
const READ_LEN: usize = 64 << 10;

/// How much is kept of a message that is not part of the stream, such as an error.
const REPLY_LEN_MAX: u64 = 64 << 10;

pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + Sync> Socket for S {}

pub(super) struct Replication {
    socket: BufReader<Box<dyn Socket>>,
    /// The same, below the buffer and TLS.
    pub(super) raw_socket: StreamSocket,
}

/// The part of a message that has not been read yet.
type MessageBody<'socket> = Take<&'socket mut BufReader<Box<dyn Socket>>>;

/// What the server sends once it streams.
pub(super) enum Streamed<'socket> {
    /// A message of the output plugin, which must be read to its end.
    Data(MessageBody<'socket>),
    /// The server has sent all changes before `position`.
    Keepalive { position: u64, wants_reply: bool },
    /// A notice or a changed setting.
    Other,
}

impl Replication {
    /// Logs in as the connection did that has found `server` at `address`.
    pub(super) async fn connect(address: &Config, tls: PostgresTls, server: &ServerState) -> io::Result<Self> {
        let raw_socket = StreamSocket::connect(address).await?;
        let (socket, binding) = secure(Box::new(raw_socket.clone()), address, tls).await?;
        let mut this = Self { socket: BufReader::with_capacity(READ_LEN, socket), raw_socket };
        let parameters = [
            ("user", server.user.as_str()),
            ("database", server.database.as_str()),
            ("replication", "database"),
            ("application_name", STREAM_NAME),
            ("client_encoding", "UTF8"),
        ];
        this.send(|output| frontend::startup_message(parameters.into_iter().chain(TEXT_SETTINGS), output)).await?;
        this.authenticate(address, &server.user, binding).await?;
        this.skip_to(b'Z').await?;
        Ok(this)
    }

    /// Runs a statement, and returns how many rows it has. The inner error is the server's, and leaves the session usable.
    pub(super) async fn run(&mut self, statement: &str) -> io::Result<io::Result<usize>> {
        self.send(|output| frontend::query(statement, output)).await?;
        let mut rows = Ok(0);
        loop {
            let (tag, body) = match self.read_header().await {
                Ok(header) => header,
                // A fatal error says why the connection has ended.
                Err(closed) => return Err(rows.err().unwrap_or(closed)),
            };
            let body = read_body(body).await?;
            match tag {
                b'D' => rows = rows.map(|rows| rows + 1),
                b'E' => rows = Err(server_error(&body)),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }

    /// Streams the commits from `position` on, or from that of `slot` if that is later.
    pub(super) async fn start(&mut self, slot: &str, position: u64) -> io::Result<()> {
        let options = "proto_version '2', streaming 'on', publication_names 'larder', messages 'true'";
        let command = format!("START_REPLICATION SLOT {slot} LOGICAL {} ({options})", PgLsn::from(position));
        self.send(|output| frontend::query(&command, output)).await?;
        self.skip_to(b'W').await
    }

    /// Waits until the next message has begun to arrive. Nothing is lost if this is cancelled.
    pub(super) async fn readable(&mut self) -> io::Result<()> {
        self.socket.fill_buf().await.map(drop)
    }

    pub(super) async fn next(&mut self) -> io::Result<Streamed<'_>> {
        /// The two positions and the time before the plugin's message.
        const DATA_HEADER_LEN: usize = 24;
        let (tag, mut body) = self.read_header().await?;
        if tag != b'd' {
            let reply = read_reply(tag, body).await?;
            return reply.map_or(Ok(Streamed::Other), |_| Err(io::Error::other("the server has ended it")));
        }
        match body.read_u8().await? {
            b'w' => {
                body.read_exact(&mut [0; DATA_HEADER_LEN]).await?;
                Ok(Streamed::Data(body))
            }
            b'k' => {
                let position = body.read_u64().await?;
                let _time = body.read_u64().await?;
                Ok(Streamed::Keepalive { position, wants_reply: body.read_u8().await? == 1 })
            }
            _ => Err(io::Error::other("the server has sent a message that is not understood")),
        }
    }

    /// Lets the server remove the WAL before `position`.
    pub(super) async fn confirm(&mut self, position: u64) -> io::Result<()> {
        let mut status = vec![b'r'];
        // Written, flushed and applied. The server uses the client's time only for its statistics.
        [position, position, position, 0].into_iter().for_each(|field| status.put_u64(field));
        status.put_u8(0);
        self.send(|output| frontend::CopyData::new(&status[..]).map(|data| data.write(output))).await
    }

    /// Tells the server that the stream ends on purpose, so that it logs no error.
    pub(super) async fn close(mut self) -> io::Result<()> {
        let mut output = BytesMut::new();
        frontend::terminate(&mut output);
        self.socket.write_all(&output).await?;
        self.socket.shutdown().await
    }

    async fn authenticate(&mut self, address: &Config, user: &str, binding: Option<Vec<u8>>) -> io::Result<()> {
        const ACCEPTED: u32 = 0;
        const CLEARTEXT: u32 = 3;
        const MD5: u32 = 5;
        const SASL: u32 = 10;
        let password = address.get_password().unwrap_or_default();
        let needs_binding = address.get_channel_binding() == config::ChannelBinding::Require;
        let (_, mut request) = self.receive().await?;
        let reply = match (request.try_get_u32()?, binding) {
            (SASL, Some(hash)) => {
                return self.prove(SCRAM_SHA_256_PLUS, password, ChannelBinding::tls_server_end_point(hash)).await;
            }
            _ if needs_binding => return Err(io::Error::other("the server did not use channel binding")),
            (SASL, None) => return self.prove(SCRAM_SHA_256, password, ChannelBinding::unsupported()).await,
            (ACCEPTED, _) => return Ok(()),
            (CLEARTEXT, _) => password.to_vec(),
            (MD5, _) => md5_hash(user.as_bytes(), password, request.try_get_u32()?.to_be_bytes()).into_bytes(),
            _ => return Err(io::Error::other("the server asks for an unsupported kind of authentication")),
        };
        self.send(|output| frontend::password_message(&reply, output)).await
    }

    /// Runs a SCRAM exchange. Each of the server's messages begins with four bytes that name its step.
    async fn prove(&mut self, mechanism: &str, password: &[u8], binding: ChannelBinding) -> io::Result<()> {
        let mut scram = ScramSha256::new(password, binding);
        self.send(|output| frontend::sasl_initial_response(mechanism, scram.message(), output)).await?;
        scram.update(self.receive().await?.1.get(4..).unwrap_or_default())?;
        self.send(|output| frontend::sasl_response(scram.message(), output)).await?;
        scram.finish(self.receive().await?.1.get(4..).unwrap_or_default())
    }

    async fn send(&mut self, write: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> io::Result<()> {
        let mut output = BytesMut::new();
        write(&mut output)?;
        self.socket.write_all(&output).await?;
        self.socket.flush().await
    }

    async fn skip_to(&mut self, tag: u8) -> io::Result<()> {
        while self.receive().await?.0 != tag {}
        Ok(())
    }

    /// Returns the tag and the body of the next message that is neither a notice nor a changed setting.
    async fn receive(&mut self) -> io::Result<(u8, Bytes)> {
        loop {
            let (tag, body) = self.read_header().await?;
            if let Some(reply) = read_reply(tag, body).await? {
                return Ok((tag, reply));
            }
        }
    }

    async fn read_header(&mut self) -> io::Result<(u8, MessageBody<'_>)> {
        if self.socket.fill_buf().await?.is_empty() {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the server has closed the connection"));
        }
        let tag = self.socket.read_u8().await?;
        // The length includes itself.
        let len = self.socket.read_u32().await?.saturating_sub(4);
        Ok((tag, (&mut self.socket).take(len.into())))
    }
}

/// Reads `data` to its end without holding more of it than its buffer does.
pub(super) async fn read_chunks(
    data: &mut (impl AsyncBufRead + Unpin),
    mut take_in: impl FnMut(&[u8]),
) -> io::Result<()> {
    loop {
        let chunk = data.fill_buf().await?;
        let len = chunk.len();
        if len == 0 {
            return Ok(());
        }
        take_in(chunk);
        data.consume(len);
    }
}

/// Fails for an error, and returns `None` for a notice or a changed setting.
async fn read_reply(tag: u8, body: MessageBody<'_>) -> io::Result<Option<Bytes>> {
    let reply = read_body(body).await?;
    match tag {
        b'E' => Err(server_error(&reply)),
        b'N' | b'S' => Ok(None),
        _ => Ok(Some(reply.into())),
    }
}

async fn read_body(mut body: MessageBody<'_>) -> io::Result<Vec<u8>> {
    let mut reply = Vec::new();
    (&mut body).take(REPLY_LEN_MAX).read_to_end(&mut reply).await?;
    read_chunks(&mut body, |_| {}).await?;
    Ok(reply)
}

/// Keeps the message and the hint of an error.
fn server_error(fields: &[u8]) -> io::Error {
    let field = |tag| fields.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[tag]));
    let texts = Vec::from_iter(b"MH".iter().copied().filter_map(field).map(String::from_utf8_lossy));
    let kind = if field(b'C') == Some(b"42501") { ErrorKind::PermissionDenied } else { ErrorKind::Other };
    io::Error::new(kind, texts.join(": "))
}

/// Starts TLS if the address asks for it. Also returns the data for channel binding, if that is used.
async fn secure(
    mut socket: Box<dyn Socket>,
    address: &Config,
    mut tls: PostgresTls,
) -> io::Result<(Box<dyn Socket>, Option<Vec<u8>>)> {
    if address.get_ssl_mode() == SslMode::Disable {
        return Ok((socket, None));
    }
    if address.get_ssl_negotiation() != SslNegotiation::Direct {
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.write_all(&request).await?;
        match socket.read_u8().await? {
            b'S' => {}
            _ if address.get_ssl_mode() == SslMode::Prefer => return Ok((socket, None)),
            _ => return Err(io::Error::other("the server does not support TLS")),
        }
    }
    let name = match address.get_hosts() {
        [Host::Tcp(name), ..] => name.as_str(),
        _ => "",
    };
    let secured = MakeTlsConnect::<Box<dyn Socket>>::make_tls_connect(&mut tls, name)?.connect(socket).await?;
    Ok((secured.stream, secured.binding))
}
