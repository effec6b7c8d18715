//! Converts between Consul service instances and members. Performs no I/O.

use std::{collections::BTreeMap, time::Duration};

use larder_core::Member;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::registry::RegistryMetadata;

/// A service instance that Consul considers alive.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct ServiceInstance {
    pub(super) id: String,
    pub(super) member: Member,
    /// The Consul index at which the instance was registered.
    created: u64,
    /// The Consul index since which the instance has been alive without a break.
    healthy_since: u64,
}

/// The fields that Larder uses from one result of a health query.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthEntry {
    service: ServiceInfo,
    checks: Option<Vec<HealthCheck>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceInfo {
    #[serde(rename = "ID")]
    id: String,
    /// Null for an instance that was registered without metadata.
    meta: Option<BTreeMap<String, String>>,
    #[serde(default)]
    create_index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthCheck {
    #[serde(rename = "CheckID")]
    id: String,
    status: String,
    /// The Consul index of the check's last change.
    #[serde(default)]
    modify_index: u64,
}

impl HealthCheck {
    /// Returns whether this check decides if the instance `id` is a member: its own check, its agent's liveness, and
    /// maintenance mode.
    ///
    /// Consul also lists the other checks of the machine, such as one for disk space. Those may fail on all machines at
    /// once, while the nodes work.
    fn decides_membership(&self, id: &str) -> bool {
        match self.id.split_once(':') {
            Some(("service" | "_service_maintenance", instance)) => instance == id,
            _ => matches!(&*self.id, "serfHealth" | "_node_maintenance"),
        }
    }
}

/// Parses a health query response. Skips instances that are critical or are not Larder nodes of `cluster`.
pub(super) fn parse(body: &[u8], cluster: &str) -> Result<Vec<ServiceInstance>, serde_json::Error> {
    let entries: Vec<HealthEntry> = serde_json::from_slice(body)?;
    let instances = entries.into_iter().filter_map(|HealthEntry { service, checks }| {
        let ServiceInfo { id, meta, create_index } = service;
        let mut checks = checks.unwrap_or_default();
        checks.retain(|check| check.decides_membership(&id));
        if checks.iter().any(|check| check.status == "critical") {
            return None;
        }
        let member = meta.and_then(|meta| member_from_meta(&meta, cluster));
        if member.is_none() {
            tracing::debug!("ignoring Consul instance {id:?}: it is not a node of this cluster");
        }
        let healthy_since = checks.iter().map(|check| check.modify_index).fold(create_index, u64::max);
        Some(ServiceInstance { id, member: member?, created: create_index, healthy_since })
    });
    Ok(instances.collect())
}

fn member_from_meta(meta: &BTreeMap<String, String>, cluster: &str) -> Option<Member> {
    let field = |name: &str| meta.get(name).cloned();
    let metadata = RegistryMetadata {
        incarnation: field("incarnation")?.parse().ok()?,
        address: field("address")?,
        http: field("http")?,
        weight: field("weight")?.parse().ok()?,
        zone: field("zone")?,
        state: field("state")?,
        cluster: field("cluster").unwrap_or_default(),
    };
    let name = field("name").filter(|name| !name.is_empty())?;
    metadata.belongs_to(cluster).then(|| metadata.into_member(&name))
}

/// Returns the instance that owns `name`: the latest incarnation at the address that has been healthy the longest. The
/// choice is deterministic, so all readers agree.
pub(super) fn name_holder<'a>(instances: &'a [ServiceInstance], name: &str) -> Option<&'a ServiceInstance> {
    holder_among(instances.iter().filter(|instance| *instance.member.name == *name))
}

fn holder_among<'a>(namesakes: impl IntoIterator<Item = &'a ServiceInstance>) -> Option<&'a ServiceInstance> {
    // For each address: the earliest healthy index and the latest instance.
    let mut nodes: BTreeMap<&str, (u64, &ServiceInstance)> = BTreeMap::new();
    for instance in namesakes {
        let (since, latest) = nodes.entry(&instance.member.address).or_insert((instance.healthy_since, instance));
        *since = instance.healthy_since.min(*since);
        if (instance.created, &instance.id) > (latest.created, &latest.id) {
            *latest = instance;
        }
    }
    let first = nodes.into_values().min_by_key(|(since, latest)| (*since, latest.created, &latest.id));
    first.map(|(_, latest)| latest)
}

/// Returns one member per name, dropping instances that lost a name conflict.
pub(super) fn members(instances: &[ServiceInstance]) -> impl Iterator<Item = Member> {
    let mut by_name: BTreeMap<&str, Vec<&ServiceInstance>> = BTreeMap::new();
    for instance in instances {
        by_name.entry(&instance.member.name).or_default().push(instance);
    }
    by_name.into_values().filter_map(holder_among).map(|instance| instance.member.clone())
}

/// Builds the body of a registration request. If the check is new to the agent, it starts out passing for `ttl`.
pub(super) fn registration(
    id: &str,
    service: &str,
    cluster: &str,
    me: &Member,
    ttl: Duration,
    deregister_after: Duration,
) -> Value {
    let RegistryMetadata { incarnation, address, http, weight, zone, state, cluster } =
        RegistryMetadata::new(me, cluster);
    let (host, port) = address.rsplit_once(':').unwrap_or((&address, ""));
    json!({
        "ID": id,
        "Name": service,
        // For other Consul clients. Larder nodes read only `Meta`.
        "Address": host.trim_matches(['[', ']']),
        "Port": port.parse::<u16>().unwrap_or_default(),
        "Meta": {
            "name": &*me.name,
            "cluster": cluster,
            "incarnation": incarnation.to_string(),
            "address": &address,
            "http": http,
            "weight": weight.to_string(),
            "zone": zone,
            "state": state,
        },
        "Check": {
            "Name": "the node renews its entry",
            "TTL": format!("{}ms", ttl.as_millis()),
            "Status": "passing",
            "DeregisterCriticalServiceAfter": format!("{}s", deregister_after.as_secs()),
        },
    })
}

#[cfg(test)]
mod tests {
    use larder_core::MemberState;

    use super::*;

    /// `statuses` are those of the instance's own check and of its agent.
    fn health_entry(id: &str, me: &Member, created: u64, statuses: &[&str]) -> Value {
        let checks = [format!("service:{id}"), "serfHealth".to_owned()].into_iter().zip(statuses);
        let checks = checks.map(|(id, status)| json!({ "CheckID": id, "Status": status, "ModifyIndex": created }));
        let entry = registration(id, "larder", "", me, Duration::from_secs(5), Duration::from_secs(60));
        json!({
            "Node": { "Node": "machine" },
            "Service": { "ID": id, "Service": "larder", "Meta": entry["Meta"], "CreateIndex": created },
            "Checks": checks.collect::<Vec<_>>(),
        })
    }

    fn named(name: &str, address: &str, incarnation: u32) -> Member {
        Member { incarnation, ..Member::new(name, address) }
    }

    fn read(entries: &[Value]) -> Vec<Member> {
        let body = serde_json::to_vec(entries).unwrap();
        members(&parse(&body, "").unwrap()).collect()
    }

    #[test]
    fn member_round_trips_through_registration() {
        let member = Member {
            http: "10.0.0.1:5273".into(),
            weight: 0,
            zone: "eu west/1".into(),
            state: MemberState::Draining,
            ..named("a:[1]", "[::1]:5274", u32::MAX)
        };
        let read = read(&[health_entry("larder-a", &member, 7, &["passing", "passing"])]);
        assert_eq!(read.as_slice(), std::slice::from_ref(&member));
        let entry = registration("id", "larder", "", &member, Duration::from_millis(2500), Duration::from_secs(60));
        assert_eq!((&entry["Address"], &entry["Port"]), (&json!("::1"), &json!(5274)));
        assert_eq!(entry["Check"]["TTL"], "2500ms");
    }

    #[test]
    fn critical_and_foreign_instances_are_skipped() {
        let (a, b) = (named("a", "a:1", 1), named("b", "b:1", 2));
        let foreign = json!({ "Service": { "ID": "x", "Meta": { "name": "x" } }, "Checks": [] });
        let all = [
            health_entry("a", &a, 1, &["passing", "warning"]),
            health_entry("b", &b, 2, &["passing", "critical"]),
            foreign,
            json!({ "Service": { "ID": "y" }, "Checks": [] }),
        ];
        assert_eq!(read(&all), [a]);
        assert!(parse(b"{", "").is_err());
    }

    #[test]
    fn only_the_own_check_the_agent_and_maintenance_decide_membership() {
        let (first, second) = (named("a", "one:1", 1), named("a", "two:1", 2));
        let holder_with = |check: &str, status: &str| {
            let mut entry = health_entry("a:1", &first, 5, &["passing", "passing"]);
            let added = json!({ "CheckID": check, "Status": status, "ModifyIndex": 9 });
            entry["Checks"].as_array_mut().unwrap().push(added);
            read(&[entry, health_entry("a:2", &second, 7, &["passing", "passing"])]).remove(0)
        };
        for check in ["service:a:1", "serfHealth", "_node_maintenance", "_service_maintenance:a:1"] {
            assert_eq!(holder_with(check, "critical"), second, "{check}");
        }
        for check in ["disk", "service:a:1:2", "service:web"] {
            assert_eq!([holder_with(check, "critical"), holder_with(check, "passing")], [first.clone(), first.clone()]);
        }
    }

    #[test]
    fn name_belongs_to_the_first_registrant_or_its_restart() {
        let (first, other) = (named("a", "one:1", 1), named("a", "two:1", 2));
        let restarted = named("a", "one:1", 3);
        let [first_entry, other_entry, restarted_entry] = [("1", &first, 5), ("2", &other, 6), ("3", &restarted, 7)]
            .map(|(id, me, at)| health_entry(id, me, at, &["passing"]));
        assert_eq!(read(&[other_entry.clone(), first_entry.clone()]), [first]);
        assert_eq!(read(&[restarted_entry, other_entry.clone(), first_entry]), [restarted]);
        assert_eq!(read(&[other_entry]), [other]);
    }

    #[test]
    fn recovered_instance_does_not_reclaim_a_name_taken_meanwhile() {
        let (first, second) = (named("a", "one:1", 1), named("a", "two:1", 2));
        for changed in 0..2 {
            // Either the service check or the machine check has recovered.
            let mut recovered = health_entry("1", &first, 5, &["passing", "passing"]);
            recovered["Checks"][changed]["ModifyIndex"] = json!(9);
            let taken = health_entry("2", &second, 7, &["passing", "passing"]);
            assert_eq!(read(&[recovered.clone(), taken]), std::slice::from_ref(&second));
            assert_eq!(read(&[recovered]), std::slice::from_ref(&first));
        }
    }
}
