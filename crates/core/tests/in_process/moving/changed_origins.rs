//! Cached values move only between nodes whose origins load the same values (H2).

use futures_util::future::BoxFuture;
use larder_core::{LoadError, LoadRequest, Loaded, MemberState};
use tokio::time::sleep;

use super::handoff::start_with_joiner;
use crate::*;

/// Gives each key the name of its node.
struct DefinedOrigin {
    node: Arc<str>,
    definition: Option<&'static str>,
}

impl Loader for DefinedOrigin {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async { Ok(Loaded::value(self.node.to_string())) })
    }

    fn definition(&self) -> Option<String> {
        self.definition.map(str::to_owned)
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_takes_over_no_value_that_its_origin_would_not_have_loaded() {
    // A peer of the previous release names no definition.
    for (old, loaded_by) in [(Some("id, name"), "n1"), (Some("id, name, plan"), "n0"), (None, "n0")] {
        let cluster = Cluster::with_groups(&FakeNetwork::with_claims(), 2, FakeOrigin::new(1), |node| {
            let definition = if &**node.name() == "n0" { old } else { Some("id, name, plan") };
            let origin = DefinedOrigin { node: node.name().clone(), definition };
            node.open_group("g", GroupConfig::default(), Some(Arc::new(origin)))
        });
        let keys = Vec::from_iter((0..40).map(|number| format!("k{number}")).filter(|key| cluster.owner(key) == 1));
        let cluster = start_with_joiner(cluster).await;
        for key in &keys {
            cluster.assert_read(0..1, key, "n0").await;
        }
        cluster.set_states(&[(1, MemberState::Serving)]);
        // The first get fetches its own key, and the others arrive in a page.
        for key in &keys {
            cluster.assert_read(1..2, key, loaded_by).await;
            sleep(Duration::from_secs(1)).await;
        }
    }
}
