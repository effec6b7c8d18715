//! Tests that a value reads back exactly as it was put, or else that the put fails with a reason.

use std::{
    collections::{HashMap, HashSet},
    fmt::Debug,
};

use larder::encoding::{Encoding, Json, Postcard};
use proptest::{
    prelude::*,
    strategy::ValueTree,
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};

use super::*;

/// Compares by bits, so that NaN equals itself and the two zeros differ.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Float(f64);

impl PartialEq for Float {
    fn eq(&self, other: &Self) -> bool {
        self.0.to_bits() == other.0.to_bits()
    }
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Shape {
    Empty,
    Measured(Option<Float>, f32),
    Named {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name: Option<String>,
        count: u128,
    },
    Sets(Vec<HashSet<i64>>, HashMap<String, u8>),
    Tagged(Tagged),
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Circle { radius: Float },
}

impl Shape {
    fn fits_json(&self) -> bool {
        match self {
            Self::Measured(Some(float), _) | Self::Tagged(Tagged::Circle { radius: float }) => float.0.is_finite(),
            _ => true,
        }
    }

    fn fits_postcard(&self) -> bool {
        !matches!(self, Self::Named { name: None, .. } | Self::Tagged(_))
    }
}

fn shapes() -> impl Strategy<Value = Vec<Shape>> {
    let float = || prop::num::f64::ANY.prop_map(Float);
    let shape = prop_oneof![
        Just(Shape::Empty),
        (prop::option::of(float()), any::<f32>()).prop_map(|(long, short)| Shape::Measured(long, short)),
        any::<(Option<String>, u128)>().prop_map(|(name, count)| Shape::Named { name, count }),
        (
            prop::collection::vec(prop::collection::hash_set(any::<i64>(), 0..4), 0..4),
            prop::collection::hash_map(".?", any::<u8>(), 0..4)
        )
            .prop_map(|(sets, map)| Shape::Sets(sets, map)),
        float().prop_map(|radius| Shape::Tagged(Tagged::Circle { radius })),
    ];
    prop::collection::vec(shape, 0..4)
}

async fn assert_round_trips(encoding: impl Encoding<Vec<Shape>>, fits: fn(&Shape) -> bool) {
    let [node] = start().await;
    let group = node.typed_group::<u32, Vec<Shape>>("shapes").encoding(encoding).open().unwrap();
    let mut runner = TestRunner::new_with_rng(Config::default(), TestRng::deterministic_rng(RngAlgorithm::default()));
    for key in 0..1_000 {
        let value = shapes().new_tree(&mut runner).unwrap().current();
        let put = group.put(key, &value).await.map_err(|error| error.kind());
        let is_kept = value.iter().all(fits);
        assert_eq!(put, if is_kept { Ok(()) } else { Err(ErrorKind::Invalid) }, "{value:?}");
        assert_eq!(group.get(key).await.unwrap(), is_kept.then_some(value));
    }
}

#[tokio::test(start_paused = true)]
async fn json_returns_what_was_put_or_refuses_it() {
    assert_round_trips(Json, Shape::fits_json).await;
}

#[tokio::test(start_paused = true)]
async fn postcard_returns_what_was_put_or_refuses_it() {
    assert_round_trips(Postcard, Shape::fits_postcard).await;
}

#[tokio::test(start_paused = true)]
async fn refused_put_names_the_cause() {
    #[derive(Serialize, Deserialize)]
    struct Forgetful {
        #[serde(skip_deserializing)]
        note: u8,
    }
    let [node] = start().await;
    let floats = node.typed_group::<u32, Option<f64>>("floats").open().unwrap();
    assert!(floats.put(1, &Some(f64::INFINITY)).await.unwrap_err().message().contains("JSON has no inf"));
    assert!(floats.put(1, &Some(f64::NAN)).await.unwrap_err().message().contains("JSON has no NaN"));
    let notes = node.typed_group::<u32, Forgetful>("notes").open().unwrap();
    assert!(notes.put(1, &Forgetful { note: 1 }).await.unwrap_err().message().contains("the field \"note\""));
}

#[test]
fn json_names_what_a_type_would_lose() {
    #[derive(Serialize, Deserialize)]
    struct Known {
        #[serde(alias = "old", default, skip_serializing_if = "Option::is_none")]
        name: Option<String>,
        #[serde(default)]
        parts: Vec<Part>,
        #[serde(default)]
        large: u128,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Part {
        Plain {
            #[serde(alias = "width")]
            size: f64,
        },
        Bare {},
        #[serde(other)]
        Unknown,
    }
    for (json, lost) in [
        (r#"{"name":null}"#, None),
        (r#"{"old":"Ada","parts":[{"kind":"Plain","size":1}]}"#, None),
        (&format!(r#"{{"parts":[{}]}}"#, [r#"{"kind":"Plain","width":1}"#; 200].join(",")), None),
        (r#"{"email":null}"#, Some("email")),
        (r#"{"parts":[{"kind":"Plain","size":1.5,"unit":"m"}]}"#, Some("parts.unit")),
        (r#"{"parts":[{"kind":"Plain","size":1.5},{"kind":"Bare","size":1.5}]}"#, Some("parts.size")),
        (r#"{"large":99999999999999999999,"email":1}"#, Some("email")),
        (r#"{"parts":[{"kind":"Round"}]}"#, Some("parts.kind")),
    ] {
        let encoded = json.to_owned().into();
        let decoded: Known = Json.decode(&encoded).unwrap();
        assert_eq!(Json.lost_in_decoding(&encoded, &decoded), lost.map(|path| format!("the field {path:?}")), "{json}");
    }
}

#[tokio::test(start_paused = true)]
async fn value_that_is_written_differently_each_time_is_accepted() {
    static NONCE: AtomicUsize = AtomicUsize::new(0);
    #[derive(Serialize, Deserialize)]
    struct Sealed(#[serde(serialize_with = "with_nonce")] usize, u8);
    fn with_nonce<S: serde::Serializer>(_: &usize, to: S) -> Result<S::Ok, S::Error> {
        (1_usize << (NONCE.fetch_add(1, Ordering::Relaxed) * 7 % 61)).serialize(to)
    }
    let [node] = start().await;
    let builder = node.typed_group::<u32, Vec<Sealed>>("sealed").load(async |_| Ok::<_, Error>(None));
    let sealed = builder.open().unwrap();
    for key in 0..20 {
        sealed.put(key, &vec![Sealed(0, 1), Sealed(0, 2)]).await.unwrap();
        assert_eq!(sealed.update(key, |old| old).await.unwrap().unwrap().len(), 2);
    }
}
