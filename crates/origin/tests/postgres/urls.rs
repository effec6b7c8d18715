//! Tests typical connection strings against real servers.

use std::net::TcpListener;

use larder_core::{Loaded, testing::loader::SECRET, testing::needs::needs};
use larder_origin::{PostgresConfig, PostgresOrigin};

use crate::{
    load,
    server::{Server, free_address},
};

#[tokio::test]
async fn certificates_are_verified_according_to_sslmode() {
    if !needs("postgres") {
        return;
    }
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let files = tempfile::tempdir().unwrap();
    let (ca_file, other) = (files.path().join("ca.pem"), files.path().join("other.pem"));
    std::fs::write(&ca_file, generated.cert.pem()).unwrap();
    std::fs::write(&other, rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem()).unwrap();
    let key = generated.signing_key.serialize_pem();
    let server = Server::start_with_tcp(&["ssl=on"], &[("server.crt", &generated.cert.pem()), ("server.key", &key)]);
    server.admin().run(&format!("CREATE USER me PASSWORD '{SECRET}'"));
    let load_with = async |host: &str, parameters: &str, ca_file: &std::path::Path| {
        let address = server.address();
        let url = format!(
            "postgres://me:{SECRET}@{host}:{}/postgres?hostaddr={}&sslrootcert={}&{parameters}",
            address.port(),
            address.ip(),
            ca_file.display(),
        );
        let select =
            "SELECT concat_ws(' ', ssl, current_setting('application_name'), current_setting('geqo'), $1::text)
            FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
        load(&PostgresOrigin::new(PostgresConfig::new(url, select)).unwrap(), "!").await
    };
    for parameters in ["sslmode=verify-full", "sslmode=require&channel_binding=require", "sslmode=verify-ca"] {
        assert_eq!(
            load_with("localhost", parameters, &ca_file).await.unwrap(),
            Loaded::value("t larder on !"),
            "{parameters}"
        );
        let error = load_with("localhost", parameters, &other).await.unwrap_err().to_string();
        assert!(error.contains("certificate"), "{parameters}: {error}");
    }
    let parameters = "sslmode=verify-ca&application_name=shop&options=-c%20geqo%3Doff";
    assert_eq!(load_with("db.internal", parameters, &ca_file).await.unwrap(), Loaded::value("t shop off !"));
    let error = load_with("db.internal", "sslmode=verify-full", &ca_file).await.unwrap_err().to_string();
    assert!(error.contains("certificate"), "{error}");
}

#[tokio::test]
async fn unresponsive_host_leaves_time_for_the_next() {
    if !needs("postgres") {
        return;
    }
    let server = Server::start();
    let silent = TcpListener::bind((free_address().ip(), 0)).unwrap();
    let refusing = free_address();
    let url = format!(
        "host={},{},{} port={},{},5432 user=larder dbname=postgres",
        refusing.ip(),
        silent.local_addr().unwrap().ip(),
        server.folder().display(),
        refusing.port(),
        silent.local_addr().unwrap().port(),
    );
    let origin = PostgresOrigin::new(PostgresConfig::new(url, "SELECT $1::text")).unwrap();
    assert_eq!(load(&origin, "k").await.unwrap(), Loaded::value("k"));
}

#[tokio::test]
async fn target_session_attrs_selects_the_writable_host() {
    if !needs("postgres") {
        return;
    }
    let (standby, primary) = (Server::start(), Server::start());
    standby.admin().run("ALTER SYSTEM SET default_transaction_read_only = on");
    standby.admin().run("SELECT pg_reload_conf()");
    let url = format!(
        "postgres:///postgres?host={},{}&user=larder&target_session_attrs=read-write",
        standby.folder().display(),
        primary.folder().display(),
    );
    // Wait for the reloaded setting to take effect.
    let is_read_only = "SELECT FROM pg_settings WHERE name = $1 AND setting = 'on'";
    while standby.admin().run_with(is_read_only, vec![Box::new("default_transaction_read_only")]) == 0 {}
    let select = "SELECT current_setting('unix_socket_directories') || $1";
    let origin = PostgresOrigin::new(PostgresConfig::new(url, select)).unwrap();
    assert_eq!(load(&origin, "!").await.unwrap(), Loaded::value(format!("{}!", primary.folder().display())));
}
