//! Cached values move only between nodes whose origins load the same values (H2).

use futures_util::future::BoxFuture;
use larder_core::{Key, LoadError, LoadRequest, Loaded, testing::fake_store::FakeStore};

use super::*;

/// Gives each key the name of its node.
struct DefinedOrigin {
    node: Arc<str>,
    traits: OriginTraits,
}

#[derive(Clone, Copy, Debug)]
struct OriginTraits {
    definition: Option<&'static str>,
    address: Option<&'static str>,
    has_unknown_spellings: bool,
}

const CURRENT: OriginTraits =
    OriginTraits { definition: Some("id, name, plan"), address: Some("live:80"), has_unknown_spellings: false };

impl Loader for DefinedOrigin {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async { Ok(Loaded::value(self.node.to_string())) })
    }

    fn definition(&self) -> Option<String> {
        self.traits.definition.map(str::to_owned)
    }

    fn address(&self) -> Option<&str> {
        self.traits.address
    }

    fn has_unknown_spellings(&self, _: &Key) -> bool {
        self.traits.has_unknown_spellings
    }
}

/// Moves keys from `n0` to `n1`, and checks which node has loaded the values that are then served.
async fn assert_loaded_by(expected: &str, old: OriginTraits, new: OriginTraits) {
    let nodes = Cluster::of(2).joining(1).groups(move |node| {
        let traits = if &**node.name() == "n0" { old } else { new };
        let origin = DefinedOrigin { node: node.name().clone(), traits };
        node.open_group_through("g", GroupConfig::default(), Arc::new(origin), Arc::new(FakeStore::new(1)))
    });
    let keys = keys_of(&placement_among(2), 1, 12);
    let cluster = nodes.start().await;
    assert_all(&cluster, 0..1, &keys, "n0").await;
    cluster.set_states(&[(1, MemberState::Serving)]);
    // The first get fetches its own key, and the others arrive in a page.
    for key in &keys {
        assert_eq!(text(&cluster.get(1, key).await.unwrap()), expected, "{key} of {old:?}");
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn joiner_takes_over_no_value_that_its_origin_would_not_have_loaded() {
    assert_loaded_by("n0", CURRENT, CURRENT).await;
    assert_loaded_by("n0", OriginTraits { definition: None, ..CURRENT }, CURRENT).await;
    assert_loaded_by("n0", OriginTraits { address: None, ..CURRENT }, CURRENT).await;
    assert_loaded_by("n1", OriginTraits { definition: Some("id, name"), ..CURRENT }, CURRENT).await;
    assert_loaded_by("n1", OriginTraits { address: Some("staging:80"), ..CURRENT }, CURRENT).await;
    assert_loaded_by("n1", CURRENT, OriginTraits { has_unknown_spellings: true, ..CURRENT }).await;
}
