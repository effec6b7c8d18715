//! End-to-end tests that run daemons as processes, with real sockets, signals and crashes.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "test helpers fail by panicking")]

#[path = "../http/answer.rs"]
#[expect(dead_code, reason = "shared with the HTTP tests, which use more of it")]
mod answer;
mod behind;
mod behind_cluster;
mod behind_restarts;
mod behind_torture;
mod bench;
#[path = "../http/broken.rs"]
mod broken;
mod changes;
#[path = "../../../peer/tests/cache/channel.rs"]
#[expect(dead_code, reason = "these tests send no raw requests")]
mod channel;
mod churn;
mod client;
mod cluster;
mod cluster_locks;
mod commands;
mod console;
mod crowd;
mod data_dir;
mod dead_letters;
mod downstream;
mod failing_disk;
mod faults;
mod full_disk;
mod fuzz;
#[path = "../../../peer/tests/groupcache/go.rs"]
mod go;
mod gossip;
mod gossip_relays;
mod groupcache_interop;
mod grpc;
mod history;
mod keys;
mod lifecycle;
mod load;
mod load_lock;
mod lock_command;
mod lock_owners;
mod locks;
mod log_failures;
mod members;
mod memory;
mod monitoring;
mod moves;
mod one_load;
mod origin;
mod outage;
mod poison;
#[path = "../../../origin/tests/postgres/server.rs"]
#[expect(dead_code, reason = "shared with the origin tests, which use more of it")]
mod postgres;
mod process;
#[path = "../../../peer/tests/shared/proxy.rs"]
#[expect(dead_code, reason = "these tests never remove a node permanently")]
mod proxy;
mod reads;
mod redis;
mod registries;
mod reload;
mod security;
mod sink;
mod traces;
mod traffic;
mod upgrade;
mod writes;
