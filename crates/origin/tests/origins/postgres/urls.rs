//! Tests typical connection strings against real servers.

use std::net::TcpListener;

use larder_core::{Loaded, testing::loader::SECRET};
use larder_origin::{PostgresConfig, PostgresOrigin};
use larder_testkit::{certificates::SelfSigned, loopback::free_address, servers::postgres::PostgresServer};

use crate::postgres::load;

#[tokio::test]
#[ignore = "needs postgres"]
async fn certificates_are_verified_according_to_sslmode() {
    let [own, other] = [(); 2].map(|()| SelfSigned::new(&["localhost"]));
    let (ca_file, other) = (own.cert_file.clone(), other.cert_file);
    let server = PostgresServer::start_with_tls(&own);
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
#[ignore = "needs postgres"]
async fn unresponsive_host_leaves_time_for_the_next() {
    let server = PostgresServer::start();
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
