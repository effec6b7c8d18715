use std::collections::BTreeMap;

use super::*;

#[test]
fn tree_and_its_patched_copy_agree_with_a_map_while_it_grows_and_empties() {
    let mut rng = fastrand::Rng::with_seed(1);
    let (mut tree, mut copy, mut model) = (ItemTree::default(), ItemTree::default(), BTreeMap::<Bytes, Bytes>::new());
    for round in 0..150 {
        let old = tree.clone();
        for _ in 0..rng.usize(..100) {
            let mut name = Bytes::from(rng.u16(..4_000).to_string());
            if round < 60 && rng.u8(..10) > 0 {
                let value = Bytes::from(vec![rng.u8(..); [0, 9, 90, 900, 3_000][rng.usize(..5)]]);
                tree.set(&name, Some(&value));
                model.insert(name.clone(), value);
            } else {
                name = model.range(name.clone()..).chain(&model).next().map_or(name, |(name, _)| name.clone());
                tree.set(&name, None);
                model.remove(&name);
            }
            assert_eq!(tree.get(&name).as_ref(), model.get(&name));
        }
        let name = Bytes::from(rng.u16(..4_000).to_string());
        let (rank, mut items) = (tree.partition_point(&|other| *other < name), Vec::new());
        tree.collect(rank..rank + 50, &mut items);
        assert!(items.iter().map(|(name, value)| (name, value)).eq(model.range(name..).take(50)), "round {round}");

        let mut bytes = Vec::new();
        model.iter().for_each(|(name, value)| put_item(&mut bytes, name, value));
        copy = copy.patched(&tree.patch_from(&old, usize::MAX).unwrap()).unwrap();
        for tree in [&tree, &copy, &ItemTree::parse(&bytes).unwrap()] {
            assert!(tree.encode() == bytes, "round {round}");
            assert_eq!((tree.count(), tree.encoded_len()), (model.len(), bytes.len()));
            assert!((bytes.len()..bytes.len() * 3 / 2 + LEAF_LEN_MAX).contains(&tree.memory_len()), "round {round}");
        }
    }
    assert_eq!(tree.count(), 0);
}

#[test]
fn only_whole_items_with_ascending_names_are_a_tree() {
    let encode = |names: [&str; 2]| {
        let mut bytes = Vec::new();
        names.iter().for_each(|name| put_item(&mut bytes, name.as_bytes(), b"v"));
        bytes
    };
    assert_eq!(
        [["", "a"], ["a", "a"], ["b", "a"]].map(|names| ItemTree::parse(&encode(names)).is_some()),
        [true, false, false]
    );
    assert!(ItemTree::parse(&encode(["a", "b"])[..19]).is_none());
}
