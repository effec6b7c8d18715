//! Tests which server Larder chooses among a primary and its streaming standbys.

use std::net::SocketAddr;

use larder_core::changes::{ChangeFeed, Changed};
use larder_origin::PostgresChanges;
use larder_testkit::{loopback::free_address, servers::postgres::psql};

use super::{changes::next, *};

const TABLE: &str = "CREATE TABLE users (id int PRIMARY KEY, body text); INSERT INTO users VALUES (42, 'Ada')";
const SERVER_ADDRESS: &str = "SELECT host(inet_server_addr())";
const LOGIN: &str = "user=larder dbname=postgres sslmode=disable";

/// Starts a primary and two standbys. They have the same port, as the addresses of one name do.
fn start_servers() -> [PostgresServer; 3] {
    let primary = PostgresServer::start_primary(free_address());
    primary.admin().run(TABLE);
    let address = || SocketAddr::new(free_address().ip(), primary.address().port());
    let first = primary.start_standby(address());
    let second = primary.start_standby(address());
    [primary, first, second]
}

fn ip(server: &PostgresServer) -> String {
    server.address().ip().to_string()
}

fn url_with_hosts(servers: &[&PostgresServer]) -> String {
    let hosts: Vec<String> = servers.iter().map(|server| ip(server)).collect();
    format!("host={} port={} {LOGIN}", hosts.join(","), servers[0].address().port())
}

/// Gives the addresses of one name with `hostaddr`, so that the name is never looked up.
fn url_with_one_name(servers: &[&PostgresServer]) -> String {
    let names = vec!["db.invalid"; servers.len()].join(",");
    url_with_hosts(servers).replace("host=", &format!("host={names} hostaddr="))
}

/// Returns the address of the server from which a new origin loads, or its error.
async fn chosen_server(url: &str) -> Result<String, String> {
    let config = PostgresConfig::new(url, format!("{SERVER_ADDRESS} WHERE $1::text <> ''"));
    let loaded = load(&PostgresOrigin::new(config).unwrap(), "k").await.map_err(|error| error.to_string())?;
    let Found::Value(address) = loaded.found else { panic!("no row") };
    Ok(String::from_utf8(address.to_vec()).unwrap())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn target_session_attrs_chooses_the_server_that_psql_chooses() {
    let [primary, standby, other] = &start_servers();
    let lists: [&[_]; 5] = [&[primary, standby], &[standby, primary], &[standby, other], &[primary], &[standby]];
    let mut choices = Vec::new();
    for servers in lists {
        for role in ["any", "primary", "standby", "read-write", "read-only"] {
            for is_read_only in ["on", "off"] {
                let options = format!("options=-cdefault_transaction_read_only={is_read_only}");
                let url = format!("{} target_session_attrs={role} {options}", url_with_hosts(servers));
                let expected = psql(&url, SERVER_ADDRESS);
                assert_eq!(chosen_server(&url).await.ok(), expected, "{url}");
                choices.push(expected);
            }
        }
    }
    for choice in [Some(ip(primary)), Some(ip(standby)), None] {
        assert!(choices.contains(&choice), "psql never chose {choice:?}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn several_hosts_or_addresses_lead_to_the_primary() {
    let [primary, standby, other] = &start_servers();
    for url in [url_with_hosts(&[standby, other, primary]), url_with_one_name(&[standby, other, primary])] {
        for more in ["", "load_balance_hosts=random", "options=-cdefault_transaction_read_only=on"] {
            let url = format!("{url} {more}");
            assert_eq!(chosen_server(&url).await, Ok(ip(primary)), "{url}");
        }
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn standbys_serve_only_a_name_that_has_no_other_address() {
    let [mut primary, standby, other] = start_servers();
    primary.stop();
    for url in [url_with_hosts(&[&standby]), url_with_one_name(&[&standby, &other])] {
        assert_eq!(chosen_server(&url).await, Ok(ip(&standby)), "{url}");
    }
    for url in [
        url_with_hosts(&[&standby, &other]),
        url_with_hosts(&[&primary, &standby]),
        url_with_one_name(&[&standby, &primary]),
        url_with_one_name(&[&primary, &standby]),
    ] {
        let error = chosen_server(&url).await.unwrap_err();
        assert!(error.contains("target_session_attrs=any"), "{url}: {error}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn loads_writes_and_the_feed_stay_with_the_primary_through_a_failover() {
    let [mut primary, lagging, successor] = start_servers();
    lagging.admin().run("SELECT pg_wal_replay_pause()");
    let config = PostgresConfig::new(url_with_hosts(&[&lagging, &successor, &primary]), SELECT)
        .upsert("INSERT INTO users VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET body = excluded.body")
        .delete("DELETE FROM users WHERE id = $1");
    let origin = PostgresOrigin::new(config.clone()).unwrap();
    let feed = PostgresChanges::new(&config, "changed").unwrap();
    let assert_follows = async |server: &PostgresServer| {
        origin.update(put(&key("42"), "Bo", 1)).await.unwrap();
        assert_eq!(load(&origin, "42").await.unwrap(), Loaded::value("Bo"));
        let mut changes = feed.listen().await.unwrap();
        server.admin().run("DELETE FROM users; NOTIFY changed, '42'");
        assert_eq!(next(&mut changes).await, Ok(Changed::Key(key("42"))));
        assert_eq!(load(&origin, "42").await.unwrap(), Loaded::nothing());
    };
    assert_follows(&primary).await;

    primary.stop();
    crate::let_connections_idle().await;
    load(&origin, "42").await.unwrap_err();
    let result = origin.update(put(&key("42"), "Cy", 2)).await;
    assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");

    successor.admin().run("SELECT pg_promote()");
    assert_follows(&successor).await;
    assert_eq!(psql(&url_with_hosts(&[&lagging]), "SELECT body FROM users").unwrap(), "Ada");
}
