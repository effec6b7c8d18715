//! Requests to the group `g` of one node.

use std::{ops::Range, time::Duration};

use larder_core::{Answer, Error, Value, Version, peer::Condition};
use tokio::task::JoinHandle;

use super::{Cluster, FAILOVER_TIME, TIMEOUT};

/// A get that runs in its own task.
pub type GetTask = JoinHandle<Result<Answer, Error>>;

/// A put that runs in its own task.
pub type PutTask = JoinHandle<Result<Option<Version>, Error>>;

/// Returns the value of an answer, which must have one.
#[must_use]
#[track_caller]
pub fn text(answer: &Answer) -> &str {
    std::str::from_utf8(answer.value.as_ref().expect("the key has a value")).expect("the value is text")
}

impl Cluster {
    /// Gets a key through a node.
    pub async fn get(&self, index: usize, key: &str) -> Result<Answer, Error> {
        self.groups[index].get(key, TIMEOUT).await
    }

    /// Puts a value through a node.
    pub async fn put(&self, index: usize, key: &str, value: &str) -> Result<Option<Version>, Error> {
        self.groups[index].put(key, Value::from(value.to_owned()), None, Condition::Always, TIMEOUT).await
    }

    /// Deletes a key through a node.
    pub async fn delete(&self, index: usize, key: &str) -> Result<(), Error> {
        self.groups[index].delete(key, Condition::Always, TIMEOUT).await.map(drop)
    }

    /// Returns the value that a node has for a key. The get must succeed, and may wait for a takeover.
    pub async fn read(&self, index: usize, key: &str) -> Option<String> {
        let answer = self.groups[index].get(key, FAILOVER_TIME).await;
        let answer = answer.unwrap_or_else(|error| panic!("the get of {key} at {index} failed: {error}"));
        answer.value.is_some().then(|| text(&answer).to_owned())
    }

    /// Asserts that each node in `indexes` returns `value` for `key`.
    pub async fn assert_read(&self, indexes: Range<usize>, key: &str, value: &str) {
        for index in indexes {
            let answer = self.get(index, key).await;
            let answer = answer.unwrap_or_else(|error| panic!("the get of {key} at {index} failed: {error}"));
            assert_eq!(answer.value.is_some().then(|| text(&answer)), Some(value), "{key} at {index}");
        }
    }

    /// Runs a get in a separate task.
    pub fn spawn_get(&self, index: usize, key: &str) -> GetTask {
        let group = self.groups[index].clone();
        let key = key.to_owned();
        tokio::spawn(async move { group.get(key, TIMEOUT).await })
    }

    /// Runs a put in a separate task.
    pub fn spawn_put(&self, index: usize, key: &str, value: &'static str) -> PutTask {
        self.spawn_put_if(index, key, value, Condition::Always, TIMEOUT)
    }

    /// Runs a conditional put in a separate task.
    pub fn spawn_put_if(
        &self,
        index: usize,
        key: &str,
        value: &'static str,
        condition: Condition,
        timeout: Duration,
    ) -> PutTask {
        let group = self.groups[index].clone();
        let key = key.to_owned();
        tokio::spawn(async move { group.put(key, Value::from(value), None, condition, timeout).await })
    }
}
