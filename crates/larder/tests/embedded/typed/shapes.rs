//! Which changes of a type make a group with a loader load its values again.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    num::NonZeroU32,
};

use larder::{
    LoadError,
    encoding::{Encoding, Json, Postcard, Shape},
    untyped::Value,
};
use serde::{Deserializer, de::DeserializeOwned};
use serde_json::json;

use super::*;

trait Row: Serialize + DeserializeOwned + Send + 'static {}

impl<V: Serialize + DeserializeOwned + Send + 'static> Row for V {}

/// Opens a group in which key `n` has the row `n % rows.len()`.
fn open<V: Row>(node: &Node, encoding: impl Encoding<V>, rows: &[serde_json::Value], loads: &Calls) -> GroupOf<u32, V> {
    let load = async |(rows, loads): (Vec<serde_json::Value>, Calls), key: u32| {
        loads.make(Duration::ZERO).await;
        serde_json::from_value(rows[key as usize % rows.len()].clone()).map(Some)
    };
    node.typed_group("rows").encoding(encoding).load_with((rows.to_vec(), loads.clone()), load).open().unwrap()
}

/// Returns for each row whether a release with the type `N` loads it again, after one with `O` has cached it.
async fn reloads_with<O: Row, N: Row>(
    encoding: impl Encoding<O> + Encoding<N> + Copy,
    rows: &[serde_json::Value],
) -> Vec<bool> {
    let (cluster, loads) = (TestCluster::new(), Calls::default());
    let [a] = cluster.start_nodes().await.unwrap();
    let keys = 0..rows.len() as u32;
    let olds = open::<O>(&a, encoding, rows, &Calls::default());
    for key in keys.clone() {
        olds.get(key).await.unwrap();
    }
    let [b] = cluster.start_nodes().await.unwrap();
    let news = open::<N>(&b, encoding, rows, &loads);
    sleep(5 * SECOND).await;
    a.shutdown().await;
    let mut reloads = Vec::new();
    for key in keys {
        let before = loads.total();
        for _ in 0..3 {
            news.get(key).await.unwrap().unwrap();
        }
        assert!(loads.total() - before <= 1, "a release keeps its own values");
        reloads.push(loads.total() > before);
    }
    reloads
}

async fn is_reloaded<O: Row, N: Row>(row: serde_json::Value) -> bool {
    reloads_with::<O, N>(Json, &[row]).await[0]
}

#[derive(Serialize, Deserialize)]
struct Old {
    cents: u32,
}

/// Its JSON does not show that the old release lacks the field.
#[derive(Serialize, Deserialize)]
struct New {
    cents: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    brand: Option<String>,
}

fn item() -> serde_json::Value {
    json!({ "cents": 5, "brand": "Acme" })
}

/// Asserts that a new field inside `$outer` is noticed, and that the same type again is not reloaded.
macro_rules! assert_notices_field {
    ($outer:ident, $row:expr) => {
        assert!(is_reloaded::<$outer<Old>, $outer<New>>($row).await, "{} gains a field", stringify!($outer));
        assert!(is_reloaded::<$outer<New>, $outer<Old>>($row).await, "{} loses a field", stringify!($outer));
        assert!(!is_reloaded::<$outer<New>, $outer<New>>($row).await, "{} stays the same", stringify!($outer));
    };
}

#[tokio::test(start_paused = true)]
async fn new_field_is_noticed_at_any_depth() {
    type Nested<T> = Option<Vec<BTreeMap<IpAddr, Box<T>>>>;
    type Pair<T> = (IpAddr, T);
    #[derive(Serialize, Deserialize)]
    enum Variants<T> {
        Unit,
        First { item: Old },
        Second { item: T },
    }
    #[derive(Serialize, Deserialize)]
    struct Tree<T> {
        children: Vec<Tree<T>>,
        item: Option<T>,
    }
    #[derive(Serialize, Deserialize)]
    struct TwoTrees<T> {
        first: Option<Tree<u8>>,
        second: Option<Tree<T>>,
    }
    assert_notices_field!(TwoTrees, json!({}));
    assert_notices_field!(Box, item());
    assert_notices_field!(Nested, json!([{ "::1": item() }]));
    assert_notices_field!(Pair, json!(["::1", item()]));
    assert_notices_field!(Variants, json!({ "Second": { "item": item() } }));
    assert_notices_field!(Tree, json!({ "children": [{ "children": [], "item": item() }] }));
}

#[tokio::test(start_paused = true)]
async fn new_field_is_noticed_behind_types_that_validate_or_forgive_their_input() {
    fn parse_or_panic<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
        String::deserialize(from).inspect(|text| assert!(text.contains('@'), "only real values are decoded"))
    }
    fn or_none<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u8>, D::Error> {
        Ok(u8::deserialize(from).ok())
    }
    #[derive(Serialize, Deserialize)]
    struct Checked<T> {
        id: NonZeroU32,
        #[serde(deserialize_with = "parse_or_panic")]
        email: String,
        #[serde(deserialize_with = "or_none")]
        age: Option<u8>,
        item: T,
    }
    assert_notices_field!(Checked, json!({ "id": 1, "email": "a@b", "age": 3, "item": item() }));
}

#[tokio::test(start_paused = true)]
async fn new_field_is_noticed_in_what_serde_buffers() {
    #[derive(Serialize, Deserialize)]
    struct Flattened<T> {
        #[serde(flatten)]
        item: T,
    }
    #[derive(Serialize, Deserialize)]
    struct BesideFlattened<T> {
        items: Vec<T>,
        #[serde(flatten)]
        rest: HashMap<String, u8>,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged<T> {
        Item(Box<T>),
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind", content = "content")]
    enum Adjacent<T> {
        Item(T),
    }
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged<T> {
        Number(u8),
        Item(T),
    }
    assert_notices_field!(Flattened, item());
    assert_notices_field!(BesideFlattened, json!({ "items": [item()], "other": 1 }));
    assert_notices_field!(Tagged, json!({ "kind": "Item", "cents": 5, "brand": "Acme" }));
    assert_notices_field!(Adjacent, json!({ "kind": "Item", "content": item() }));
    assert_notices_field!(Untagged, item());
}

#[tokio::test(start_paused = true)]
async fn unchanged_variant_does_not_vouch_for_a_changed_one_with_the_same_fields() {
    mod old {
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(tag = "kind")]
        pub(super) enum Payment {
            Cash { cents: u32 },
            Card { cents: u32 },
        }
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Payment {
        Cash { cents: u32 },
        Card { cents: u32, brand: Option<String> },
    }
    let rows = ["Cash", "Card"].map(|kind| json!({ "kind": kind, "cents": 5 }));
    assert_eq!(reloads_with::<old::Payment, Payment>(Json, &rows).await, [false, true]);
}

#[tokio::test(start_paused = true)]
async fn renamed_field_and_new_variant_are_changes_but_a_renamed_type_is_not() {
    #[derive(Serialize, Deserialize)]
    struct RenamedField {
        #[serde(rename = "price", default)]
        cents: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct RenamedType {
        #[serde(rename = "cents")]
        price: u32,
    }
    #[derive(Serialize, Deserialize)]
    enum Few {
        Open,
    }
    #[derive(Serialize, Deserialize)]
    enum More {
        Open,
        Closed,
    }
    assert!(is_reloaded::<Old, RenamedField>(item()).await);
    assert!(is_reloaded::<Few, More>(json!("Open")).await);
    assert!(!is_reloaded::<Old, RenamedType>(item()).await);
}

#[tokio::test(start_paused = true)]
async fn postcard_never_misreads_bytes_that_fit_another_type() {
    #[derive(Serialize, Deserialize)]
    struct Size {
        width: u8,
        height: u8,
    }
    #[derive(Serialize, Deserialize)]
    struct Swapped {
        height: u8,
        width: u8,
    }
    #[derive(Serialize, Deserialize)]
    enum Light {
        Red,
        Green,
    }
    #[derive(Serialize, Deserialize)]
    enum Inserted {
        Red,
        Amber,
        Green,
    }
    let size = [json!({ "width": 1, "height": 2 })];
    assert_eq!(reloads_with::<Size, Swapped>(Postcard, &size).await, [true]);
    assert_eq!(reloads_with::<Size, Size>(Postcard, &size).await, [false]);
    assert_eq!(reloads_with::<(u8, u32), (u8, i32)>(Postcard, &[json!([1, 2])]).await, [true]);
    let lights = [json!([1, "Red"]), json!([1, "Green"])];
    assert_eq!(reloads_with::<(u8, Light), (u8, Inserted)>(Postcard, &lights).await, [false, true]);
}

#[tokio::test(start_paused = true)]
async fn own_encoding_notices_a_larger_type_or_what_its_shape_says() {
    #[derive(Clone, Copy)]
    struct Plain;
    impl<V: Row> Encoding<V> for Plain {
        fn encode(&self, value: &V) -> Result<Value, LoadError> {
            Ok(Value::new(serde_json::to_vec(value)?))
        }
        fn decode(&self, value: &Value) -> Result<V, LoadError> {
            Json.decode(value)
        }
    }
    #[derive(Clone, Copy)]
    struct Described;
    impl<V: Row> Encoding<V> for Described {
        fn encode(&self, value: &V) -> Result<Value, LoadError> {
            Plain.encode(value)
        }
        fn decode(&self, value: &Value) -> Result<V, LoadError> {
            Plain.decode(value)
        }
        fn shape(&self) -> Shape<V> {
            Shape::from_serde(true)
        }
    }
    assert_eq!(reloads_with::<Old, New>(Plain, &[item()]).await, [true]);
    assert_eq!(reloads_with::<New, New>(Plain, &[item()]).await, [false]);
    assert_eq!(reloads_with::<Vec<Old>, Vec<New>>(Described, &[json!([item()])]).await, [true]);
}

#[tokio::test(start_paused = true)]
async fn hit_encodes_nothing() {
    static ENCODINGS: AtomicUsize = AtomicUsize::new(0);
    #[derive(Deserialize)]
    struct Counted(u8);
    impl Serialize for Counted {
        fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            ENCODINGS.fetch_add(1, Ordering::Relaxed);
            self.0.serialize(to)
        }
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Counts { counts: HashMap<String, Counted> },
    }
    async fn encodings_in_hits<V: Row>(rows: &[serde_json::Value]) -> usize {
        let [node] = start().await;
        let group = open::<V>(&node, Json, rows, &Calls::default());
        for key in 0..20 {
            group.group().get(key.to_string()).await.unwrap();
        }
        let before = ENCODINGS.load(Ordering::Relaxed);
        assert!(group.get_many(0..20).await.into_iter().all(|(_, row)| row.unwrap().is_some()));
        ENCODINGS.load(Ordering::Relaxed) - before
    }
    assert_eq!(encodings_in_hits::<Counted>(&[json!(1)]).await, 0);
    let rows = ["a", "b", "c"].map(|name| json!({ "kind": "Counts", "counts": { name: 1 } }));
    assert_eq!(encodings_in_hits::<Tagged>(&rows).await, 1, "only the first value of an outline is verified");
}

/// Pins the marks, because a change makes all programs load their values again.
#[tokio::test(start_paused = true)]
async fn only_nodes_see_the_shape() {
    for (version, seen, sent) in [
        (0, "application/json", "application/json;larder-shape=8e6d66c3363058b9"),
        (12, "application/json; larder-schema=12", "application/json; larder-schema=12;larder-shape=8e6d66c3363058b9"),
    ] {
        let [node] = start().await;
        let builder = node.typed_group::<u32, Old>("rows").schema_version(version);
        let rows = builder.load(async |cents| Ok::<_, Error>(Some(Old { cents }))).open().unwrap();
        let value = rows.group().get("5").await.unwrap().unwrap();
        assert_eq!((&value[..], value.content_type()), (&br#"{"cents":5}"#[..], Some(seen)));
        assert_eq!(value.marked_content_type(), Some(sent));
    }
}
