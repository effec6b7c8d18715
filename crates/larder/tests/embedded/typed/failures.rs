//! Loaders that fail, take long or use the cache themselves.

use std::{error::Error as _, fmt, io, str::FromStr, sync::OnceLock};

use larder_testkit::log::LogCapture;

use super::*;

/// Opens a group whose loader gets its own handle to it.
fn open_nested<F>(node: &Node, load: impl Fn(GroupOf<u32, u32>, u32) -> F + Send + Sync + 'static) -> GroupOf<u32, u32>
where
    F: Future<Output = Result<Option<u32>, Error>> + Send + 'static,
{
    let cell = Arc::new(OnceLock::<GroupOf<u32, u32>>::new());
    let builder =
        node.typed_group("nested").load_with(cell.clone(), move |cell, key| load(cell.get().unwrap().clone(), key));
    cell.get_or_init(|| builder.open().unwrap()).clone()
}

#[tokio::test(start_paused = true)]
async fn loaders_that_get_other_keys_neither_deadlock_nor_exceed_the_origins_limit() {
    const PARENTS: u32 = 600;
    let (nodes, queries) = (start::<2>().await, [Calls::default(), Calls::default()]);
    let groups = [0, 1].map(|index| {
        let queries = queries[index].clone();
        open_nested(&nodes[index], move |group, key| {
            let queries = queries.clone();
            async move {
                let child = match key {
                    PARENTS.. => Some(key),
                    _ if key % 2 == 0 => group.get(PARENTS + key).await?,
                    _ => group.get_many([PARENTS + key]).await.remove(0).1?,
                };
                queries.make(Duration::from_millis(20)).await;
                Ok(child)
            }
        })
    });
    let get = async |key| assert_eq!(groups[0].get(key).await.unwrap(), Some(PARENTS + key));
    join_all((0..PARENTS).map(get)).await;
    assert!(queries.iter().all(|queries| queries.at_once() <= 64));
}

#[tokio::test(start_paused = true)]
async fn load_that_asks_for_its_own_key_fails_at_once() {
    let ([node], began) = (start().await, Instant::now());
    let group = open_nested(&node, async |group, key| group.get(key).await);
    let plain = node.typed_group::<u32, u32>("plain").open().unwrap();
    let filled = plain.get_with(1, || plain.get_with(1, async || Ok::<_, Error>(Some(1)))).await;
    for error in [group.get(1).await.unwrap_err(), filled.unwrap_err()] {
        assert!(error.is_invalid() && error.message().contains("its own key"), "{error}");
    }
    assert!(began.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn key_that_does_not_parse_back_is_an_error() {
    struct Id;
    impl fmt::Display for Id {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("user-1")
        }
    }
    impl FromStr for Id {
        type Err = std::num::ParseIntError;
        fn from_str(text: &str) -> Result<Self, Self::Err> {
            text.parse::<u32>().map(|_| Self)
        }
    }
    let [node] = start().await;
    let users = node.typed_group::<Id, u32>("users").load(async |_| Ok::<_, Error>(Some(1))).open().unwrap();
    assert!(users.get(Id).await.unwrap_err().message().contains("\"user-1\" does not parse back"));
    assert!(users.get_many([Id]).await.remove(0).1.unwrap_err().is_invalid());
    assert!(users.get(Id).await.unwrap_err().is_invalid(), "also once \"not found\" is cached");
}

#[tokio::test(start_paused = true)]
async fn get_waits_as_long_as_a_load_may_take() {
    let nodes = start::<2>().await;
    let load = async |key| {
        sleep(25 * SECOND).await;
        Ok::<_, Error>(Some(key))
    };
    let open = |node: &Node| node.typed_group::<u32, u32>("slow").hard_timeout(30 * SECOND).load(load).open().unwrap();
    let groups = nodes.each_ref().map(open);
    assert_eq!(join_all(groups.iter().map(async |group| group.get(1).await.unwrap())).await, [Some(1), Some(1)]);
    assert_eq!(groups[0].get_many([2]).await.remove(0).1.unwrap(), Some(2));
}

/// Fails for the keys below 80.
async fn find_user(id: u32) -> io::Result<Option<u32>> {
    sleep(Duration::from_millis(100)).await;
    if id < 80 {
        Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("user {id} is suspended")))
    } else {
        Ok(Some(id))
    }
}

#[tokio::test(start_paused = true)]
async fn error_has_the_loaders_own_as_its_source_and_never_quotes_another_keys() {
    let [node] = start().await;
    let users = node.typed_group::<u32, u32>("users").load(find_user).open().unwrap();
    let first = users.get(0).await.unwrap_err();
    assert_eq!(first.source().unwrap().downcast_ref::<io::Error>().unwrap().kind(), io::ErrorKind::PermissionDenied);
    for id in 1..80 {
        users.get(id).await.unwrap_err();
    }
    let healthy = join_all((100..110).map(|id| users.get(id))).await;
    let rejected: Vec<Error> = healthy.into_iter().filter_map(Result::err).collect();
    assert!(!rejected.is_empty(), "the failures should look like an outage");
    assert!(rejected.iter().all(|error| !error.message().contains("suspended") && error.source().is_none()));
}

#[tokio::test(start_paused = true)]
async fn callers_of_a_failing_batch_loader_get_its_error_but_no_message_about_another_key() {
    type Users = std::collections::HashMap<u32, u32>;
    let [node] = start().await;
    let down = async |_| Err::<Users, _>(io::Error::other("connection refused"));
    let suspended = async |ids: Vec<u32>| Err::<Users, _>(format!("user {} is suspended", ids[0]));
    let down = node.typed_group::<u32, u32>("down").load_many(down).open().unwrap();
    let suspended = node.typed_group::<u32, u32>("suspended").load_many(suspended).open().unwrap();
    for (_, result) in down.get_many(0..100).await {
        let error = result.unwrap_err();
        assert!(error.message() == "connection refused" && error.source().unwrap().is::<io::Error>(), "{error}");
    }
    for (id, result) in suspended.get_many(0..100).await {
        let error = result.unwrap_err();
        let names_other_user = error.message().contains("user") && error.message() != format!("user {id} is suspended");
        assert!(!names_other_user && format!("{error:#}").ends_with("is suspended"), "{error:#}");
    }
}

#[tokio::test(start_paused = true)]
async fn broken_batch_loader_is_logged_although_its_keys_load_alone() {
    let ([node], log) = (start().await, LogCapture::start());
    let load = async |ids: Vec<u32>| match ids[..] {
        [id] => Ok([(id, id)].into()),
        _ => Err(io::Error::other("syntax error")),
    };
    let users = node.typed_group::<u32, u32>("users").load_many(load).open().unwrap();
    for (id, user) in users.get_many(0..100).await {
        assert_eq!(user.unwrap(), Some(id));
    }
    assert_eq!(log.count("syntax error"), 1);
}

#[tokio::test(start_paused = true)]
async fn errors_for_one_key_leave_the_others_alone() {
    let [node] = start().await;
    let load = async |id| find_user(id).await.map_err(Error::for_one_key);
    let users = node.typed_group::<u32, u32>("users").load(load).open().unwrap();
    for id in 0..80 {
        assert!(users.get(id).await.unwrap_err().source().unwrap().is::<io::Error>());
    }
    assert!(join_all((100..110).map(|id| users.get(id))).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn callers_of_a_failing_get_with_share_one_load_on_each_node() {
    let (nodes, loads) = (start::<2>().await, Calls::default());
    let groups = nodes.each_ref().map(|node| node.typed_group::<u32, u32>("g").open().unwrap());
    let call = async |caller: usize| {
        let load = async || {
            loads.make(SECOND / 2).await;
            Err(io::Error::other("connection timed out"))
        };
        let error = groups[caller % 2].get_with(1, load).await.unwrap_err();
        assert!(error.message() == "connection timed out" && error.source().unwrap().is::<io::Error>(), "{error}");
    };
    join_all((0..100).map(call)).await;
    assert_eq!((loads.total(), loads.at_once()), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn get_with_serves_a_stale_value_only_when_it_fails_and_until_an_invalidation() {
    let nodes = start::<2>().await;
    let open = |node: &Node| node.typed_group::<u32, u32>("g").ttl(SECOND).stale_if_error(60 * SECOND).open().unwrap();
    for group in &nodes.each_ref().map(open) {
        let fill = async |value: Result<_, &str>| group.get_with(1, async || value.map(Some)).await.ok();
        for (wait, loaded, expected) in [(2, Ok(1), Some(1)), (2, Ok(2), Some(2)), (2, Err("down"), Some(2))] {
            sleep(wait * SECOND).await;
            assert_eq!((group.get(1).await.unwrap(), fill(loaded).await.flatten()), (None, expected));
        }
        sleep(60 * SECOND).await;
        assert_eq!(fill(Err("down")).await, None);
        group.put(1, &3).await.unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(fill(Err("down")).await, Some(Some(3)));
        group.invalidate(1).await.unwrap();
        assert_eq!(fill(Err("down")).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_is_retried_alone_may_get_another_key_of_its_failed_batch() {
    const BAD: u32 = 1;
    let ([node], cell) = (start().await, Arc::new(OnceLock::<GroupOf<u32, u32>>::new()));
    let builder = node.typed_group("children").load_many_with(cell.clone(), async |cell, keys: Vec<u32>| {
        if keys.contains(&BAD) {
            return Err(Error::origin("a row can't be read"));
        }
        let root = if keys == [0] { Some(0) } else { cell.get().unwrap().get(0).await? };
        Ok(keys.into_iter().filter_map(|key| Some((key, root? + key))).collect())
    });
    let children = cell.get_or_init(|| builder.open().unwrap());
    for (key, value) in children.get_many(0..100).await {
        assert_eq!(value.ok(), (key != BAD).then_some(Some(key)), "key {key}");
    }
}

#[tokio::test(start_paused = true)]
async fn batch_loader_may_get_a_key_of_its_own_batch_for_another() {
    let ([node], cell) = (start().await, Arc::new(OnceLock::<GroupOf<u32, u32>>::new()));
    let builder = node.typed_group("depths").load_many_with(cell.clone(), async |cell, keys: Vec<u32>| {
        let mut depths = std::collections::HashMap::new();
        for key in keys {
            let parent = if key == 0 { None } else { cell.get().unwrap().get(key - 1).await? };
            depths.insert(key, parent.map_or(0, |depth| depth + 1));
        }
        Ok::<_, Error>(depths)
    });
    let depths = cell.get_or_init(|| builder.open().unwrap());
    for keys in [vec![0, 2], vec![3, 4, 5]] {
        for (key, depth) in depths.get_many(keys).await {
            assert_eq!(depth.unwrap(), Some(key));
        }
    }
}
