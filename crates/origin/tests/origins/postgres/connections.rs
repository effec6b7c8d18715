//! Tests connections that become unusable because of a firewall, a switchover, a lock or a password.

use larder_testkit::proxy::{Mode, Proxy};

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
    let [writer, reader] = [(); 2].map(|()| PostgresOrigin::new(config.clone()).unwrap());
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
