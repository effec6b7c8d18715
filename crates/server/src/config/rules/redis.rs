//! The rules of `[redis]`.

use larder_core::internal::ENCLOSED_NAME_LEN_MAX;

use super::RuleChecker;
use crate::config::{DiscoveryKind, PeerProtocol, Settings, error::nearest, origin::OriginConfig};

impl RuleChecker<'_> {
    pub(super) fn check_redis_port(&mut self) {
        let Settings { node, cluster, redis, .. } = self.config;
        if let Some((key, _)) = redis.listeners().next()
            && node.transport == PeerProtocol::Http
            && cluster.discovery != DiscoveryKind::None
        {
            let message = "nodes that speak HTTP can't forward Redis commands: set node.transport to \"grpc\"";
            self.report(key, message);
        }
        if redis.groups.as_ref().is_some_and(Vec::is_empty) {
            self.report("redis.groups", "every client starts in database 0: name its group, or leave this key out");
        }
        self.check_group_list("redis.groups", redis.databases());
        self.check_group_list("redis.prefixes", &redis.prefixes);
        self.check_cluster_port();
        self.check_sharding_is_chosen();
    }

    /// Redis clients expect atomic transactions, which a sharded database lacks. Changing the default instead would
    /// empty the databases of a running cluster.
    fn check_sharding_is_chosen(&mut self) {
        let Settings { node, cluster, redis, groups, .. } = self.config;
        if cluster.discovery == DiscoveryKind::None || node.transport == PeerProtocol::Http || redis.listen.is_none() {
            return;
        }
        for name in redis.databases().iter().filter(|name| redis.routed_group() != Some(name)) {
            let key = format!("groups.{name}.sharded");
            let lacks_origin = groups.get(name).is_some_and(|group| group.origin == OriginConfig::None);
            if lacks_origin && self.document.get(&key).is_none() && self.all_parsed(&[&format!("groups.{name}")]) {
                let message = format!(
                    "this key is missing, which a Redis database needs in a cluster. For a new cluster, write \
                     sharded = false and copies = 2 under [groups.{name}]: one node then owns all keys, as in Redis. To \
                     keep the values of a running cluster, write sharded = true: the keys are spread over the nodes, so \
                     MULTI and RENAME are not atomic across keys, and a script's keys need a common hash tag"
                );
                self.report(&key, message);
            }
        }
    }

    fn check_cluster_port(&mut self) {
        const KEY: &str = "redis.cluster_listen";
        let Settings { redis, groups, .. } = self.config;
        if redis.cluster_advertise.is_some() && redis.cluster_listen.is_none() && self.all_parsed(&[KEY]) {
            self.report("redis.cluster_advertise", "there is no port to advertise: set redis.cluster_listen too");
        }
        let Some((name, group)) = redis.routed_group().and_then(|name| groups.get_key_value(name)) else { return };
        if !group.sharded {
            self.report(KEY, format!("cluster clients need a sharded database 0: remove groups.{name}.sharded"));
        }
        if group.origin != OriginConfig::None {
            let advice = format!("move {name:?} from redis.groups to redis.prefixes");
            self.report(KEY, format!("cluster clients need a database 0 without an origin: {advice}"));
        }
        if name.len() > ENCLOSED_NAME_LEN_MAX {
            let limit = ENCLOSED_NAME_LEN_MAX;
            self.report(KEY, format!("the group of database 0 needs a name of up to {limit} characters"));
        }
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
