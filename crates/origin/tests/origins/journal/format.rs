//! Tests compatibility with journals written by earlier releases.

use std::fs;

use larder_core::store::{Tag, TagList, Tags};
use larder_origin::{
    journal::{Holder, Mark, path_in},
    storage::DiskStorage,
};

use super::*;

/// A journal written by the first format 1 release. It was limited to two flush marks, so two were pruned.
const FORMAT_1: &[u8] = include_bytes!("format_1/journal.larder");

#[tokio::test]
async fn original_format_1_journal_is_readable_and_writable() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(path_in(dir.path()), FORMAT_1).unwrap();
    let tags: Tags = Tag::new(7).into_iter().collect();
    let full = Value::from("x").with_content_type("text/plain").with_tags(tags);
    let replica = Holder::CopyFor("n2".into());
    let mut expected = vec![
        record("put", 11),
        record("put", 12),
        Record::new(id("deleted", 13), Change::Delete),
        record("plain", 15).held_as(replica.clone()),
        Record::new(id("full", 10), Change::Put(full))
            .with_ttl(Some(Duration::from_secs(60)))
            .with_idempotency_key("once")
            .held_as(replica),
    ];
    for record in &mut expected {
        record.written_ms = 1_750_000_000_000;
    }
    for run in 0..2 {
        let journal = open(DiskStorage::new(path_in(dir.path()))).await.unwrap();
        expected.sort_by(|one, other| one.id.cmp(&other.id));
        let mut found = all_records(&journal).await;
        found.sort_by(|one, other| one.id.cmp(&other.id));
        assert_eq!(found, expected, "run {run}");
        let marks = marks(&journal).await;
        let mut marks: Vec<_> = marks.into_iter().map(|mark| (mark.place, mark.version)).collect();
        marks.sort();
        let settled = [("settled1", 1), ("settled4", 4), ("refused", 14)];
        let mut settled = settled.map(|(key, number)| (group_key(key), version(number)));
        settled.sort();
        assert_eq!(marks, settled);
        assert_eq!(
            (journal.horizon(), journal.horizon_of("users")),
            (version(3), version(1)),
            "the old release had one horizon for all groups"
        );
        let letters = journal.dead_letters(0, 10).await.unwrap();
        assert_eq!(letters.len(), 1);
        assert_eq!((&letters[0].record.id, &*letters[0].reason), (&id("refused", 14), "no such table"));
        assert_eq!(journal.clock_floor(), HybridTime::from_bits(100));
        assert_eq!(journal.members().unwrap(), [Arc::<str>::from("n1"), Arc::from("n2")]);
        assert_eq!(journal.unchecked_groups(), [("users".into(), version(15).reading())].into());
        // New records must coexist with the old ones.
        if run == 0 {
            let new = Record { written_ms: 1_750_000_000_000, ..record("new", 16) };
            journal.append(new.clone()).await.unwrap();
            expected.push(new);
        }
        journal.close().await;
    }
    let journal = open(DiskStorage::new(path_in(dir.path()))).await.unwrap();
    journal.settle(vec![Mark::new(group_key("put"), version(12))]).await.unwrap();
    assert_eq!(ids(&journal).await.len(), expected.len() - 2);
}

#[tokio::test]
async fn record_with_many_tags_joins_an_old_journal_and_keeps_their_fingerprints() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(path_in(dir.path()), FORMAT_1).unwrap();
    let value =
        Value::from("x").with_tag_list(TagList::from_names((0..TagList::LEN_MAX).map(usize::to_be_bytes)).unwrap());
    let journal = open(DiskStorage::new(path_in(dir.path()))).await.unwrap();
    let old_ids = ids(&journal).await;
    journal.append(Record::new(id("many", 16), Change::Put(value.clone()))).await.unwrap();
    journal.close().await;

    let journal = open(DiskStorage::new(path_in(dir.path()))).await.unwrap();
    let found = all_records(&journal).await.into_iter().find(|record| record.id == id("many", 16)).unwrap();
    let Change::Put(found) = found.change else { panic!("expected a put") };
    let bits = |value: &Value| value.tag_list().iter().map(|tag| (tag.number(), tag.fingerprint())).collect::<Vec<_>>();
    assert_eq!(bits(&found), bits(&value));
    journal.settle(vec![Mark::new(group_key("many"), version(16))]).await.unwrap();
    assert_eq!(ids(&journal).await, old_ids);
}
