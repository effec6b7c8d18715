//! Completes a JSON document that a release with other fields has written, from the value that the origin holds.
//!
//! That release could not set a field that it does not know, so the field should keep the origin's data. A field that
//! this release always writes is unknown to the other if the document lacks it. Any other absent field may be unknown,
//! or may have been removed on purpose, and then the document can't be completed.

use serde_json::Value as Json;

use super::json_loss::{Path, describe, paths_with};

/// Adds the fields of `stored` that the release of `written` does not know. `again` is `written` as this release would
/// write it.
///
/// # Errors
///
/// Names a part of `stored` that may be unknown to that release, and that can't be added.
pub(super) fn complete(written: &mut Json, again: &Json, stored: &Json) -> Result<(), String> {
    complete_at(written, again, stored, &mut Vec::new())
}

fn complete_at<'a>(written: &mut Json, again: &Json, stored: &'a Json, path: &mut Path<'a>) -> Result<(), String> {
    match (written, stored) {
        (Json::Object(written), Json::Object(stored)) => {
            for (name, stored) in stored {
                path.push(Some(name));
                match (written.get_mut(name), again.get(name)) {
                    (Some(written), again) => complete_at(written, again.unwrap_or(&Json::Null), stored, path)?,
                    (None, Some(default)) if default == stored => {}
                    (None, Some(_)) => drop(written.insert(name.clone(), stored.clone())),
                    (None, None) => return Err(describe(path)),
                }
                path.pop();
            }
            Ok(())
        }
        // A tuple has gained an element.
        (Json::Array(written), _) if again.as_array().is_some_and(|again| again.len() > written.len()) => {
            Err(describe(path))
        }
        // Elements may have moved, so none can be completed from another.
        (written @ Json::Array(_), Json::Array(_)) => check_elements(written, stored, path),
        _ => Ok(()),
    }
}

/// Fails if the elements of `stored` have data in a field that the elements of `written` lack.
fn check_elements(written: &Json, stored: &Json, path: &Path<'_>) -> Result<(), String> {
    let known = paths_with(written, |_| true);
    let objects = paths_with(written, Json::is_object);
    let filled = paths_with(stored, |json| !json.is_null());
    let is_in_written_object = |field: &&Path<'_>| match field.split_last() {
        Some((Some(_), parent)) => objects.contains(parent),
        _ => false,
    };
    match filled.difference(&known).find(is_in_written_object) {
        Some(field) => Err(describe(&[&path[..], field].concat())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn completed(mut written: Json, again: &Json, stored: &Json) -> Result<Json, String> {
        complete(&mut written, again, stored).map(|()| written)
    }

    #[test]
    fn unknown_fields_keep_the_stored_data_and_known_ones_do_not() {
        let written = json!({ "note": null, "maker": { "name": "new" } });
        let again = json!({ "note": null, "maker": { "name": "new", "land": null }, "stock": 0 });
        let stored = json!({ "note": "old", "maker": { "name": "old", "land": "NZ" }, "stock": 3 });
        let expected = json!({ "note": null, "maker": { "name": "new", "land": "NZ" }, "stock": 3 });
        assert_eq!(completed(written, &again, &stored), Ok(expected));
    }

    #[test]
    fn field_that_may_have_been_removed_on_purpose_is_named() {
        let written = json!({ "maker": {} });
        let stored = json!({ "maker": { "land": "NZ" } });
        assert_eq!(completed(written.clone(), &written, &stored), Err("the field \"maker.land\"".into()));
    }

    #[test]
    fn list_is_replaced_unless_its_elements_have_data_in_an_unknown_field() {
        let written = json!({ "lines": [{ "count": 1, "box": null }] });
        let again = json!({ "lines": [{ "count": 1, "box": null, "note": null }] });
        let stored = |note: Json| json!({ "lines": [{ "count": 2, "box": { "size": 1 }, "note": note }] });
        assert_eq!(completed(written.clone(), &again, &stored(Json::Null)), Ok(written.clone()));
        assert_eq!(completed(written, &again, &stored(json!("a"))), Err("the field \"lines.note\"".into()));
        let emptied = json!({ "lines": [] });
        assert_eq!(completed(emptied.clone(), &emptied, &stored(json!("a"))), Ok(emptied));
    }
}
