//! Provides the address and current certificates for each new Redis connection.

use std::path::Path;

use larder_core::Error;
use larder_net::{
    CREDENTIALS_LEN_MAX,
    keys::{install_provider_if_missing, with_public_half},
    read_file,
    tls::Roots,
};
use parking_lot::Mutex;
use redis::{Client, ClientTlsConfig, ConnectionAddr, TlsCertificates};

use super::{RedisConfig, RedisLocks};
use crate::tls::{TlsFiles, invalid};

pub(super) struct RedisConnector {
    files: TlsFiles,
    /// A client with the last valid certificates. Used while the files are invalid, such as halfway through a rotation.
    last: Mutex<Client>,
}

impl RedisConnector {
    pub(super) fn new(client: Client, files: TlsFiles) -> Result<Self, Error> {
        Ok(Self { last: Mutex::new(with_tls(client, &files)?), files })
    }

    /// Returns a client after reloading the TLS files, so that rotated certificates take effect.
    pub(super) fn client(&self) -> Client {
        let mut last = self.last.lock();
        if matches!(last.get_connection_info().addr(), ConnectionAddr::TcpTls { .. }) {
            install_provider_if_missing();
        }
        match with_tls(last.clone(), &self.files) {
            Ok(reloaded) => *last = reloaded,
            Err(error) => tracing::warn!("can't reload the certificates, using the previous ones: {}", error.message()),
        }
        last.clone()
    }
}

impl RedisLocks {
    /// Changes to the user and password of `config`, from the next connection on. The server stays the same.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the present ones, if they are unusable.
    pub fn set_credentials(&self, config: &RedisConfig) -> Result<(), Error> {
        let (RedisConnector { files, last }, new) = (&self.redis.connector, config.client()?);
        let mut last = last.lock();
        if new.get_connection_info().addr().to_string() != last.get_connection_info().addr().to_string() {
            return Err(invalid(
                "the Redis URL names another server, which does not know the locks: restart the nodes".into(),
            ));
        }
        *last = with_tls(new, files)?;
        Ok(())
    }
}

fn with_tls(client: Client, files: &TlsFiles) -> Result<Client, Error> {
    if *files == TlsFiles::default() {
        return Ok(client);
    }
    let server = client.get_connection_info().clone();
    if !matches!(server.addr(), ConnectionAddr::TcpTls { .. }) {
        return Err(invalid(
            "certificates are configured, but the Redis URL does not use TLS: start it with rediss://".into(),
        ));
    }
    // Validate the files here. The Redis client would accept an empty file or a mismatched key, then fail on every
    // connection.
    files.load(Roots::Empty)?;
    let root_cert = files.ca.as_deref().map(read).transpose()?;
    let client_tls = match files.identity()? {
        Some((cert, key)) => {
            let (client_cert, key) = (read(cert)?, read(key)?);
            Some(ClientTlsConfig { client_key: with_public_half(&key, &client_cert).unwrap_or(key), client_cert })
        }
        None => None,
    };
    Client::build_with_tls(server, TlsCertificates { client_tls, root_cert })
        .map_err(|error| invalid(format!("the certificates for Redis can't be used: {error}")))
}

fn read(file: &Path) -> Result<Vec<u8>, Error> {
    read_file(file, CREDENTIALS_LEN_MAX).map_err(|error| invalid(format!("{} can't be read: {error}", file.display())))
}
