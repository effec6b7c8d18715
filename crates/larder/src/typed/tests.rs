use std::{
    collections::HashMap,
    sync::atomic::{AtomicUsize, Ordering},
};

use larder_core::{ErrorKind, UpdateError, group::Event};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::*;
use crate::Node;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct User {
    id: i64,
    team: String,
}

fn user(id: i64, team: &str) -> User {
    User { id, team: team.into() }
}

async fn start() -> Node {
    Node::builder().start().await.unwrap()
}

/// Opens a group in which odd users are in team red, even ones in team blue, and user 0 does not exist. Also returns
/// the IDs that were loaded.
fn open_users(node: &Node) -> (GroupOf<i64, User>, Arc<Mutex<Vec<i64>>>) {
    let loads = Arc::new(Mutex::new(Vec::new()));
    let log = loads.clone();
    let find = move |id: i64| {
        log.lock().push(id);
        async move { Ok::<_, !>((id != 0).then(|| user(id, if id % 2 == 0 { "blue" } else { "red" }))) }
    };
    let users = node.typed_group("users").tags(|user: &User| [format!("team:{}", user.team)]).load(find);
    (users.open().unwrap(), loads)
}

#[tokio::test]
async fn integer_key_is_its_decimal_text_and_has_no_other_spelling() {
    let (users, loads) = open_users(&start().await);
    assert_eq!(users.get(-42).await.unwrap(), Some(user(-42, "blue")));
    let bytes = users.group().get("-42").await.unwrap().unwrap();
    assert_eq!((&bytes[..], bytes.content_type()), (&br#"{"id":-42,"team":"blue"}"#[..], Some("application/json")));
    for other in ["042", "+42", "abc"] {
        assert_eq!(users.group().get(other).await.unwrap(), None, "{other}");
    }
    assert_eq!(*loads.lock(), [-42]);
}

#[tokio::test]
async fn string_keys_can_be_borrowed_and_must_fit_the_limits() {
    let counts = start().await.typed_group::<String, u32>("counts").open().unwrap();
    let key = "ü".repeat(100);
    counts.put(&key, &1).await.unwrap();
    assert_eq!(counts.get(key.as_str()).await.unwrap(), Some(1));
    assert_eq!(counts.get("").await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(counts.get("x".repeat(1_025)).await.unwrap_err().kind(), ErrorKind::TooLarge);
}

#[tokio::test]
async fn tags_come_from_loaded_put_and_filled_values() {
    let node = start().await;
    let (users, loads) = open_users(&node);
    users.get_many([1, 2]).await;
    users.put(4, &user(4, "red")).await.unwrap();
    assert_eq!(users.get(4).await.unwrap(), Some(user(4, "red")), "a put changes the cache of a group with a loader");
    users.invalidate_tags(["team:red"]).await.unwrap();
    loads.lock().clear();
    for id in [1, 2, 4] {
        users.get(id).await.unwrap();
    }
    assert_eq!(*loads.lock(), [1, 4]);

    let drafts = node.typed_group::<i64, User>("drafts").tags(|user| [user.team.clone()]).open().unwrap();
    drafts.get_with(1, async || Ok::<_, !>(Some(user(1, "red")))).await.unwrap();
    assert_eq!(drafts.get(1).await.unwrap(), Some(user(1, "red")));
    drafts.invalidate_tags(["red"]).await.unwrap();
    assert_eq!(drafts.get(1).await.unwrap(), None);
}

#[tokio::test]
async fn value_with_too_many_tags_is_rejected_instead_of_losing_some() {
    let node = start().await;
    let counts = node.typed_group::<u8, u16>("counts").tags(|count| (0..*count).map(|n| n.to_string())).open().unwrap();
    counts.put(1, &1_024).await.unwrap();
    assert_eq!(counts.put(1, &1_025).await.unwrap_err().message(), "the value has more than 1024 tags");
    assert_eq!(counts.get(1).await.unwrap(), Some(1_024));
    counts.invalidate_tags(["1023"]).await.unwrap();
    assert_eq!(counts.get(1).await.unwrap(), None);
}

#[tokio::test]
async fn loaded_value_with_too_many_tags_is_the_origins_failure() {
    let node = start().await;
    let counts = node.typed_group::<u16, u16>("counts").tags(|count| (0..*count).map(|n| n.to_string()));
    let counts = counts.load(async |count| Ok::<_, !>(Some(count))).open().unwrap();
    let error = counts.get(1_025).await.unwrap_err();
    assert!(error.is_origin() && error.is_about_one_key(), "{error:?}");
    assert_eq!(counts.put(1, &1_025).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn not_found_is_loaded_again_after_a_tag_is_invalidated() {
    let (users, loads) = open_users(&start().await);
    for id in [0, 2, 0] {
        users.get(id).await.unwrap();
    }
    users.invalidate_tags(["team:red"]).await.unwrap();
    for id in [0, 2, 0] {
        users.get(id).await.unwrap();
    }
    assert_eq!(*loads.lock(), [0, 2, 0]);
}

#[tokio::test]
async fn get_many_takes_more_keys_than_one_request_and_keeps_their_order() {
    let (users, _) = open_users(&start().await);
    let ids: Vec<i64> = (0..2_500).rev().collect();
    let found = users.get_many(ids.iter()).await;
    assert!(found.iter().map(|(id, _)| **id).eq(ids.iter().copied()));
    for (id, result) in found {
        assert_eq!(result.unwrap().map(|user| user.id), Some(*id).filter(|id| *id != 0));
    }
}

#[tokio::test]
async fn bytes_of_another_type_are_an_error_that_names_the_cure() {
    let users = start().await.typed_group::<i64, User>("users").open().unwrap();
    users.group().put("1", "[]").await.unwrap();
    assert!(users.get(1).await.unwrap_err().message().contains("invalidate it"));
}

#[tokio::test]
async fn writer_gets_typed_changes_and_its_errors_keep_their_meaning() {
    let (node, rows) = (start().await, Arc::new(Mutex::new(HashMap::new())));
    let (read, written) = (rows.clone(), rows.clone());
    let load = move |id| std::future::ready(Ok::<_, !>(read.lock().get(&id).cloned()));
    let write = move |id: i64, user: Option<User>| {
        let result: Result<Option<User>, LoadError> = match user {
            Some(user) if user.team == "closed" => Err(UpdateError::refused("the team is closed").into()),
            Some(user) if user.team == "far" => Err("the connection broke".into()),
            Some(user) => Ok(written.lock().insert(id, user)),
            None => Ok(written.lock().remove(&id)),
        };
        std::future::ready(result.map(drop))
    };
    let users = node.typed_group("users").load(load).write_through(write).open().unwrap();
    users.put(1, &user(1, "red")).await.unwrap();
    assert_eq!(rows.lock()[&1], user(1, "red"));
    assert_eq!(users.put(1, &user(1, "closed")).await.unwrap_err().kind(), ErrorKind::Origin);
    assert_eq!(users.put(1, &user(1, "far")).await.unwrap_err().kind(), ErrorKind::Indeterminate);
    assert_eq!(users.group().put("1", "[]").await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(users.group().delete("one").await.unwrap_err().kind(), ErrorKind::Invalid);
    users.delete(1).await.unwrap();
    assert!(rows.lock().is_empty());
}

#[tokio::test]
async fn writer_never_gets_the_default_of_a_field_that_is_not_serialized() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Login {
        #[serde(skip_serializing, default)]
        hash: String,
    }
    let login = || Login { hash: "secret".into() };
    let written = Arc::new(Mutex::new(Vec::new()));
    let node = start().await;
    let logins = node
        .typed_group::<u32, Login>("logins")
        .load(move |_| std::future::ready(Ok::<_, !>(Some(login()))))
        .write_through_with(written.clone(), async |written, _, login: Option<Login>| {
            written.lock().push(login.map(|login| login.hash));
            Ok::<_, !>(())
        })
        .open()
        .unwrap();
    for error in [logins.put(1, &login()).await.unwrap_err(), logins.update(1, |old| old).await.unwrap_err()] {
        assert!(error.kind() == ErrorKind::Invalid && error.message().contains("\"hash\""), "{error}");
    }
    logins.delete(1).await.unwrap();
    assert_eq!(*written.lock(), [None]);

    let without_writer = node.typed_group::<u32, Login>("replies").open().unwrap();
    without_writer.put(1, &login()).await.unwrap();
}

#[tokio::test]
async fn full_group_can_reject_a_put_instead_of_evicting() {
    let node = start().await;
    // Replacing the shown settings must keep those that have only a method.
    let notes = node.typed_group::<u32, String>("notes").reject_when_full().configure(|it| *it = Default::default());
    let notes = notes.capacity(crate::ByteSize::mib(1)).open().unwrap();
    let note = "x".repeat(4_096);
    let mut last = Ok(());
    for key in 0..1_024 {
        last = notes.put(key, &note).await;
    }
    assert_eq!(last.unwrap_err().kind(), ErrorKind::Overloaded);
    assert_eq!(notes.get(0).await.unwrap(), Some(note));
}

#[tokio::test]
async fn kept_value_is_decoded_once_and_never_outlives_its_entry() {
    struct Counting(Arc<AtomicUsize>);
    impl Encoding<u32> for Counting {
        fn encode(&self, value: &u32) -> Result<Value, LoadError> {
            Json.encode(value)
        }
        fn decode(&self, value: &Value) -> Result<u32, LoadError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Json.decode(value)
        }
    }
    let (node, decodes) = (start().await, Arc::new(AtomicUsize::new(0)));
    let counts = node.typed_group::<u8, u32>("counts").encoding(Counting(decodes.clone())).keep_decoded(8);
    let counts = counts.open().unwrap();
    for value in 1..=2 {
        counts.put(1, &value).await.unwrap();
        for _ in 0..10 {
            assert_eq!(counts.get(1).await.unwrap(), Some(value));
            assert_eq!(counts.get_with(1, async || Err("not called")).await.unwrap(), Some(value));
        }
    }
    assert_eq!(decodes.load(Ordering::Relaxed), 2);
    counts.invalidate_all().await.unwrap();
    assert_eq!(counts.get(1).await.unwrap(), None);
}

#[cfg(feature = "postcard")]
#[tokio::test]
async fn postcard_round_trips_and_rejects_a_longer_type() {
    let users = start().await.typed_group::<u8, User>("users").encoding(Postcard).open().unwrap();
    users.put(1, &user(1, "red")).await.unwrap();
    assert_eq!(users.get(1).await.unwrap(), Some(user(1, "red")));
    assert_eq!(users.group().get("1").await.unwrap().as_deref(), Some(&b"\x02\x03red"[..]));
    users.group().put("1", &b"\x02\x03red\x01"[..]).await.unwrap();
    assert!(users.get(1).await.unwrap_err().message().contains("1 bytes are left over"));
}

#[tokio::test]
async fn events_have_typed_keys_and_skip_foreign_ones() {
    let (users, _) = open_users(&start().await);
    let mut events = users.events();
    users.group().put("abc", "{}").await.unwrap();
    users.group().invalidate("abc").await.unwrap();
    users.get(1).await.unwrap();
    users.invalidate(1).await.unwrap();
    assert_eq!([events.recv().await, events.recv().await], [Some(Event::Loaded(1)), Some(Event::Invalidated(1))]);
}
