//! The journals of a cluster that writes behind.

use larder_core::{
    behind::{Holder, Record},
    testing::fake_records::FakeRecords,
};

use super::Cluster;

impl Cluster {
    /// Returns the records of a key in a node's journal.
    #[must_use]
    pub fn records(&self, index: usize, key: &str) -> Vec<Record> {
        let records = self.disks[index].all_records().into_iter();
        records.filter(|record| record.id.place.key.as_bytes() == key.as_bytes()).collect()
    }

    /// Returns the node and the role of each record of `key`.
    #[must_use]
    pub fn holders(&self, key: &str) -> Vec<(usize, Holder)> {
        let records_at = |index| self.records(index, key).into_iter().map(move |record| (index, record.holder));
        (0..self.disks.len()).flat_map(records_at).collect()
    }

    /// Returns the role of a replica of this node's records.
    #[must_use]
    pub fn replica_for(&self, index: usize) -> Holder {
        Holder::CopyFor(self.nodes[index].name().clone())
    }

    /// Returns the node and the key of each dead letter.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<(usize, String)> {
        let mut letters = Vec::new();
        for (index, disk) in self.disks.iter().enumerate() {
            for (record, _) in disk.dead_letters() {
                letters.push((index, String::from_utf8_lossy(record.id.place.key.as_bytes()).into_owned()));
            }
        }
        letters
    }

    /// Returns the journals as the next run of each node finds them.
    #[must_use]
    pub fn restarted_disks(&self) -> Vec<FakeRecords> {
        self.disks.iter().map(FakeRecords::restarted).collect()
    }

    /// Lets these nodes flush their records to the table.
    pub async fn flush(&self, indexes: &[usize]) {
        for index in indexes {
            self.disks[*index].flush().await.expect("the flush succeeds");
        }
    }
}
