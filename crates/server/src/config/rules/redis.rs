//! The rules of `[redis]`.

use super::RuleChecker;
use crate::config::{Discovery, Settings, Transport, error::nearest};

impl RuleChecker<'_> {
    pub(super) fn check_redis_port(&mut self) {
        let Settings { node, cluster, redis, .. } = self.config;
        if redis.listen.is_some() && node.transport == Transport::Http && cluster.discovery != Discovery::None {
            let message = "nodes that speak HTTP can't forward Redis commands: set node.transport to \"grpc\"";
            self.report("redis.listen", message);
        }
        if redis.groups.as_ref().is_some_and(Vec::is_empty) {
            self.report("redis.groups", "every client starts in database 0: name its group, or leave this key out");
        }
        self.check_group_list("redis.groups", redis.databases());
        self.check_group_list("redis.prefixes", &redis.prefixes);
    }

    pub(super) fn check_group_list(&mut self, key: &str, names: &[String]) {
        let groups = &self.config.groups;
        for (index, name) in names.iter().enumerate() {
            if names[..index].contains(name) {
                self.report(key, format!("{name:?} is repeated: name each group once"));
            } else if !groups.contains_key(name) && self.all_parsed(&[&format!("groups.{name}")]) {
                let advice = nearest(name, groups.keys().map(String::as_str))
                    .map_or_else(|| format!(": add [groups.{name}]"), |near| format!("; did you mean {near:?}?"));
                self.report(key, format!("there is no group {name:?}{advice}"));
            }
        }
    }
}
