//! [`ClientList`]: the open connections, for `CLIENT LIST`.

use std::{collections::BTreeMap, fmt, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;

/// What a connection has last shown of itself. No text has a space.
pub(crate) struct ClientRow {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    pub(crate) db: usize,
    pub(crate) protocol: u8,
    /// The numbers of channels, patterns and sharded channels.
    pub(crate) subscriptions: [usize; 3],
    pub(crate) last_command: &'static str,
    pub(crate) active_at: Instant,
    connected_at: Instant,
}

#[derive(Default)]
pub(crate) struct ClientList(Mutex<BTreeMap<u64, Arc<Mutex<ClientRow>>>>);

impl ClientList {
    pub(crate) fn add(&self, id: u64, address: String) -> Arc<Mutex<ClientRow>> {
        let now = Instant::now();
        let row = ClientRow {
            id,
            address,
            name: String::new(),
            library: String::new(),
            library_version: String::new(),
            db: 0,
            protocol: 2,
            subscriptions: [0; 3],
            last_command: "NULL",
            active_at: now,
            connected_at: now,
        };
        self.0.lock().entry(id).or_insert_with(|| Arc::new(Mutex::new(row))).clone()
    }

    pub(crate) fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    pub(crate) fn lines(&self, is_wanted: impl Fn(&ClientRow) -> bool) -> String {
        let rows = Vec::from_iter(self.0.lock().values().cloned());
        rows.iter().map(|row| row.lock()).filter(|row| is_wanted(row)).map(|row| row.to_string()).collect()
    }
}

impl ClientRow {
    pub(crate) fn is_subscriber(&self) -> bool {
        self.subscriptions != [0; 3]
    }
}

/// Clients parse the fields about buffers too, so those are there as zeros.
impl fmt::Display for ClientRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, address, name, library, library_version, db, protocol, last_command, .. } = self;
        let [age, idle] = [self.connected_at, self.active_at].map(|at| at.elapsed().as_secs());
        let [sub, psub, ssub] = self.subscriptions;
        let flags = if self.is_subscriber() { 'P' } else { 'N' };
        writeln!(
            f,
            "id={id} addr={address} name={name} age={age} idle={idle} flags={flags} db={db} sub={sub} psub={psub} \
             ssub={ssub} multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0 tot-mem=0 cmd={last_command} \
             user=default resp={protocol} lib-name={library} lib-ver={library_version}"
        )
    }
}
