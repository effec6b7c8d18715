//! [`TlsFiles`]: the PEM files for TLS with a registry or a lock service, and how they are read.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
};

use larder_core::{Error, ErrorKind};
use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};

/// Files for TLS with a registry or a lock service, each PEM.
///
/// ```
/// use larder_cluster::TlsFiles;
///
/// let tls = TlsFiles { ca: Some("/etc/larder/etcd-ca.pem".into()), ..TlsFiles::default() };
/// assert!(tls.cert.is_none(), "no certificate of our own");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TlsFiles {
    /// The certificates that the server is trusted by; `None`: those that the system trusts.
    pub ca: Option<PathBuf>,
    /// This node's certificate and those behind it.
    pub cert: Option<PathBuf>,
    /// The certificate's key.
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    /// The files of this node's certificate and its key, if it shows one.
    pub(crate) fn identity(&self) -> Result<Option<(&Path, &Path)>, Error> {
        match (&self.cert, &self.key) {
            (None, None) => Ok(None),
            (Some(cert), Some(key)) => Ok(Some((cert, key))),
            _ => Err(invalid("a certificate and its key go together: give both or neither".into())),
        }
    }
}

/// A certificate with its key, if they belong together.
pub(crate) fn load_certified_key(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<Arc<CertifiedKey>, Error> {
    let private = PrivateKeyDer::from_pem_file(key).map_err(|error| pem_error(key, "private key", &error))?;
    let certified = CertifiedKey::from_der(load_certificates(cert)?, private, provider).map_err(|error| {
        let (cert, key) = (cert.display(), key.display());
        invalid(format!("the certificate {cert} can't be used with the key {key}: {error}"))
    })?;
    Ok(Arc::new(certified))
}

pub(crate) fn load_roots(file: &Path) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in load_certificates(file)? {
        roots.add(certificate).map_err(|error| pem_error(file, "certificate", &error))?;
    }
    Ok(roots)
}

/// The certificates of a PEM file, at least one.
pub(crate) fn load_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read {
        Ok(certificates) if certificates.is_empty() => Err(pem_error(file, "certificate", &"there is none in it")),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(pem_error(file, "certificate", &error)),
    }
}

fn pem_error(file: &Path, item: &str, cause: &dyn Display) -> Error {
    invalid(format!("{} has no PEM {item} to read: {cause}", file.display()))
}

pub(crate) fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}
