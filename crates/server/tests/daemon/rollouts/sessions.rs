//! [`Sessions`]: Redis clients of two full groups without an origin. One has the capacity that the manual's formula
//! gives for its values, and the other is too small and evicts.

use std::time::Duration;

use tokio::{net::TcpStream, time::Instant};

use super::{
    platform::NODES_LEN,
    traffic::{Traffic, value},
};
use crate::support::redis_client::RedisClient;

/// Enough that the nodes' shares differ by far less than the formula's margin.
const SESSIONS_LEN: usize = 1_500;
const SESSION_LENS: [usize; 3] = [100, 700, 2_000];

/// Longer than any row takes.
const SESSION_TTL: Duration = Duration::from_secs(600);

/// The keys that are written in turn during an event, with ttls of one to three seconds.
const BRIEF_KEYS_LEN: usize = 100;

/// How many steps after its write a brief key is read. The first read comes just before the shortest ttl ends.
const BRIEF_READ_DELAYS: [usize; 2] = [20, 45];

/// A node's part of the evicting group holds about 480 values.
const EVICTING_CAPACITY: usize = 1 << 20;
const EVICTING_VALUE_LEN: usize = 2_000;

/// The values that are in use, and the unread ones that are written before and after them. Three nodes hold the last
/// two sets and two nodes don't, so the values in use survive only if a handoff keeps the order of use.
const USED_LEN: usize = 150;
const UNREAD_LENS: [usize; 2] = [600, 950];

/// The keys in one pipeline. Its duration adds to the uncertainty of their expiries.
const PIPELINE_LEN: usize = 50;

/// A key with the length of its value.
type SizedKey = (String, usize);

/// Returns the groups' part of a node's configuration.
pub(super) fn config(host: &str) -> String {
    // From `docs/operating/sizing.md`.
    let entries = (0..SESSIONS_LEN).map(session).chain((0..BRIEF_KEYS_LEN).map(brief));
    let total: usize = entries.map(|(key, len)| (key.len() + len) * 5 / 4 + 100).sum();
    let capacity = total * 11 / 10 / (NODES_LEN - 1);
    format!(
        "[redis]\nlisten = '{host}:0'\ngroups = ['sessions', 'evicting']\n\
         [groups.sessions]\nsharded = true\ncapacity = '{capacity}B'\n\
         [groups.evicting]\nsharded = true\ncapacity = '{EVICTING_CAPACITY}B'\n"
    )
}

pub(super) struct Sessions<'a> {
    pub(super) traffic: &'a Traffic,
}

#[derive(Clone, Copy)]
enum Database {
    Sessions,
    Evicting,
}

impl Sessions<'_> {
    pub(super) async fn fill(&self) {
        self.set(Database::Sessions, &Vec::from_iter((0..SESSIONS_LEN).map(session)), 0, SESSION_TTL).await;
        for keys in [evicting("old", UNREAD_LENS[0]), evicting("used", USED_LEN), evicting("new", UNREAD_LENS[1])] {
            self.set(Database::Evicting, &keys, 0, SESSION_TTL).await;
        }
    }

    /// Reads the sessions, and the evicting group's values in use.
    pub(super) async fn get_all(&self) {
        self.get(Database::Sessions, &Vec::from_iter((0..SESSIONS_LEN).map(session))).await;
        self.get(Database::Evicting, &evicting("used", USED_LEN)).await;
    }

    pub(super) async fn step(&self, step: usize) {
        // Odd sessions are not written again, so that no loss is hidden.
        self.set(Database::Sessions, &[session(2 * step)], step, SESSION_TTL).await;
        self.set(Database::Sessions, &[brief(step)], step, Duration::from_secs(1 + step as u64 % 3)).await;
        let [first, second] = BRIEF_READ_DELAYS.map(|delay| brief(step - delay));
        self.get(Database::Sessions, &[session(7 * step), first, second]).await;
    }

    async fn set(&self, database: Database, keys: &[SizedKey], number: usize, ttl: Duration) {
        for keys in keys.chunks(PIPELINE_LEN) {
            let set = |(key, len): &SizedKey| format!("SET {key} {} PX {}", value(number, *len), ttl.as_millis());
            let (sent, replies) = self.pipeline(database, keys.iter().map(set).collect()).await;
            for ((key, len), reply) in keys.iter().zip(replies) {
                match reply {
                    Some(_) => self.traffic.checker.record_with_ttl(key, value(number, *len), ttl, sent),
                    None => self.traffic.checker.record_unknown(key, Some(value(number, *len))),
                }
            }
        }
    }

    async fn get(&self, database: Database, keys: &[SizedKey]) {
        for keys in keys.chunks(PIPELINE_LEN) {
            let commands = keys.iter().flat_map(|(key, _)| [format!("GET {key}"), format!("PTTL {key}")]);
            let (sent, replies) = self.pipeline(database, commands.collect()).await;
            for ((key, _), replies) in keys.iter().zip(replies.chunks(2)) {
                let [Some(value), Some(ttl_ms)] = replies else { continue };
                let left = ttl_ms[1..].parse().ok().map(Duration::from_millis);
                // The key may also expire between the two commands.
                let is_missing = value == "$-1" || ttl_ms == ":-2";
                self.traffic.check(key, (!is_missing).then_some(value.as_str()), left, sent);
            }
        }
    }

    /// Sends commands to a ready node. Returns when it did, and each reply unless it was an error.
    async fn pipeline(&self, database: Database, commands: Vec<String>) -> (Instant, Vec<Option<String>>) {
        let node = self.traffic.next_node("sessions").await;
        let mut client = RedisClient::over(TcpStream::connect(node.redis_address.unwrap()).await.unwrap());
        assert_eq!(client.call(&format!("SELECT {}", database as u8)).await, "+OK");
        let (sent, mut replies) = (Instant::now(), Vec::new());
        for command in &commands {
            client.send(&Vec::from_iter(command.split(' '))).await;
        }
        for command in &commands {
            let reply = client.reply().await.unwrap_or_else(|| "-the node closed the connection".to_owned());
            if reply.starts_with('-') {
                self.traffic.failed.borrow_mut().push(format!("{command:.30}: {reply}"));
            }
            replies.push(Some(reply).filter(|reply| !reply.starts_with('-')));
        }
        self.traffic.control.record(sent.elapsed());
        (sent, replies)
    }
}

fn session(step: usize) -> SizedKey {
    let number = step % SESSIONS_LEN;
    (format!("session{number}"), SESSION_LENS[number % SESSION_LENS.len()])
}

fn brief(step: usize) -> SizedKey {
    (format!("brief{}", step % BRIEF_KEYS_LEN), SESSION_LENS[0])
}

fn evicting(prefix: &str, count: usize) -> Vec<SizedKey> {
    (0..count).map(|number| (format!("{prefix}{number}"), EVICTING_VALUE_LEN)).collect()
}
