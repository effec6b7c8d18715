//! Runs the tests of the libraries in `clients/` against three nodes.

use std::path::PathBuf;

use tokio::process::Command;

use crate::{
    cluster::{Cluster, TransportKind},
    support::redis_client::{CLUSTER_PORT_FLAG, REDIS_PORT},
};

const SECRET: &str = "writer-0123456789abcdef0123456789abcdef";

/// The libraries' tests know this token, and the limit for values.
const READER_SECRET: &str = "reader-0123456789abcdef0123456789abcdef";

fn in_workspace(path: &str) -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).join(path)
}

async fn assert_passes(tests: &mut Command) {
    let config = format!(
        "{REDIS_PORT}groups = ['default']\n[groups.default]\nsharded = true\nmax_value = '1MiB'\nnegative_ttl = '1m'\n\
         [[security.tokens]]\nname = 'writer'\ntoken = '{SECRET}'\nmay = ['read', 'write', 'admin']\n\
         [[security.tokens]]\nname = 'reader'\ntoken = '{READER_SECRET}'\nmay = ['read']\n"
    );
    let cluster = Cluster::with_flags(TransportKind::Grpc, &["abc"; 3], &config, &[CLUSTER_PORT_FLAG]).await;
    let url = |address: Option<_>| format!("redis://:{SECRET}@{}", address.unwrap());
    tests.env("LARDER_URLS", [0, 1, 2].map(|node| url(cluster[node].redis_address)).join(" "));
    tests.env("LARDER_CLUSTER_URL", url(cluster[0].redis_cluster_address));
    assert!(tests.kill_on_drop(true).status().await.unwrap().success());
}

#[tokio::test]
#[ignore = "run by `cargo xtask clients`"]
async fn python_library_passes_its_tests() {
    let mut pytest = Command::new(in_workspace("target/clients/python/bin/pytest"));
    pytest.args(["--quiet", "-p", "no:cacheprovider"]).env("PYTHONDONTWRITEBYTECODE", "1");
    assert_passes(pytest.arg(in_workspace("clients/python/tests"))).await;
}

#[tokio::test]
#[ignore = "run by `cargo xtask clients`"]
async fn node_library_passes_its_tests() {
    assert_passes(Command::new("npm").args(["test", "--silent"]).current_dir(in_workspace("target/clients/node")))
        .await;
}
