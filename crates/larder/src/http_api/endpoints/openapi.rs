//! The description of the client API in OpenAPI 3.1.
//!
//! The tests below check that its paths and problem types match the code. `cargo xtask suites openapi` checks the rest
//! against a daemon.

pub(crate) const DOCUMENT: &[u8] = include_bytes!("openapi.json");

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use larder_peer::http::groupcache;
    use serde_json::Value;

    use super::*;
    use crate::http_api::{ProblemKind, problem::all_kinds, route::CLIENT_ENDPOINTS};

    fn part(pointer: &str) -> Value {
        serde_json::from_slice::<Value>(DOCUMENT).unwrap().pointer(pointer).unwrap().clone()
    }

    #[test]
    fn document_has_exactly_the_routes_for_clients() {
        let paths = part("/paths");
        let described = paths.as_object().unwrap().iter().flat_map(|(path, item)| {
            let methods = item.as_object().unwrap().keys().filter(|key| *key != "parameters");
            methods.map(move |method| format!("{} {path}", method.to_uppercase()))
        });
        let endpoints = CLIENT_ENDPOINTS.iter().filter(|endpoint| !endpoint.path.starts_with(groupcache::PREFIX));
        let served = endpoints.flat_map(|it| it.methods.split(", ").map(move |method| format!("{method} {}", it.path)));
        assert_eq!(BTreeSet::from_iter(described), BTreeSet::from_iter(served));
    }

    #[test]
    fn document_has_exactly_the_problem_types() {
        let types = part("/components/schemas/ProblemType/enum");
        let described = types.as_array().unwrap().iter().map(|slug| slug.as_str().unwrap());
        assert_eq!(BTreeSet::from_iter(described), BTreeSet::from_iter(all_kinds().map(ProblemKind::slug)));
    }
}
