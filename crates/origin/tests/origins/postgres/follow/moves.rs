//! Tests that the stream and the loads stay on the server that the application writes to.

use std::{fs, os::unix::fs::symlink};

use larder_testkit::loopback::free_address;
use tempfile::TempDir;

use super::*;

const NAME: &str = "SELECT name FROM products WHERE id = $1";

/// Like a name in the DNS, it leads new connections to the present primary, and open ones stay where they are.
struct Address(TempDir);

impl Address {
    fn of(server: &PostgresServer) -> Self {
        let address = Self(tempfile::tempdir().unwrap());
        address.point_at(server);
        address
    }

    fn point_at(&self, server: &PostgresServer) {
        symlink(server.folder(), self.0.path().join("next")).unwrap();
        fs::rename(self.0.path().join("next"), self.0.path().join("primary")).unwrap();
    }

    fn url(&self) -> String {
        format!("host={} user=larder dbname=postgres", self.0.path().join("primary").display())
    }
}

fn start_with_name(name: &str) -> (PostgresServer, Admin) {
    start_with(&format!("{SHOP}; UPDATE products SET name = '{name}'; CREATE PUBLICATION larder FOR ALL TABLES"))
}

async fn make_read_only(admin: &Admin) {
    admin.run("ALTER SYSTEM SET default_transaction_read_only = on");
    admin.run("SELECT pg_reload_conf()");
    wait_for_row(admin, "current_setting('default_transaction_read_only') setting WHERE setting = 'on'").await;
}

/// Returns the error with which a feed ends, unless it confirms as many times as a lease has seconds.
async fn end_within_a_lease(feed: &mut Feed) -> Option<String> {
    for _ in 0..5 {
        loop {
            match feed.next().await {
                Ok(FeedEvent::Current(_)) => break,
                Ok(_) => {}
                Err(error) => return Some(error),
            }
        }
    }
    None
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn stream_and_loads_leave_a_former_primary_that_stays_up() {
    let [(old, _), (new, _)] = ["old", "new"].map(start_with_name);
    let address = Address::of(&old);
    // The second origin is on a node that does not listen. Its other URL gives it connections of its own.
    let [listener, other] =
        ["", "connect_timeout=9"].map(|option| origin(&format!("{} {option}", address.url()), NAME));
    let mut feed = Feed::of(&listener).await.unwrap();
    other.query_feed().unwrap().cache_only_from(feed.subscription.stream.server());
    assert_eq!(load_text(&other, 0, "1").await, r#"[{"name":"old"}]"#);

    address.point_at(&new);
    assert!(end_within_a_lease(&mut feed).await.unwrap().contains("has moved"));
    drop(feed);
    poll_until(TIMEOUT, "the stream's end", async || count(&old.admin(), "pg_replication_slots") == 0).await;
    other.query_feed().unwrap().cache_only_from(Feed::of(&listener).await.unwrap().subscription.stream.server());
    assert_eq!(load_text(&other, 0, "1").await, r#"[{"name":"new"}]"#);
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn query_is_not_followed_once_only_its_loads_have_moved() {
    let [(old, _), (new, _)] = ["old", "new"].map(start_with_name);
    let address = Address::of(&old);
    let origin = PostgresOrigin::new(config(&address.url(), NAME).listen_url(old.url())).unwrap();
    let mut feed = Feed::of(&origin).await.unwrap();
    address.point_at(&new);
    assert!(end_within_a_lease(&mut feed).await.unwrap().contains("has moved"));
    let error = Feed::of(&origin).await.map(drop).unwrap_err();
    assert!(error.contains("check url and listen_url"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn feed_that_cannot_connect_anew_ends_unless_the_server_is_only_full() {
    let (server, admin) = start_with_name("jam");
    admin.run("CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data");
    let mut feed = Feed::of(&origin(&url_of(&server, "reader"), NAME)).await.unwrap();
    admin.run("ALTER ROLE reader CONNECTION LIMIT 0");
    assert_eq!(end_within_a_lease(&mut feed).await, None);
    admin.run("ALTER ROLE reader NOLOGIN");
    let error = end_within_a_lease(&mut feed).await.unwrap();
    assert!(error.contains("not permitted to log in"), "{error}");
}

/// A busy pooler turns new connections away, or keeps them waiting.
#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn feed_stays_while_only_the_url_of_its_loads_takes_no_connection() {
    let (server, _admin) = start_with_name("jam");
    let address = Address::of(&server);
    let origin = PostgresOrigin::new(config(&address.url(), NAME).listen_url(server.url())).unwrap();
    let mut feed = Feed::of(&origin).await.unwrap();
    drop(address);
    assert_eq!(end_within_a_lease(&mut feed).await, None);
    assert_eq!(feed.sync().await.unwrap(), "");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn server_that_has_become_read_only_confirms_nothing_and_loses_its_loads() {
    let [(old, admin), (new, _)] = ["old", "new"].map(start_with_name);
    let address = Address::of(&old);
    let origin = origin(&address.url(), NAME);
    let mut feed = Feed::of(&origin).await.unwrap();
    make_read_only(&admin).await;
    for error in [feed.sync().await.unwrap_err(), Feed::of(&origin).await.map(drop).unwrap_err()] {
        assert!(error.contains("read-only"), "{error}");
    }
    address.point_at(&new);
    assert_eq!(load_text(&origin, 1, "1").await, r#"[{"name":"new"}]"#);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn role_that_is_read_only_by_itself_follows() {
    let (server, admin) = start_with_name("jam");
    admin.run("CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data");
    admin.run("ALTER ROLE reader SET default_transaction_read_only = on");
    let mut feed = Feed::of(&origin(&url_of(&server, "reader"), NAME)).await.unwrap();
    admin.run("DELETE FROM products WHERE id = 2");
    assert_eq!(feed.sync().await.unwrap(), "2");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn values_of_a_standby_or_another_server_are_not_cached() {
    let primary = PostgresServer::start_primary(free_address());
    primary.admin().run(SHOP);
    let standby = primary.start_standby(free_address());
    let [primary_url, standby_url] =
        [&primary, &standby].map(|it| format!("{} port={}", it.url(), it.address().port()));
    let error = PostgresOrigin::new(config(&standby_url, LIST).listen_url(&primary_url)).unwrap().check().await;
    assert!(error.unwrap_err().message().contains("standby"));

    let origin = origin(&primary_url, LIST);
    let server = Feed::after_set_up(&primary.admin(), &origin).await.subscription.stream.server();
    for (followed, ttl) in [(server, None), (server + 1, Some(Duration::ZERO))] {
        origin.query_feed().unwrap().cache_only_from(followed);
        assert_eq!(load(&origin, "7:EUR:0").await.unwrap().ttl, ttl);
    }
}
