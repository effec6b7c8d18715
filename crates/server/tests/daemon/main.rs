//! End-to-end tests that run daemons as processes, with real sockets, signals and crashes.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "test helpers fail by panicking")]

mod ageing;
mod behind;
mod changes;
mod client_libraries;
mod cluster;
mod commands;
mod console;
mod copies;
mod deploy;
mod etcd_quota;
mod followed;
mod fuzz;
mod gossip;
mod groupcache_interop;
mod history;
mod http_api;
mod locks;
mod manual;
mod members;
mod monitoring;
mod openapi;
mod operating;
mod paused_node;
mod proxy;
mod redis;
mod redis_port;
mod redis_programs;
mod registries;
mod requests;
mod rollouts;
mod security;
mod support;
mod traces;
mod upgrade;
