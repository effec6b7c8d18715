//! Makes certificates and their keys, as files in a temporary directory.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedKey, DnType,
    ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth},
    IsCa, Issuer, KeyPair, SanType, date_time_ymd,
};
use tempfile::TempDir;

/// The life of a certificate that no test outlasts, in seconds.
pub const YEAR: i64 = 365 * 86_400;

/// Returns the path of a file that other software has made. Its first lines say how.
pub fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("samples").join(name)
}

pub struct Authority {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    #[expect(clippy::new_without_default, reason = "each authority is a different one")]
    pub fn new() -> Self {
        let (dir, key, mut params) =
            (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap(), CertificateParams::default());
        // OpenSSL treats a certificate with its issuer's name as self-signed.
        params.distinguished_name.push(DnType::CommonName, dir.path().file_name().unwrap().to_str().unwrap());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn ca(&self) -> PathBuf {
        self.dir().join("ca.pem")
    }

    /// Issues a certificate that is named after its only host.
    pub fn issue_for(&self, host: &str) -> [PathBuf; 2] {
        self.issue(host, &[host], YEAR)
    }

    /// Writes `NAME-key.pem` and `NAME.pem` in place, and returns the certificate's path and the key's. The certificate
    /// is a day old and expires in `seconds_left`. A host may also be a URI.
    pub fn issue(&self, name: &str, hosts: &[&str], seconds_left: i64) -> [PathBuf; 2] {
        let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        for (name, uri) in params.subject_alt_names.iter_mut().zip(hosts).filter(|(_, host)| host.contains("://")) {
            *name = SanType::URI((*uri).try_into().unwrap());
        }
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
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

/// A certificate that is its own authority.
pub struct SelfSigned {
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub cert_der: Vec<u8>,
    pub key_der: Vec<u8>,
    _dir: TempDir,
}

impl SelfSigned {
    pub fn new(hosts: &[&str]) -> Self {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        let CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(hosts).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let [cert_file, key_file] = ["cert.pem", "key.pem"].map(|name| dir.path().join(name));
        fs::write(&cert_file, cert.pem()).unwrap();
        fs::write(&key_file, signing_key.serialize_pem()).unwrap();
        Self { cert_file, key_file, cert_der: cert.der().to_vec(), key_der: signing_key.serialize_der(), _dir: dir }
    }
}
