//! [`ClientList`]: the open connections, for `CLIENT LIST`.

use std::{collections::BTreeMap, fmt, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;

/// What a connection has last shown of itself. No text has a space.
pub(crate) struct ClientRow {
    id: u64,
    pub(crate) address: String,
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    pub(crate) db: usize,
    pub(crate) protocol: u8,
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
            last_command: "NULL",
            active_at: now,
            connected_at: now,
        };
        self.0.lock().entry(id).or_insert_with(|| Arc::new(Mutex::new(row))).clone()
    }

    pub(crate) fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    pub(crate) fn lines(&self, is_wanted: impl Fn(u64) -> bool) -> String {
        let rows = Vec::from_iter(self.0.lock().iter().filter(|(id, _)| is_wanted(**id)).map(|(_, row)| row.clone()));
        rows.iter().map(|row| row.lock().to_string()).collect()
    }
}

/// Clients parse the fields about subscriptions and buffers too, so those are there as zeros.
impl fmt::Display for ClientRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, address, name, library, library_version, db, protocol, last_command, .. } = self;
        let [age, idle] = [self.connected_at, self.active_at].map(|at| at.elapsed().as_secs());
        writeln!(
            f,
            "id={id} addr={address} name={name} age={age} idle={idle} flags=N db={db} sub=0 psub=0 ssub=0 multi=-1 qbuf=0 \
             qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0 tot-mem=0 cmd={last_command} user=default resp={protocol} \
             lib-name={library} lib-ver={library_version}"
        )
    }
}
