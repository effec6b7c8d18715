//! Runs real servers as processes that tests can stop, kill and pause.
//!
//! A test that starts one says so, as in `#[ignore = "needs etcd"]`. `cargo xtask test` installs the server and runs it.

mod consul;
mod etcd;
pub mod go;
mod nutcracker;
pub mod postgres;
mod process;
mod redis;

use std::{
    fs,
    path::{Path, PathBuf},
};

pub use self::{
    consul::ConsulServer,
    etcd::EtcdServer,
    nutcracker::Nutcracker,
    process::{Server, memory_backed_dir},
    redis::RedisServer,
};

/// Returns the directory for files that are slow to make, and that later tests reuse.
fn cache_dir() -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tmp");
    fs::create_dir_all(&dir).expect("the checkout is writable");
    dir
}
