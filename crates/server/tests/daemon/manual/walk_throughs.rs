//! Runs shell sessions on three nodes: the example in `docs/origins/http.md`, and those in `walk_throughs/`.

use std::{fs, path::Path};

use larder_testkit::{loopback::free_address, servers::postgres::PostgresServer};

use super::{DOCS, PortMap, Shell, code_blocks, steps};
use crate::cluster::{Cluster, TransportKind};

/// Runs the code blocks of `text`, with the address or path that they show replaced by the one in use.
async fn walk_through(text: &str, (shown, used): (&str, &str)) {
    let text = text.replace(shown, used);
    let (mut shell, data, mut cluster) = (Shell::start(), tempfile::tempdir().unwrap(), None);
    shell.send("PATH=$PATH:/usr/sbin");
    for (language, block) in code_blocks(&text) {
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
    let page = fs::read_to_string(Path::new(DOCS).join("origins/http.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("A REST API")).unwrap();
    walk_through(section, ("127.0.0.1:9000", &free_address().to_string())).await;
}

#[tokio::test]
#[ignore = "needs curl, postgres"]
async fn schema_with_foreign_keys_is_migrated_under_load() {
    let server = PostgresServer::start();
    let text = include_str!("walk_throughs/migration.txt");
    walk_through(text, ("postgres://larder@127.0.0.1/pantry", &server.url())).await;
}

#[tokio::test]
#[ignore = "needs curl"]
async fn interrupted_download_is_resumed_on_another_node() {
    let files = tempfile::tempdir().unwrap();
    walk_through(include_str!("walk_throughs/ranges.txt"), ("/srv/files", files.path().to_str().unwrap())).await;
}
