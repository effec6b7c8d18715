//! [`CatalogCheck`]: notices a migration, and has the queries that it may concern analysed again.

use std::collections::{HashMap, HashSet};

use futures_util::{TryFutureExt, future::try_join};

use super::subscribers::Subscribers;
use crate::postgres::{
    follow::{
        FollowError,
        analysis::{Needs, merge_needs},
        server::{DirectConnection, check_settings},
    },
    watch::{CatalogWatch, Fingerprint, Fingerprinter},
};

pub(super) struct CatalogCheck<'feed> {
    direct: &'feed DirectConnection,
    fingerprinter: Fingerprinter,
    /// Covers the queries of all subscribers.
    watch: CatalogWatch,
    /// That of `watch` at the last check, unless the subscribers have changed since.
    fingerprint: Option<Fingerprint>,
    /// What the subscribers need of each table's rows.
    pub(super) needs: Needs,
}

impl<'feed> CatalogCheck<'feed> {
    pub(super) async fn new(direct: &'feed DirectConnection) -> Result<Self, FollowError> {
        let fingerprinter = Fingerprinter::with_publication(direct.client()).await?;
        Ok(Self { direct, fingerprinter, watch: CatalogWatch::default(), fingerprint: None, needs: Needs::new() })
    }

    /// [Updates](Subscribers::update) the subscribers, and checks the catalog and the server's settings. Returns whether the
    /// subscribers or the catalog have changed.
    pub(super) async fn run(&mut self, subscribers: &mut Subscribers) -> Result<bool, FollowError> {
        if subscribers.update() {
            self.fingerprint = None;
            self.watch = CatalogWatch::union(subscribers.active.iter().map(|it| &*it.analysis.watch));
            self.needs = merge_needs(subscribers.active.iter().map(|subscriber| &subscriber.query.needs));
        }
        if subscribers.active.iter().any(|subscriber| subscriber.analysis.server.id != self.direct.server.id) {
            return Err(FollowError::Moved);
        }
        let client = self.direct.client();
        let ((), fingerprint) =
            try_join(check_settings(client), self.fingerprinter.take(client, &self.watch).err_into()).await?;
        if self.fingerprint.as_ref() == Some(&fingerprint) {
            return Ok(false);
        }
        let mut fingerprints = HashMap::new();
        let checked = subscribers.active.iter().filter(|it| !it.is_outdated);
        for watch in HashSet::<_>::from_iter(checked.map(|it| it.analysis.watch.clone())) {
            fingerprints.insert(watch.clone(), self.fingerprinter.take(client, &watch).await?);
        }
        subscribers.analyse_again(|it| fingerprints.get(&it.analysis.watch) != Some(&it.analysis.fingerprint));
        self.fingerprint = Some(fingerprint);
        Ok(true)
    }
}
