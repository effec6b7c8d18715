//! [`Mesh`]: a network for each node of a cluster, so that single links can be cut.

use super::*;

pub(crate) struct Mesh {
    pub(crate) networks: Vec<FakeNetwork>,
    nodes: Vec<Node>,
    /// The clock of the nodes that start from now on.
    pub(crate) clock: Arc<dyn Clock>,
    /// The latency of the calls from the nodes that are added from now on.
    pub(crate) latency: Option<Duration>,
    min_members: usize,
}

impl Mesh {
    pub(crate) fn new(min_members: usize) -> Self {
        Self { networks: Vec::new(), nodes: Vec::new(), clock: Arc::new(TokioClock::new()), latency: None, min_members }
    }

    /// Starts one more node of `cluster`, which has no links yet.
    pub(crate) fn add_node(
        &mut self,
        cluster: &mut Cluster,
        view: Members,
        open: impl Fn(&Node) -> Result<Group, Error>,
    ) -> Node {
        let (index, network) = (self.nodes.len(), FakeNetwork::with_claims());
        let network = self.latency.map_or(network.clone(), |latency| network.with_latency(latency));
        let config = node_config(format!("n{index}"), network.clone());
        let config = NodeConfig { incarnation: index as u32 + 1, clock: self.clock.clone(), ..config };
        let node = Node::with_min_members(config, view, self.min_members).unwrap();
        cluster.groups.push(open(&node).unwrap());
        cluster.nodes.push(node.clone());
        cluster.claim_tasks.push(cluster.spawn_claims(index));
        self.networks.push(network);
        self.nodes.push(node.clone());
        node
    }

    /// Replaces a node with a new incarnation, which has no links yet and a group without an origin.
    pub(crate) fn restart(&mut self, cluster: &mut Cluster, index: usize, view: Members) {
        self.cut_off(index);
        cluster.claim_tasks[index].abort();
        self.networks[index] = FakeNetwork::with_claims();
        let config = node_config(self.nodes[index].name().clone(), self.networks[index].clone());
        let incarnation = self.nodes[index].identity().incarnation() + 100;
        let config = NodeConfig { incarnation, clock: self.clock.clone(), ..config };
        self.nodes[index] = Node::with_min_members(config, view, self.min_members).unwrap();
        cluster.groups[index] = self.nodes[index].open_group("g", GroupConfig::default(), None).unwrap();
        cluster.nodes[index] = self.nodes[index].clone();
        cluster.resume_claims(index);
    }

    pub(crate) fn connect(&self, indexes: &[usize]) {
        for node in indexes.iter().map(|to| &self.nodes[*to]) {
            indexes.iter().for_each(|from| self.networks[*from].add(node.name().clone(), node.service(Protocol::Grpc)));
        }
    }

    pub(crate) fn cut(&self, one: usize, other: usize) {
        self.networks[one].remove(self.nodes[other].name());
        self.networks[other].remove(self.nodes[one].name());
    }

    pub(crate) fn cut_off(&self, index: usize) {
        (0..self.nodes.len()).for_each(|other| self.cut(index, other));
    }
}

/// Returns a list of these nodes of a [`Mesh`], with their incarnations.
pub(crate) fn listed(indexes: &[usize]) -> Members {
    let member = |index: &usize| {
        let name = format!("n{index}");
        Member { incarnation: *index as u32 + 1, ..Member::new(&*name, &*name) }
    };
    Members::new(indexes.iter().map(member)).unwrap()
}
