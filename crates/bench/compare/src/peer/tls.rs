//! Passes a certificate to the two processes of the TLS benchmark through a temporary directory.

use std::{env, error::Error, fs, path::PathBuf};

use larder::peer::security::{CertificateFiles, Security, SecuritySettings};
use larder_testkit::certificates::SelfSigned;

const NODE_NAME: &str = "larder";

/// Creates a certificate that is its own authority, for the server at `address`.
pub(super) fn create(address: &str) -> Result<Security, Box<dyn Error>> {
    let (dir, created) = (directory(address), SelfSigned::new(&[NODE_NAME]));
    fs::create_dir_all(&dir)?;
    fs::copy(&created.cert_file, dir.join("cert.pem"))?;
    fs::copy(&created.key_file, dir.join("key.pem"))?;
    load(address)
}

/// Loads the certificate of the server at `address`, and removes its files.
pub(super) fn take(address: &str) -> Result<Security, Box<dyn Error>> {
    let security = load(address)?;
    fs::remove_dir_all(directory(address))?;
    Ok(security)
}

fn load(address: &str) -> Result<Security, Box<dyn Error>> {
    let (dir, mut settings) = (directory(address), SecuritySettings::default());
    settings.files = Some(CertificateFiles::new(dir.join("cert.pem"), dir.join("key.pem"), dir.join("cert.pem")));
    settings.node_names = vec![NODE_NAME.to_owned()];
    Ok(Security::new(settings)?)
}

fn directory(address: &str) -> PathBuf {
    env::temp_dir().join(format!("larder-compare-{}", address.replace(':', "-")))
}
