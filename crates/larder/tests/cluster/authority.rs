//! A certificate authority whose files live in a temporary directory.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use larder_core::Clock;
use rcgen::{
    BasicConstraints, CertificateParams, DnType,
    ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth},
    IsCa, Issuer, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

/// The life of a certificate that no test outlasts, in seconds.
pub(crate) const YEAR: i64 = 365 * 86_400;

pub(crate) struct Authority {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let (dir, key, mut params) =
            (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap(), CertificateParams::default());
        params.distinguished_name.push(DnType::CommonName, dir.path().file_name().unwrap().to_str().unwrap());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn ca(&self) -> PathBuf {
        self.dir().join("ca.pem")
    }

    /// Writes `NAME-key.pem` and `NAME.pem` in place, and returns the certificate's path and the key's. The certificate
    /// is a day old and expires in `seconds_left`.
    pub(crate) fn issue(&self, name: &str, hosts: &[&str], seconds_left: i64) -> [PathBuf; 2] {
        let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        let now = (larder::SystemClock.wall_ms() / 1_000).cast_signed();
        let at = |offset: i64| date_time_ymd(1970, 1, 1) + Duration::from_secs((now + offset).cast_unsigned());
        (params.not_before, params.not_after) = (at(-86_400), at(seconds_left));
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        let (key, files) =
            (KeyPair::generate().unwrap(), ["", "-key"].map(|it| self.dir().join(format!("{name}{it}.pem"))));
        fs::write(&files[1], key.serialize_pem()).unwrap();
        fs::write(&files[0], params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        files
    }
}
