//! A deploy that adds a column to a loaded type, while the schema version stays the same.

use larder::GroupOfBuilder;

use super::{releases::start_with_journal, *};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Old {
    cents: u32,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct New {
    cents: u32,
    brand: Option<String>,
}

const ROWS: u32 = 40;

fn acme(cents: u32) -> New {
    New { cents, brand: Some("Acme".into()) }
}

/// A table whose new column was filled before the deploy.
#[derive(Clone)]
struct Table {
    rows: Arc<Mutex<Vec<New>>>,
    loads: Calls,
}

impl Table {
    fn new() -> Self {
        Self { rows: Arc::new(Mutex::new(vec![acme(5); ROWS as usize])), loads: Calls::default() }
    }

    fn row(&self, id: u32) -> New {
        self.rows.lock().unwrap()[id as usize].clone()
    }

    async fn load_new(self, id: u32) -> Result<Option<New>, Error> {
        self.loads.make(Duration::ZERO).await;
        Ok(Some(self.row(id)))
    }

    async fn load_old(self, id: u32) -> Result<Option<Old>, Error> {
        Ok(self.load_new(id).await?.map(|row| Old { cents: row.cents }))
    }

    async fn save_new(self, id: u32, row: Option<New>) -> Result<(), Error> {
        self.rows.lock().unwrap()[id as usize] = row.unwrap();
        Ok(())
    }

    async fn save_old(self, id: u32, row: Option<Old>) -> Result<(), Error> {
        self.rows.lock().unwrap()[id as usize].cents = row.unwrap().cents;
        Ok(())
    }

    fn old_release<'a>(&self, node: &'a Node) -> GroupOfBuilder<'a, u32, Old> {
        node.typed_group("products").load_with(self.clone(), Self::load_old)
    }

    fn new_release<'a>(&self, node: &'a Node) -> GroupOfBuilder<'a, u32, New> {
        node.typed_group("products").keep_decoded(64).load_with(self.clone(), Self::load_new)
    }

    fn open_old(&self, node: &Node) -> GroupOf<u32, Old> {
        self.old_release(node).write_through_with(self.clone(), Self::save_old).open().unwrap()
    }

    fn open_new(&self, node: &Node) -> GroupOf<u32, New> {
        self.new_release(node).write_through_with(self.clone(), Self::save_new).open().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn new_column_is_neither_hidden_nor_blanked() {
    let (cluster, table) = (TestCluster::new(), Table::new());
    let [a] = cluster.start_nodes().await.unwrap();
    let olds = table.open_old(&a);
    olds.get_many(0..ROWS).await;
    let [b] = cluster.start_nodes().await.unwrap();
    let news = table.open_new(&b);
    sleep(5 * SECOND).await;
    for id in 0..ROWS / 2 {
        olds.update(id, |row| Some(Old { cents: row?.cents + 1 })).await.unwrap();
    }
    a.shutdown().await;
    sleep(30 * SECOND).await;
    for id in ROWS / 2..ROWS {
        assert_eq!(news.peek(id).await.unwrap(), None);
        let row = news.get(id).await.unwrap().unwrap();
        news.put(id, &New { cents: 6, ..row }).await.unwrap();
    }
    for (id, row) in news.get_many(0..ROWS).await {
        assert_eq!((row.unwrap(), table.row(id)), (Some(acme(6)), acme(6)), "{id}");
    }
}

#[tokio::test(start_paused = true)]
async fn put_of_the_old_release_keeps_the_column_that_it_does_not_know() {
    let ([a, b], table) = (start().await, Table::new());
    let (olds, news) = (table.open_old(&a), table.open_new(&b));
    for id in [key_of(&a, "products"), key_of(&b, "products")] {
        olds.put(id, &Old { cents: 7 }).await.unwrap();
        assert_eq!((table.row(id), news.get(id).await.unwrap()), (acme(7), Some(acme(7))));
        assert_eq!(olds.get(id).await.unwrap(), Some(Old { cents: 7 }));
    }
}

#[tokio::test(start_paused = true)]
async fn put_fails_if_the_owner_cannot_tell_whether_it_would_blank_a_column() {
    #[derive(Serialize, Deserialize)]
    struct Sparse {
        cents: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        brand: Option<String>,
    }
    let ([a, b], table) = (start().await, Table::new());
    let load = async |table: Table, id| {
        let New { cents, brand } = table.row(id);
        Ok::<_, Error>(Some(Sparse { cents, brand }))
    };
    let save = async |table: Table, id, row: Option<Sparse>| {
        table.save_new(id, row.map(|Sparse { cents, brand }| New { cents, brand })).await
    };
    let builder = b.typed_group("products").load_with(table.clone(), load);
    let _news = builder.write_through_with(table.clone(), save).open().unwrap();
    let (olds, id) = (table.open_old(&a), key_of(&b, "products"));
    let error = olds.put(id, &Old { cents: 7 }).await.unwrap_err();
    assert!(error.is_retryable() && error.message().contains("overwrite the field \"brand\""), "{error}");
    assert_eq!(table.row(id), acme(5));

    table.rows.lock().unwrap()[id as usize].brand = None;
    olds.put(id, &Old { cents: 7 }).await.unwrap();
    assert_eq!(table.row(id), New { cents: 7, brand: None });
}

#[tokio::test(start_paused = true)]
async fn releases_do_not_evict_each_others_values() {
    let ([a, b], table) = (start().await, Table::new());
    let (olds, news) = (table.open_old(&a), table.open_new(&b));
    for _ in 0..10 {
        for id in 0..ROWS {
            assert_eq!(olds.get(id).await.unwrap(), Some(Old { cents: 5 }));
            assert_eq!(news.get(id).await.unwrap(), Some(acme(5)));
        }
    }
    assert_eq!(table.loads.total(), 2 * ROWS as usize);
}

#[tokio::test(start_paused = true)]
async fn value_without_a_shape_is_read_if_it_decodes_but_not_updated_if_it_lacks_a_field() {
    let ([node], table) = (start().await, Table::new());
    let news = table.new_release(&node).open().unwrap();
    news.group()
        .put("1", larder::untyped::Value::from(r#"{"cents":9}"#).with_content_type("application/json"))
        .await
        .unwrap();
    assert_eq!((news.get(1).await.unwrap(), table.loads.total()), (Some(New { cents: 9, brand: None }), 0));
    assert_eq!(news.update(1, |row| row).await.unwrap(), Some(acme(5)));
}

#[tokio::test(start_paused = true)]
async fn group_without_a_loader_keeps_the_values_of_another_shape() {
    let [a, b] = start().await;
    let olds = a.typed_group::<u32, Old>("carts").open().unwrap();
    let news = b.typed_group::<u32, New>("carts").open().unwrap();
    olds.put(1, &Old { cents: 9 }).await.unwrap();
    assert_eq!(news.get(1).await.unwrap(), Some(New { cents: 9, brand: None }));
}

/// Runs in real time, because the journal has threads of its own.
#[tokio::test]
async fn unflushed_write_of_the_old_release_is_read_and_flushed_with_the_new_column() {
    let (cluster, table) = (TestCluster::new(), Table::new());
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (a, journal_a) = start_with_journal(&cluster, dirs[0].path()).await;
    let (b, journal_b) = start_with_journal(&cluster, dirs[1].path()).await;
    let (open_gate, gate) = tokio::sync::watch::channel(false);
    let save = async |(table, mut gate): (Table, tokio::sync::watch::Receiver<bool>), id, row| {
        gate.wait_for(|is_open| *is_open).await.map(drop).unwrap();
        table.save_new(id, row).await
    };
    let olds = table.old_release(&a).write_behind_with(table.clone(), Table::save_old, Duration::ZERO).open().unwrap();
    let news = table.new_release(&b).write_behind_with((table.clone(), gate), save, Duration::ZERO).open().unwrap();
    let id = key_of(&b, "products");

    olds.put(id, &Old { cents: 7 }).await.unwrap();
    assert_eq!(news.get(id).await.unwrap(), Some(acme(7)));
    assert_eq!(news.get_many([id]).await.remove(0).1.unwrap(), Some(acme(7)));
    for error in [news.peek(id).await.unwrap_err(), news.update(id, |row| row).await.unwrap_err()] {
        assert!(error.is_retryable() && error.message().contains("unflushed"), "{error}");
    }
    assert_eq!(table.row(id), acme(5));

    open_gate.send(true).unwrap();
    wait_until(|| table.row(id) == acme(7)).await;
    assert_eq!(news.get(id).await.unwrap(), Some(acme(7)));
    tokio::join!(journal_a.close(), journal_b.close());
}

#[tokio::test]
async fn warm_restart_keeps_only_the_values_of_the_same_shape() {
    let (dir, table) = (tempfile::tempdir().unwrap(), Table::new());
    let start = async || Node::builder().data_dir(dir.path()).start().await.unwrap();
    let run_old = async || {
        let node = start().await;
        let olds = table.old_release(&node).warm_restart(true).open().unwrap();
        assert_eq!(olds.get(1).await.unwrap(), Some(Old { cents: 5 }));
        node.shutdown().await;
        table.loads.total()
    };
    let run_new = async || {
        let node = start().await;
        let news = table.new_release(&node).warm_restart(true).open().unwrap();
        assert_eq!(news.get(1).await.unwrap(), Some(acme(5)));
        node.shutdown().await;
        table.loads.total()
    };
    assert_eq!([run_old().await, run_old().await, run_new().await, run_new().await, run_old().await], [1, 1, 2, 2, 3]);
}

/// The other tests have no wire between their nodes.
#[tokio::test]
async fn shape_travels_with_a_get_and_with_a_handoff() {
    let table = Table::new();
    let a = gossiping("a", None).start().await.unwrap();
    let olds = table.old_release(&a).open().unwrap();
    olds.get_many(0..ROWS).await;
    let b = gossiping("b", Some(&a)).start().await.unwrap();
    let news = table.new_release(&b).open().unwrap();
    wait_until(|| [&a, &b].iter().all(|node| node.view().members().len() == 2)).await;
    for id in 0..ROWS {
        assert_eq!(news.get(id).await.unwrap(), Some(acme(5)), "{id}");
    }
}
