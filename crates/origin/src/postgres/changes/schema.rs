//! [`SchemaGuard`]: notices the changes that fire no trigger, and the loss of a trigger.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio_postgres::{Error, types::Type};

use crate::{
    postgres::watch::{CatalogWatch, FeedConnection, Fingerprint, Fingerprinter},
    root_cause,
};

/// Says which of the tables `$1` have a trigger that notifies of changed rows.
const TRIGGERS: &str = "
    SELECT oid::regclass::text, EXISTS (
        SELECT FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
        WHERE tgrelid = pg_class.oid AND tgenabled IN ('O', 'A') AND tgtype & 28 <> 0 AND prosrc ILIKE '%notify%')
    FROM pg_class WHERE oid = ANY($1)";

/// For each table that has had a trigger, whether it has lost it. A restored or swapped table keeps only its name.
pub(super) type LostTriggers = Arc<Mutex<BTreeMap<String, bool>>>;

pub(super) struct SchemaGuard {
    select: Box<str>,
    lost_triggers: LostTriggers,
    known: Option<KnownSchema>,
    /// Whether a change may have gone unnoticed since the subscription began.
    has_gap: bool,
}

struct KnownSchema {
    fingerprinter: Fingerprinter,
    watch: CatalogWatch,
    fingerprint: Fingerprint,
}

impl SchemaGuard {
    pub(super) const fn new(select: Box<str>, lost_triggers: LostTriggers) -> Self {
        Self { select, lost_triggers, known: None, has_gap: false }
    }

    /// Returns whether the schema may have changed since the last call. Only a broken connection is an error, because a
    /// feed must also work for a query that can't be inspected.
    pub(super) async fn has_changed(&mut self, connection: &FeedConnection) -> Result<bool, Error> {
        let was_known = self.known.is_some();
        if let Some(KnownSchema { fingerprinter, watch, fingerprint }) = &self.known
            && fingerprinter.take(&connection.client, watch).await? == *fingerprint
        {
            return Ok(false);
        }
        let inspected = self.inspect(connection).await;
        connection.client.batch_execute("ROLLBACK").await?;
        if let Err(error) = &inspected
            && !self.has_gap
        {
            tracing::warn!(error = root_cause(error), "a change feed can't inspect its query, and keeps trying");
        }
        self.known = inspected.ok();
        let had_gap = std::mem::replace(&mut self.has_gap, self.known.is_none());
        Ok(was_known || had_gap && !self.has_gap)
    }

    async fn inspect(&self, connection: &FeedConnection) -> Result<KnownSchema, Error> {
        let client = &connection.client;
        connection.begin_inspection().await?;
        let fingerprinter = Fingerprinter::of_definitions(client).await?;
        let watch = CatalogWatch::of(client, &connection.read_tree(&self.select).await?.1, None).await?;
        let rows = client.query_typed(TRIGGERS, &[(&Vec::from_iter(&watch.relations), Type::OID_ARRAY)]).await?;
        let tables = rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?)));
        self.note_triggers(tables.collect::<Result<_, Error>>()?);
        Ok(KnownSchema { fingerprint: fingerprinter.take(client, &watch).await?, fingerprinter, watch })
    }

    fn note_triggers(&self, tables: Vec<(String, bool)>) {
        let mut lost = self.lost_triggers.lock();
        let notable = tables.into_iter().filter(|(name, has_trigger)| *has_trigger || lost.contains_key(name));
        *lost = notable.map(|(name, has_trigger)| (name, !has_trigger)).collect();
    }
}
