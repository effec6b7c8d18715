//! `CLUSTER`. Clients differ in which of its three tables they read.

use std::ops::RangeInclusive;

use bytes::Buf;
use larder_core::placement::SLOT_COUNT;

use super::routes::{ListedNode, Routes};
use crate::{
    server::Shared,
    wire::{Args, Output, Reply, ReplyError, Result, lower},
};

pub(crate) async fn cluster(server: &Shared, args: Args<'_>) -> Result {
    let group = server.first_database()?;
    let own_name = server.node.name();
    let routes = server.routes.routes(&group);
    Ok(match (&*lower(args[0]), &args[1..]) {
        (b"keyslot", [key]) => Reply::count(group.cache().slot_of(key).number()),
        (b"slots", []) => slots(&*routes.await),
        (b"shards", []) => shards(&*routes.await),
        (b"nodes", []) => nodes(&*routes.await, own_name),
        (b"info", []) => info(&*routes.await, server.node.check_quorum().and(group.cache().check_sharding()).is_ok()),
        (b"myid", []) => Reply::bulk_or_null(routes.await.node(own_name).map(|node| node.id.clone())),
        _ => {
            let known = ["slots", "shards", "nodes", "info", "myid", "keyslot"];
            return Err(ReplyError::subcommand("cluster", args[0], &known));
        }
    })
}

/// The table has over 10,000 rows, so each node is encoded only once. That is the same in both protocols.
fn slots(routes: &Routes) -> Reply {
    let mut output = Output::default();
    let encode = |ListedNode { id, address, .. }: &ListedNode| {
        output.push(Reply::Array(vec![
            Reply::bulk(address.host.clone()),
            Reply::count(address.port),
            Reply::bulk(id.clone()),
        ]));
        output.copy_to_bytes(output.remaining())
    };
    let nodes = Vec::from_iter(routes.nodes.iter().map(encode));
    let runs = routes.slot_runs();
    output.begin_array(runs.len());
    for run in runs {
        output.begin_array(3);
        output.push(Reply::count(*run.slots.start()));
        output.push(Reply::count(*run.slots.end()));
        output.push(Reply::Encoded(nodes[run.node].clone()));
    }
    Reply::Encoded(output.copy_to_bytes(output.remaining()))
}

fn shards(routes: &Routes) -> Reply {
    let shards = slots_by_node(routes).map(|(ListedNode { id, address, .. }, ranges)| {
        let bounds = ranges.iter().flat_map(|range| [*range.start(), *range.end()]);
        let node = Reply::fields([
            ("id", Reply::bulk(id.clone())),
            ("port", Reply::count(address.port)),
            ("ip", Reply::bulk(address.host.clone())),
            ("endpoint", Reply::bulk(address.host.clone())),
            ("role", Reply::bulk("master")),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::bulk("online")),
        ]);
        Reply::fields([
            ("slots", Reply::Array(bounds.map(Reply::count).collect())),
            ("nodes", Reply::Array(vec![node])),
        ])
    });
    Reply::Array(shards.collect())
}

fn nodes(routes: &Routes, own_name: &str) -> Reply {
    let mut text = String::new();
    for (ListedNode { name, id, address, .. }, ranges) in slots_by_node(routes) {
        let flags = if **name == *own_name { "myself,master" } else { "master" };
        // There is no port for Redis's gossip, no primary, no ping, no pong and no epoch.
        text += &format!("{id} {address}@0 {flags} - 0 0 0 connected");
        for (first, last) in ranges.into_iter().map(RangeInclusive::into_inner) {
            text += &if first == last { format!(" {first}") } else { format!(" {first}-{last}") };
        }
        text.push('\n');
    }
    Reply::bulk(text)
}

fn info(routes: &Routes, is_serving: bool) -> Reply {
    let state = if is_serving { "ok" } else { "fail" };
    let known = routes.nodes.len();
    let size = slots_by_node(routes).filter(|(_, ranges)| !ranges.is_empty()).count();
    Reply::bulk(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOT_COUNT}\r\ncluster_slots_ok:{SLOT_COUNT}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{known}\r\ncluster_size:{size}\r\n\
         cluster_current_epoch:0\r\ncluster_my_epoch:0\r\n"
    ))
}

fn slots_by_node(routes: &Routes) -> impl Iterator<Item = (&ListedNode, Vec<RangeInclusive<u16>>)> {
    let mut ranges = vec![Vec::new(); routes.nodes.len()];
    for run in routes.slot_runs() {
        ranges[run.node].push(run.slots);
    }
    routes.nodes.iter().zip(ranges)
}
