//! [`RuleStamp`]: what a page records of the rules under which it was stored.
//!
//! A node with other rules has to tell whether they might have forbidden the page. It can check the lifetime against the
//! page's own headers. But nothing in a page shows whether its request had, say, a cookie that now causes a bypass. So
//! the stamp lists the *safeguards* that were in force, which are the settings that keep a page impersonal and purgeable.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::header::COOKIE;

use super::conditions::RuleConditions;
use crate::layer::entry::KeyInput;

/// The length of a safeguard's hash. Only the operator chooses what is hashed.
const SAFEGUARD_LEN: usize = 4;

/// The safeguard that a page has the tags from the headers of WordPress, Drupal and Magento.
pub(super) const CMS_TAGS: &str = "purge_from";

/// The safeguard that all cookies were removed from a page's request.
pub(super) const NO_COOKIES: &str = "ignore all cookies";

#[derive(Clone, PartialEq, Debug)]
pub(in crate::layer) struct RuleStamp {
    /// A hash of the safeguards and the settings for lifetimes. Releases must agree on it to share their pages.
    pub(in crate::layer) id: u64,
    /// The hashes of the safeguards, in order. An earlier release has recorded none.
    pub(in crate::layer) safeguards: Option<Bytes>,
}

impl RuleStamp {
    pub(super) fn new(id: u64, safeguards: Safeguards) -> Self {
        Self { id, safeguards: Some(safeguards.0.into_iter().flatten().collect()) }
    }

    pub(in crate::layer) fn promises_cms_tags(&self) -> bool {
        let mut wanted = Safeguards::default();
        wanted.add_if(true, CMS_TAGS);
        self.has_all_safeguards_of(&Self::new(self.id, wanted))
    }

    /// Returns whether a setting has kept every cookie from the page's request.
    pub(in crate::layer) fn rules_out_cookies(&self) -> bool {
        let mut sufficient = Safeguards::default();
        sufficient.add_if(true, NO_COOKIES);
        sufficient.add_bypass(&RuleConditions { cookies: vec!["*".into()], ..RuleConditions::default() });
        sufficient.add_bypass(&RuleConditions { headers: vec![(COOKIE, "*".into())], ..RuleConditions::default() });
        let own = self.safeguards.as_deref().unwrap_or_default().as_chunks::<SAFEGUARD_LEN>().0;
        own.iter().any(|safeguard| sufficient.0.contains(safeguard))
    }

    pub(in crate::layer) fn has_all_safeguards_of(&self, other: &Self) -> bool {
        let (Some(own), Some(other)) = (&self.safeguards, &other.safeguards) else { return false };
        let [own, other] = [own, other].map(|hashes| hashes.as_chunks::<SAFEGUARD_LEN>().0);
        other.iter().all(|safeguard| own.binary_search(safeguard).is_ok())
    }
}

#[derive(Clone, Default, Debug)]
pub(super) struct Safeguards(BTreeSet<[u8; SAFEGUARD_LEN]>);

impl Safeguards {
    pub(super) fn id(&self) -> u64 {
        let mut input = KeyInput::new();
        input.add_set(&self.0);
        input.hash().prefix()
    }

    /// Adds one safeguard for each of a setting's `values`, so that removing one of them retires no page.
    pub(super) fn add_each(&mut self, setting: &str, values: impl IntoIterator<Item: AsRef<[u8]>>) {
        for value in values {
            let mut input = KeyInput::new();
            input.add(setting.as_bytes());
            input.add(value.as_ref());
            self.0.insert((input.hash().prefix() as u32).to_be_bytes());
        }
    }

    pub(super) fn add_bypass(&mut self, conditions: &RuleConditions) {
        self.add_each("bypass", conditions.stamps_by_client().into_iter().map(u64::to_le_bytes));
    }

    pub(super) fn add_if(&mut self, is_in_force: bool, name: &str) {
        self.add_each(name, is_in_force.then_some(""));
    }
}
