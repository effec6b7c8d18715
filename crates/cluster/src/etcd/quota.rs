//! [`EtcdQuotaWatch`]: notices when etcd has reached its quota, after which it grants no lease and stores no key.
//!
//! By default etcd keeps all history, so every lock adds to its size. Larder never compacts that history, because other
//! users of the same etcd may need it.

use std::{sync::Arc, time::Duration};

use larder_core::Error;
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tonic::{Code, Status};

use super::{
    EtcdConfig,
    client::EtcdClient,
    compare_revision, op,
    proto::{PutRequest, TxnRequest, compare::TargetUnion::CreateRevision, request_op::Request},
};

/// Replaces etcd's own message, which names neither the cause nor the cure.
pub(super) const ETCD_FULL: &str = "etcd has reached its quota (database space exceeded): set \
    --auto-compaction-retention, then compact, defragment and disarm its alarm";

/// How often etcd is asked. Each question is a small entry in etcd's log, though not in its history.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The timeout of one question.
const PROBE_TIME_MAX: Duration = Duration::from_secs(2);

/// Asks etcd regularly whether it is full. A registered node writes nothing, so it would not notice otherwise.
pub struct EtcdQuotaWatch {
    client: Arc<EtcdClient>,
    is_full: watch::Receiver<bool>,
    _task: JoinSet<()>,
}

impl EtcdQuotaWatch {
    /// Starts asking, until the result is dropped. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if an endpoint is not a valid URL or a TLS file cannot be read.
    pub fn start(config: EtcdConfig, seed: u64) -> Result<Self, Error> {
        let probe = write_that_never_applies(format!("{}quota", config.prefix).into_bytes());
        let client = Arc::new(EtcdClient::new(config, seed, PROBE_TIME_MAX)?);
        let (answers, is_full) = watch::channel(false);
        let mut task = JoinSet::new();
        task.spawn(keep_asking(client.clone(), probe, answers));
        Ok(Self { client, is_full, _task: task })
    }

    /// Returns whether etcd was full when it last answered.
    #[must_use]
    pub fn is_full(&self) -> bool {
        *self.is_full.borrow()
    }

    /// Changes to the user of `config`, and reads its TLS files again.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the present ones, if they are unusable.
    pub fn set_credentials(&self, config: EtcdConfig) -> Result<(), Error> {
        self.client.set_credentials(config)
    }
}

async fn keep_asking(client: Arc<EtcdClient>, probe: TxnRequest, answers: watch::Sender<bool>) {
    loop {
        let was_full = *answers.borrow();
        let is_full = match client.txn(probe.clone()).await {
            Ok(_) => false,
            Err(status) if is_quota_error(&status) => true,
            // The membership and the locks report an etcd that is unavailable.
            Err(_) => was_full,
        };
        if is_full && !was_full {
            tracing::error!("{ETCD_FULL}");
        }
        answers.send_replace(is_full);
        sleep(PROBE_INTERVAL).await;
    }
}

/// A full etcd refuses any transaction with a put, before it looks at the condition. Unlike etcd's list of alarms, this
/// needs no permission beyond Larder's prefix.
fn write_that_never_applies(key: Vec<u8>) -> TxnRequest {
    let compare = vec![compare_revision(&key, CreateRevision(-1))];
    let put = PutRequest { key, value: Vec::new(), lease: 0 };
    TxnRequest { compare, success: vec![op(Request::RequestPut(put))], failure: Vec::new() }
}

/// etcd uses the same code when it has too many requests, so only the text tells the two apart.
pub(super) fn is_quota_error(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().contains("database space exceeded")
}
