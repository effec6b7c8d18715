//! Runs `docs/operating/walk-throughs.md` on three nodes.

use std::{fs, path::Path};

use larder_testkit::{loopback::free_address, servers::postgres::PostgresServer};

use super::{DOCS, PortMap, Shell, code_blocks, steps};
use crate::cluster::{Cluster, TransportKind};

/// Runs the section with this title, with the address or path that it shows replaced by the one in use.
async fn walk_through(title: &str, (shown, used): (&str, &str)) {
    let page = fs::read_to_string(Path::new(DOCS).join("operating/walk-throughs.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with(title)).unwrap().replace(shown, used);
    let (mut shell, data, mut cluster) = (Shell::start(), tempfile::tempdir().unwrap(), None);
    shell.send("PATH=$PATH:/usr/sbin");
    for (language, block) in code_blocks(&section) {
        match language {
            "toml" => {
                let started = cluster.insert(Cluster::with_data(TransportKind::Grpc, 3, block, data.path()).await);
                for (name, node) in ["A", "B", "C"].iter().zip(&started.nodes) {
                    shell.send(&format!("{name}=http://{}/v1/groups", node.client_address));
                }
            }
            "nginx" => fs::write(shell.dir.path().join("nginx.conf"), block).unwrap(),
            "console" => steps(block).iter().for_each(|step| step.run(&mut shell, &mut PortMap::new(""))),
            _ => panic!("no test runs this block:\n{block}"),
        }
    }
    assert_eq!(cluster.unwrap().metric("larder_dead_letters_total").await, 0);
}

#[tokio::test]
#[ignore = "needs curl, nginx"]
async fn rest_api_with_paging_is_cached_behind_nginx() {
    walk_through("A REST API", ("127.0.0.1:9000", &free_address().to_string())).await;
}

#[tokio::test]
#[ignore = "needs curl, postgres"]
async fn schema_with_foreign_keys_is_migrated_under_load() {
    let server = PostgresServer::start();
    walk_through("A schema", ("postgres://larder@127.0.0.1/pantry", &server.url())).await;
}

#[tokio::test]
#[ignore = "needs curl"]
async fn interrupted_download_is_resumed_on_another_node() {
    let files = tempfile::tempdir().unwrap();
    walk_through("Files", ("/srv/files", files.path().to_str().unwrap())).await;
}
