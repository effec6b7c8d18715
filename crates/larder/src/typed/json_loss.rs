//! Finds the parts of a JSON document that are lost in decoding, by encoding the value again and comparing the two.
//!
//! This is necessary because serde does not report ignored fields, especially in flattened structs and tagged enums.

use std::collections::BTreeSet;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value as Json, json};

/// A missing field is tested for being read under another name, and each test decodes the document. The tests of a
/// document may decode this many bytes, or be [`PROBES_MIN`] if that is more. Further fields count as lost.
const PROBED_LEN_MAX: usize = 16 << 20;
const PROBES_MIN: usize = 64;

/// The field names that lead to a part of a document. `None` stands for all elements of an array.
pub(super) type Path<'a> = Vec<Option<&'a str>>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Difference<'a> {
    Changed(Path<'a>),
    Missing(Path<'a>),
}

/// Names a part of `encoded` that is missing from `decoded` or has another value there.
pub(super) fn find<V: Serialize + DeserializeOwned>(encoded: &[u8], decoded: &V) -> Option<String> {
    let everything = || Some(describe(&[]));
    let Ok(kept) = serde_json::to_vec(decoded) else { return everything() };
    if kept == encoded {
        return None;
    }
    let (Ok(document), Ok(kept)) = (parse(encoded), parse(&kept)) else { return everything() };
    // A part that is written differently each time, such as a nonce, can't be compared.
    let Ok(again) = serde_json::to_vec(decoded).and_then(|again| parse(&again)) else { return everything() };
    let varying = differences(&again, &kept);
    let comparable = |mut json: Json| {
        for difference in &varying {
            let (Difference::Changed(path) | Difference::Missing(path)) = difference;
            fields_at(&mut json, path).into_iter().for_each(|field| *field = Json::Null);
        }
        sorted(json)
    };
    let (written, kept) = (comparable(document.clone()), comparable(kept));
    let mut probes_left = PROBES_MIN.max(PROBED_LEN_MAX / encoded.len());
    differences(&written, &kept).iter().find_map(|difference| match difference {
        Difference::Missing(path) if is_read::<V>(&document, path, &mut probes_left) => None,
        Difference::Missing(path) | Difference::Changed(path) => Some(describe(path)),
    })
}

/// Returns whether `again` has a field that `encoded` lacks, if both are JSON documents.
pub(super) fn has_added_field(encoded: &[u8], again: &[u8]) -> bool {
    let (Ok(encoded), Ok(again)) = (parse(encoded), parse(again)) else { return false };
    !paths_with(&again, |_| true).is_subset(&paths_with(&encoded, |_| true))
}

/// Returns the paths at which `document` has a part that `is_wanted`.
pub(super) fn paths_with(document: &Json, is_wanted: fn(&Json) -> bool) -> BTreeSet<Path<'_>> {
    let mut found = BTreeSet::new();
    let mut parts = vec![(document, Path::new())];
    while let Some((json, path)) = parts.pop() {
        let below = |step| [&path[..], &[step]].concat();
        match json {
            Json::Object(fields) => parts.extend(fields.iter().map(|(name, it)| (it, below(Some(name.as_str()))))),
            Json::Array(elements) => parts.extend(elements.iter().map(|element| (element, below(None)))),
            _ => {}
        }
        if is_wanted(json) {
            found.insert(path);
        }
    }
    found
}

fn parse(encoded: &[u8]) -> serde_json::Result<Json> {
    serde_json::from_slice(encoded)
}

fn differences<'a>(written: &'a Json, kept: &Json) -> BTreeSet<Difference<'a>> {
    let mut found = BTreeSet::new();
    compare(written, kept, &mut Vec::new(), &mut found);
    found
}

/// Sorts all arrays and objects, because sets and maps are written in any order.
fn sorted(mut json: Json) -> Json {
    fn sort(json: &mut Json) {
        match json {
            Json::Array(elements) => {
                elements.iter_mut().for_each(sort);
                elements.sort_by_cached_key(Json::to_string);
            }
            Json::Object(fields) => {
                fields.values_mut().for_each(sort);
                fields.sort_keys();
            }
            _ => {}
        }
    }
    sort(&mut json);
    json
}

fn compare<'a>(written: &'a Json, kept: &Json, path: &mut Path<'a>, found: &mut BTreeSet<Difference<'a>>) {
    match (written, kept) {
        (Json::Object(written), Json::Object(kept)) => {
            for (name, written) in written {
                path.push(Some(name));
                match kept.get(name) {
                    Some(kept) => compare(written, kept, path, found),
                    None => drop(found.insert(Difference::Missing(path.clone()))),
                }
                path.pop();
            }
        }
        (Json::Array(written), Json::Array(kept)) if written.len() == kept.len() => {
            path.push(None);
            written.iter().zip(kept).for_each(|(written, kept)| compare(written, kept, path, found));
            path.pop();
        }
        // An integer may have become a float.
        (Json::Number(written), Json::Number(kept)) if kept.to_string() == format!("{written}.0") => {}
        _ if written == kept => {}
        // A set may have been joined into a string.
        (Json::String(written), Json::String(kept)) if sorted_bytes(written) == sorted_bytes(kept) => {}
        _ => drop(found.insert(Difference::Changed(path.clone()))),
    }
}

fn sorted_bytes(text: &str) -> Vec<u8> {
    let mut bytes = text.as_bytes().to_vec();
    bytes.sort_unstable();
    bytes
}

/// Returns whether `V` reads each field at `path`, although it does not write it: as an alias, or with
/// `skip_serializing_if`. It does if it fails on a value there that fits no ordinary type.
fn is_read<V: DeserializeOwned>(document: &Json, path: &[Option<&str>], probes_left: &mut usize) -> bool {
    let decodes = |json: &Json| serde_json::from_str::<V>(&json.to_string()).is_ok();
    let count = fields_at(&mut document.clone(), path).len();
    let Some(left) = probes_left.checked_sub(count) else { return false };
    *probes_left = left;
    let fails_if_spoiled = |index: usize| {
        let mut spoiled = document.clone();
        *fields_at(&mut spoiled, path).swap_remove(index) = json!([[{ "": [null] }], "", 0.5, false]);
        !decodes(&spoiled)
    };
    // Parsing has rounded any number beyond 64 bits, and then every probe fails.
    decodes(document) && (0..count).all(fails_if_spoiled)
}

fn fields_at<'a>(json: &'a mut Json, path: &[Option<&str>]) -> Vec<&'a mut Json> {
    match path.split_first() {
        None => vec![json],
        Some((Some(name), rest)) => json.get_mut(name).map_or(Vec::new(), |field| fields_at(field, rest)),
        Some((None, rest)) => json.as_array_mut().into_iter().flatten().flat_map(|it| fields_at(it, rest)).collect(),
    }
}

pub(super) fn describe(path: &[Option<&str>]) -> String {
    let names: Vec<&str> = path.iter().flatten().copied().collect();
    if names.is_empty() { "a part of the value".to_owned() } else { format!("the field {:?}", names.join(".")) }
}
