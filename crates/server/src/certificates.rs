//! [`OtherCertificates`]: follows the expiry of the certificates that a daemon presents besides its own. These are the
//! proxy's, and those for a registry, a lock service or an origin.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use larder::peer::internal::{CertificateLifetime, ExpiryWarnings};
use larder_net::{CREDENTIALS_LEN_MAX, read_file, tls::load_certified_key};
use parking_lot::Mutex;

use crate::config::{DiscoveryKind, LockBackendKind, OriginConfig, Settings};

/// Where the configuration names a certificate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CertificateSetting {
    /// The group to whose origin the certificate is presented, if any.
    pub(crate) group: Option<String>,
    pub(crate) key: &'static str,
}

#[derive(Default)]
pub(crate) struct OtherCertificates {
    /// Locked while the files are read.
    files: Mutex<BTreeMap<CertificateSetting, CertificateFile>>,
    lifetimes: Mutex<Vec<(CertificateSetting, CertificateLifetime)>>,
}

impl OtherCertificates {
    /// Reads the files that `config` names, and logs the warnings that are due. Blocks on file I/O.
    pub(crate) fn refresh(&self, config: &Settings) {
        let mut files = self.files.lock();
        let mut known = std::mem::take(&mut *files);
        for (setting, cert, key) in presented_by(config) {
            let mut file = known.remove(&setting).unwrap_or_default();
            file.refresh(cert, key);
            files.insert(setting, file);
        }
        let lifetimes = files.iter().filter_map(|(setting, file)| Some((setting.clone(), file.lifetime?)));
        *self.lifetimes.lock() = lifetimes.collect();
    }

    /// Returns the seconds that each certificate has left.
    pub(crate) fn seconds_left(&self) -> Vec<(CertificateSetting, i64)> {
        self.lifetimes.lock().iter().map(|(setting, lifetime)| (setting.clone(), lifetime.seconds_left())).collect()
    }
}

#[derive(Default)]
struct CertificateFile {
    /// The contents that `lifetime` was read from.
    pem: Vec<u8>,
    lifetime: Option<CertificateLifetime>,
    warnings: ExpiryWarnings,
}

impl CertificateFile {
    /// Files that are unusable change nothing. Whatever presents the certificate reports them, and keeps the old one.
    fn refresh(&mut self, cert: &Path, key: &Path) {
        if let Ok(pem) = read_file(cert, CREDENTIALS_LEN_MAX)
            && pem != self.pem
            && let Ok(loaded) = load_certified_key(cert, key)
        {
            self.lifetime = CertificateLifetime::of(&loaded.cert, &[]);
            self.pem = pem;
        }
        if let Some(lifetime) = self.lifetime {
            self.warnings.log_if_due(cert, lifetime);
        }
    }
}

/// Returns the paths of each certificate in use, and of its key.
fn presented_by(config: &Settings) -> Vec<(CertificateSetting, &PathBuf, &PathBuf)> {
    let Settings { cluster, proxy, .. } = config;
    let uses_etcd = cluster.discovery == DiscoveryKind::Etcd || cluster.locks == LockBackendKind::Etcd;
    let uses_consul = cluster.discovery == DiscoveryKind::Consul || cluster.locks == LockBackendKind::Consul;
    let of_node = [
        (proxy.listen.is_some(), "proxy.cert", &proxy.cert, &proxy.key),
        (uses_etcd, "cluster.etcd_cert", &cluster.etcd_cert, &cluster.etcd_key),
        (uses_consul, "cluster.consul_cert", &cluster.consul_cert, &cluster.consul_key),
        (cluster.locks == LockBackendKind::Redis, "cluster.redis_cert", &cluster.redis_cert, &cluster.redis_key),
    ];
    let of_node = of_node.into_iter().filter(|(is_used, ..)| *is_used).filter_map(|(_, name, cert, key)| {
        Some((CertificateSetting { group: None, key: name }, cert.as_ref()?, key.as_ref()?))
    });
    let of_origins = config.groups.iter().filter_map(|(name, group)| {
        let (cert, key) = match &group.origin {
            OriginConfig::Http(origin) => (&origin.cert_file, &origin.key_file),
            OriginConfig::Redis(origin) => (&origin.cert_file, &origin.key_file),
            _ => return None,
        };
        Some((CertificateSetting { group: Some(name.clone()), key: "origin.cert_file" }, cert.as_ref()?, key.as_ref()?))
    });
    of_node.chain(of_origins).collect()
}
