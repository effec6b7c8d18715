//! Keys that an origin matches in spellings that the group can't list (G9).

use futures_util::future::join;
use larder_core::Key;

use super::read_back::writing_through;
use crate::*;

/// Ignores the case of a key, without saying how.
struct LooseTable(FakeTable);

impl Loader for LooseTable {
    fn load(&self, request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        let key = Key::new(request.key.as_bytes().to_ascii_lowercase()).unwrap();
        self.0.load(LoadRequest { key, ..request })
    }

    fn has_unknown_spellings(&self, _: &Key) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn get_joins_no_load_from_before_a_write_in_another_spelling() {
    for asker in 0..2 {
        let table = FakeTable::new();
        table.set("k", "old");
        let loader = Arc::new(LooseTable(table.clone()));
        let cluster =
            writing_through(Cluster::of(2), GroupConfig::default(), loader, Arc::new(table.clone())).start().await;
        table.pause_loads();
        let get_after_write = async {
            table.wait_for_loads(1).await;
            cluster.put(asker, "k", "new").await.unwrap();
            let resume = async {
                sleep(TIMEOUT / 10).await;
                table.allow_loads(2);
            };
            join(cluster.get(asker, "K"), resume).await.0.unwrap()
        };
        let (_, later) = join(cluster.get(asker, "K"), get_after_write).await;
        assert_eq!(text(&later), "new", "{asker}");
    }
}
