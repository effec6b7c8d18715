//! An origin that asks for a pause, as with HTTP's `Retry-After`.

use larder_core::{Store, Update, UpdateError};
use parking_lot::Mutex;

use crate::*;

const PATIENCE: Duration = Duration::from_secs(10);
const ANSWER_TIME: Duration = Duration::from_millis(200);
const REFUSAL_TIME: Duration = Duration::from_millis(5);

/// Accepts `limit` requests in any second, and answers the others by asking for `pause`.
#[derive(Default)]
struct LimitedOrigin {
    limit: usize,
    pause: Duration,
    batch_len_max: usize,
    reads_back: bool,
    accepted: Mutex<Vec<Instant>>,
    refused: Mutex<Vec<Instant>>,
}

impl LimitedOrigin {
    fn new(limit: usize) -> Self {
        Self { limit, pause: SECOND, batch_len_max: 1, ..Self::default() }
    }

    async fn request(&self) -> Result<(), Error> {
        let recent = self.accepted.lock().iter().filter(|at| at.elapsed() < SECOND).count();
        if recent < self.limit {
            self.accepted.lock().push(Instant::now());
            sleep(ANSWER_TIME).await;
            return Ok(());
        }
        self.refused.lock().push(Instant::now());
        sleep(REFUSAL_TIME).await;
        Err(Error::origin("too many requests").leave_origin_alone(self.pause))
    }

    fn assert_no_request_in_a_pause(&self) {
        let (accepted, refused) = (self.accepted.lock(), self.refused.lock());
        for began in refused.iter().map(|at| *at + REFUSAL_TIME) {
            let is_in_pause = |at: &Instant| began < *at && *at < began + self.pause;
            assert!(!accepted.iter().chain(&*refused).any(is_in_pause));
        }
    }
}

impl Loader for LimitedOrigin {
    fn load(&self, _: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async { Ok(self.request().await.map(|()| Loaded::nothing())?) })
    }

    fn batch_len_max(&self) -> usize {
        self.batch_len_max
    }

    fn load_many(&self, keys: Vec<LoadRequest>) -> BoxFuture<'_, Result<Vec<Result<Loaded, LoadError>>, LoadError>> {
        Box::pin(async move {
            self.request().await?;
            Ok(keys.iter().map(|_| Ok(Loaded::nothing())).collect())
        })
    }
}

impl Store for LimitedOrigin {
    fn update(&self, _: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async { self.request().await.map_err(|error| UpdateError::Unreached(error.into())) })
    }

    fn reads_back(&self) -> bool {
        self.reads_back
    }
}

async fn start(nodes: usize, origin_concurrency: usize, origin: LimitedOrigin) -> (Cluster, Arc<LimitedOrigin>) {
    let origin = Arc::new(origin);
    let config = GroupConfig { origin_concurrency, ..GroupConfig::default() };
    (Cluster::of(nodes).write_through_to(origin.clone()).config(&config).start().await, origin)
}

async fn get_each(cluster: &Cluster, keys: &[String]) -> Vec<Error> {
    let results = join_all(keys.iter().map(|key| cluster.groups[0].get(key, PATIENCE))).await;
    results.into_iter().filter_map(Result::err).collect()
}

/// The largest burst has enough refusals for an outage, and refuses each key often enough for a backoff.
#[tokio::test(start_paused = true)]
async fn gets_wait_out_every_pause_that_ends_before_their_deadline() {
    for (limit, concurrency, count) in [(5, 2, 20), (5, 32, 30), (30, 200, 200)] {
        let (cluster, origin) = start(1, concurrency, LimitedOrigin::new(limit)).await;
        let errors = get_each(&cluster, &numbered_keys(count)).await;
        assert!(errors.is_empty(), "{} of {count}: {}", errors.len(), errors[0]);
        assert_eq!(origin.accepted.lock().len(), count);
        origin.assert_no_request_in_a_pause();
    }
}

#[tokio::test(start_paused = true)]
async fn gets_through_another_node_wait_at_the_owner() {
    let (cluster, origin) = start(3, 2, LimitedOrigin::new(5)).await;
    let keys = cluster.keys_owned_by(1, 25);
    let errors = get_each(&cluster, &keys).await;
    assert!(errors.is_empty(), "{}", errors[0]);
    assert_eq!(origin.accepted.lock().len(), 25);
    origin.assert_no_request_in_a_pause();
}

#[tokio::test(start_paused = true)]
async fn batches_wait_out_pauses() {
    for batch_len_max in [1, 4] {
        let (cluster, origin) = start(1, 2, LimitedOrigin { batch_len_max, ..LimitedOrigin::new(2) }).await;
        for answer in cluster.groups[0].get_many(&numbered_keys(10 * batch_len_max), PATIENCE).await.unwrap() {
            answer.unwrap();
        }
        origin.assert_no_request_in_a_pause();
    }
}

#[tokio::test(start_paused = true)]
async fn writes_and_the_reads_for_their_conditions_wait_out_pauses() {
    for (condition, requests) in [(Condition::Always, 12), (Condition::IfAbsent, 24)] {
        let (cluster, origin) = start(1, 2, LimitedOrigin::new(5)).await;
        let put = |key| cluster.groups[0].put(key, "v".into(), None, condition, PATIENCE);
        for result in join_all(numbered_keys(12).into_iter().map(put)).await {
            result.unwrap();
        }
        assert_eq!(origin.accepted.lock().len(), requests);
        origin.assert_no_request_in_a_pause();
    }
}

#[tokio::test(start_paused = true)]
async fn refused_read_after_a_write_begins_a_pause() {
    let (cluster, origin) = start(1, 2, LimitedOrigin { reads_back: true, ..LimitedOrigin::new(1) }).await;
    cluster.groups[0].put("k", "v".into(), None, Condition::Always, PATIENCE).await.unwrap();
    sleep(REFUSAL_TIME).await;
    cluster.groups[0].get("k", PATIENCE).await.unwrap();
    assert_eq!(origin.refused.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn request_fails_at_once_if_the_pause_outlasts_its_deadline() {
    let (cluster, origin) = start(1, 2, LimitedOrigin { pause: 2 * PATIENCE, ..LimitedOrigin::new(0) }).await;
    let began = Instant::now();
    let mut errors = get_each(&cluster, &numbered_keys(10)).await;
    errors.push(cluster.groups[0].put("k", "v".into(), None, Condition::Always, PATIENCE).await.unwrap_err());
    assert_eq!((errors.len(), origin.refused.lock().len()), (11, 2));
    assert!(errors.iter().all(|error| error.is_origin() && error.retry_after() > Some(PATIENCE)), "{errors:?}");
    assert!(began.elapsed() < ANSWER_TIME);
}

#[tokio::test(start_paused = true)]
async fn origin_that_refuses_everything_gets_one_request_after_each_pause() {
    for (pause, pauses) in [(SECOND, 9), (Duration::ZERO, 40)] {
        let (cluster, origin) = start(1, 32, LimitedOrigin { pause, ..LimitedOrigin::new(0) }).await;
        assert_eq!(get_each(&cluster, &numbered_keys(100)).await.len(), 100);
        let later_requests = origin.refused.lock().len() - 32;
        assert!((pauses - 2..=pauses).contains(&later_requests), "{later_requests} with pauses of {pause:?}");
    }
}
