//! Tests connections that become unusable because of a firewall, a switchover, a lock or a password.

use futures_util::{FutureExt, StreamExt};
use larder_core::changes::{ChangeFeed, Changed};
use larder_net::CONNECTION_AGE_MAX;
use larder_origin::PostgresChanges;
use larder_testkit::{
    clock::skip_time,
    loopback::ReservedPort,
    poll::poll_until,
    proxy::{Mode, Proxy},
};

use super::*;

const TABLE: &str = "CREATE TABLE users (id int PRIMARY KEY, body text); INSERT INTO users VALUES (42, 'Ada')";

#[tokio::test]
#[ignore = "needs postgres"]
async fn writes_and_loads_leave_a_server_that_has_become_read_only() {
    let [old, new] = [(); 2].map(|()| PostgresServer::start());
    old.admin().run(TABLE);
    new.admin().run(TABLE);
    let url = format!(
        "host={},{} user=larder dbname=postgres target_session_attrs=read-write",
        old.folder().display(),
        new.folder().display()
    );
    let config = PostgresConfig::new(url, SELECT).upsert("UPDATE users SET body = $2 WHERE id = $1");
    let [writer, reader] = [(); 2].map(|()| origin_on_node(config.clone()));
    assert!(writer.check().await.unwrap() && reader.check().await.unwrap());
    old.admin().run("ALTER SYSTEM SET default_transaction_read_only = on");
    old.admin().run("SELECT pg_reload_conf()");
    let has_moved = async {
        while new.admin().run_with("SELECT FROM users WHERE body = $1", vec![Box::new("Bo")]) == 0 {
            writer.update(put(&key("42"), "Bo", 1)).await.unwrap();
        }
        writer.update(put(&key("42"), "Cy", 2)).await.unwrap();
        while load(&reader, "42").await.unwrap().found != value("Cy") {}
    };
    tokio::time::timeout(Duration::from_secs(30), has_moved).await.unwrap();
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn one_silent_connection_condemns_all_idle_ones() {
    let server = PostgresServer::start_with_tcp(&[], &[]);
    server.admin().run(&format!("{TABLE}; ALTER USER larder PASSWORD 'jam'"));
    let firewall = Proxy::before(server.address()).await;
    let url = firewall.url().replace("http://", "postgres://larder:jam@") + "/postgres";
    let origin = PostgresOrigin::new(PostgresConfig::new(url, SELECT)).unwrap();
    futures_util::future::try_join_all((0..10).map(|_| load(&origin, "42"))).await.unwrap();
    firewall.set(Mode::Forget);
    crate::let_connections_idle().await;
    let loaded = tokio::time::timeout(Duration::from_secs(9), load(&origin, "42")).await;
    assert_eq!(loaded.expect("one ping is enough").unwrap().found, value("Ada"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn wrong_password_and_locked_table_are_named() {
    let server = PostgresServer::start_with_tcp(&[], &[]);
    let admin = server.admin();
    admin.run(&format!("{TABLE}; ALTER USER larder PASSWORD 'jam'"));
    admin.run("BEGIN; LOCK users");
    let failure = async |password| {
        let config = PostgresConfig::new(format!("postgres://larder:{password}@{}/postgres", server.address()), SELECT);
        load(&PostgresOrigin::new(config).unwrap(), "42").await.unwrap_err().downcast::<larder_core::Error>().unwrap()
    };
    assert!(failure("tea").await.reason().unwrap().contains("password authentication failed"));
    assert!(failure("jam").await.message().contains("locked"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn loads_and_the_feed_follow_a_move_but_keep_their_connections_while_no_new_one_opens() {
    let [old, new] = [(); 2].map(|()| PostgresServer::start_with_tcp(&[], &[]));
    // Closing this session would count as abandoning it.
    let admin = old.admin();
    admin.run(&format!("{TABLE}; ALTER USER larder PASSWORD 'jam'"));
    new.admin().run(&format!("{TABLE}; ALTER USER larder PASSWORD 'jam'; UPDATE users SET body = 'Bo'"));
    let (name, nowhere) = (Proxy::before(old.address()).await, ReservedPort::reserve());
    let config = PostgresConfig::new(format!("postgres://larder:jam@{}/postgres", name.address), SELECT);
    let origin = PostgresOrigin::new(config.clone()).unwrap();
    let assert_loads = async |expected| {
        for loaded in join_all((0..4).map(|_| load(&origin, "42"))).await {
            assert_eq!(loaded.unwrap().found, value(expected));
        }
    };
    assert_loads("Ada").await;
    name.redirect(nowhere.address()).await;
    skip_time(2 * CONNECTION_AGE_MAX).await;
    assert_loads("Ada").await;

    name.redirect(old.address()).await;
    let mut changes = PostgresChanges::new(&config, "changed").unwrap().listen().await.unwrap();
    assert!(changes.next().now_or_never().is_none());
    name.redirect(new.address()).await;
    skip_time(CONNECTION_AGE_MAX).await;
    assert_eq!(super::changes::next(&mut changes).await, Ok(Changed::Everything));
    for (admin, id) in [(&admin, "1"), (&new.admin(), "2")] {
        admin.run(&format!("NOTIFY changed, '{id}'"));
        assert_eq!(super::changes::next(&mut changes).await, Ok(Changed::Key(key(id))));
    }
    let has_moved = async || load(&origin, "42").await.unwrap().found == value("Bo");
    poll_until(Duration::from_secs(30), "the move", has_moved).await;
    assert_loads("Bo").await;

    // The pool and the feed have ended their sessions in good order.
    drop(changes);
    let sessions =
        || admin.run_with("SELECT FROM pg_stat_activity WHERE application_name = $1", vec![Box::new("larder")]);
    poll_until(Duration::from_secs(30), "the end of the old sessions", async || sessions() == 0).await;
    assert_eq!(admin.run_with("SELECT FROM pg_stat_database WHERE sessions_abandoned > $1", vec![Box::new(0_i64)]), 0);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn self_signed_certificate_of_the_manual_is_accepted_if_it_is_trusted_and_has_the_name() {
    let generate = || {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, "db.internal");
        let key = rcgen::KeyPair::generate().unwrap();
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    };
    let ((own, key), (other, _)) = (generate(), generate());
    let files = [("server.crt", &*own), ("server.key", &key)];
    let (server, dir) = (PostgresServer::start_with_tcp(&["ssl=on"], &files), tempfile::tempdir().unwrap());
    server.admin().run(&format!("{TABLE}; ALTER USER larder PASSWORD 'jam'"));
    for (trusted, host, mode, is_accepted) in [
        (&own, "db.internal", "verify-full", true),
        (&own, "other.internal", "verify-ca", true),
        (&own, "other.internal", "verify-full", false),
        (&other, "db.internal", "verify-ca", false),
    ] {
        let (file, address) = (dir.path().join("root.crt"), server.address());
        std::fs::write(&file, trusted).unwrap();
        let (ip, port) = (address.ip(), address.port());
        let url =
            format!("host={host} hostaddr={ip} port={port} user=larder password=jam dbname=postgres sslmode={mode}");
        let loaded = load(&PostgresOrigin::new(PostgresConfig::new(url, SELECT).ca_file(file)).unwrap(), "42").await;
        assert_eq!(loaded.is_ok(), is_accepted, "{host} {mode}: {loaded:?}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn origin_with_a_rejected_query_leaves_the_shared_connection_open() {
    let server = PostgresServer::start();
    let origin = |select| origin_on_node(PostgresConfig::new(server.url(), select));
    let sound = origin("SELECT pg_backend_pid() + $1");
    let before = load(&sound, "0").await.unwrap();
    load(&origin("SELECT v FROM missing WHERE k = $1"), "0").await.unwrap_err();
    assert_eq!(load(&sound, "0").await.unwrap(), before);
}
