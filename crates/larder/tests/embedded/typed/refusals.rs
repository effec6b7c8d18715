//! Writers that report a rejected change, inside the error types that programs really use.

use anyhow::Context;
use larder::{
    LoadError, UpdateError,
    origin::{behind::Behind, journal::JournalConfig},
};
use larder_testkit::log::LogCapture;

use super::*;

const REASON: &str = "the email is taken";

#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("saving the user")]
    Described(#[source] UpdateError),
    #[error(transparent)]
    Transparent(UpdateError),
}

const WRAPPERS: [fn(UpdateError) -> LoadError; 6] = [
    |error| error.into(),
    |error| anyhow::Error::from(error).into(),
    |error| Err::<(), _>(error).context("saving the user").unwrap_err().into(),
    |error| SaveError::Described(error).into(),
    |error| SaveError::Transparent(error).into(),
    |error| anyhow::Error::from(SaveError::Transparent(error)).into(),
];

/// Like the error of a database driver, the refusal has a source of its own.
fn refusal_of_a_later_step() -> UpdateError {
    let rejection = anyhow::anyhow!(REASON).context("inserting the row");
    UpdateError::Unknown(UpdateError::Refused(rejection.into()).into())
}

/// Opens a group whose keys all have the value 0, and whose writer always fails.
fn open_failing(node: &Node, name: &str, fail: impl Fn() -> LoadError + Send + Sync + 'static) -> GroupOf<u32, u32> {
    let builder = node.typed_group(name).load(async |_| Ok::<_, Error>(Some(0)));
    builder.write_through(move |_, _| std::future::ready(Err(fail()))).open().unwrap()
}

#[tokio::test(start_paused = true)]
async fn refusal_is_found_in_any_wrapper_and_leaves_the_value_cached() {
    let nodes = start::<2>().await;
    for (index, wrap) in WRAPPERS.into_iter().enumerate() {
        let open = |node| open_failing(node, &format!("g{index}"), move || wrap(UpdateError::refused(REASON)));
        for group in nodes.each_ref().map(open) {
            group.get(1).await.unwrap();
            let error = group.put(1, &1).await.unwrap_err();
            let text = format!("{error:#}");
            assert!(error.is_origin() && text.ends_with(REASON), "wrapper {index}: {error:?}");
            assert_eq!(group.peek(1).await.unwrap(), Some(0), "wrapper {index}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn drivers_error_keeps_its_causes_and_its_verdict_in_any_wrapper() {
    let nodes = start::<2>().await;
    for (index, wrap) in WRAPPERS.into_iter().enumerate() {
        for is_refused in [true, false] {
            let convert = if is_refused { UpdateError::refused_by } else { UpdateError::unreached_by };
            let fail = move || wrap(convert(anyhow::anyhow!(REASON).context("23505").context("db error")));
            for group in nodes.each_ref().map(|node| open_failing(node, &format!("g{index}-{is_refused}"), fail)) {
                let error = group.put(1, &1).await.unwrap_err();
                assert_eq!((error.kind(), error.is_refused()), (ErrorKind::Origin, is_refused), "{group:?}");
                assert!(format!("{error:#}").ends_with(&format!("db error: 23505: {REASON}")), "{error:?}");
                assert!(!error.message().contains(REASON), "clients must not see the causes: {error}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_stays_unknown_in_any_wrapper() {
    let [node] = start().await;
    for (index, wrap) in WRAPPERS.into_iter().enumerate() {
        let silent = open_failing(&node, &format!("a{index}"), move || wrap(UpdateError::unknown("no response")));
        let half_done = open_failing(&node, &format!("b{index}"), move || wrap(refusal_of_a_later_step()));
        let plainly_refused = move || wrap(UpdateError::Unknown(UpdateError::refused(REASON).into()));
        let plain = open_failing(&node, &format!("c{index}"), plainly_refused);
        for group in [silent, half_done, plain] {
            assert_eq!(group.put(1, &1).await.unwrap_err().kind(), ErrorKind::Indeterminate, "{group:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn update_after_an_unknown_outcome_waits_without_flooding_the_origin() {
    let ([node], loads) = (start().await, Calls::default());
    let load = async |loads: Calls, _: u32| {
        loads.make(Duration::ZERO).await;
        Ok::<_, Error>(Some(0_u32))
    };
    let save = async |_, value| if value == Some(13) { Err(LoadError::from("no response")) } else { Ok(()) };
    let counts: GroupOf<u32, u32> =
        node.typed_group("counts").load_with(loads.clone(), load).write_through(save).open().unwrap();
    counts.put(1, &13).await.unwrap_err();
    assert_eq!(counts.update(1, |old| Some(old? + 1)).await.unwrap(), Some(1));
    assert!(loads.total() <= 20, "{} loads", loads.total());
}

/// The outer writer may have changed its own table before it made that put.
#[tokio::test(start_paused = true)]
async fn refusal_of_a_writers_own_put_is_not_taken_for_a_refusal_of_its_change() {
    let inner_errors: [fn() -> LoadError; 4] = [
        || UpdateError::refused_by(anyhow::anyhow!(REASON).context("db error")).into(),
        || WRAPPERS[2](UpdateError::refused(REASON)),
        || WRAPPERS[2](refusal_of_a_later_step()),
        || refusal_of_a_later_step().into(),
    ];
    for inner_error in inner_errors {
        let [node] = start().await;
        let inner = open_failing(&node, "inner", inner_error);
        let outer = node.typed_group::<u32, u32>("outer").load(async |_| Ok::<_, Error>(Some(0)));
        let outer = outer.write_through_with(inner, async |inner, key, _| anyhow::Ok(inner.put(key, &1).await?));
        assert_eq!(outer.open().unwrap().put(1, &1).await.unwrap_err().kind(), ErrorKind::Indeterminate);
    }
}

#[tokio::test(start_paused = true)]
async fn log_names_the_cure_when_a_writer_keeps_failing() {
    let ([node], log) = (start().await, LogCapture::start());
    let refusing = open_failing(&node, "refusing", || WRAPPERS[1](UpdateError::refused(REASON)));
    let explicit = open_failing(&node, "explicit", || UpdateError::unknown("no response").into());
    let failing = open_failing(&node, "failing", || REASON.into());
    for key in 10..20 {
        failing.put(key, &1).await.unwrap_err();
        sleep(3_600 * SECOND).await;
    }
    for key in 0..10 {
        explicit.put(key, &1).await.unwrap_err();
        refusing.put(key, &1).await.unwrap_err();
        failing.put(key, &1).await.unwrap_err();
        assert_eq!(log.count("UpdateError::refused"), usize::from(key >= 2), "after key {key}");
    }
}

/// Runs in real time, because the journal has threads of its own.
#[tokio::test]
async fn wrapped_refusal_of_a_flush_becomes_a_dead_letter() {
    let dir = tempfile::tempdir().unwrap();
    let behind = Behind::open(dir.path(), JournalConfig::default(), larder::setup::SystemClock).await.unwrap();
    let node = TestCluster::new().start_node(Node::builder().journal(behind.clone())).await.unwrap();
    let refuse = async |_, _| Err(anyhow::Error::from(UpdateError::refused(REASON)));
    let users = node.typed_group::<u32, u32>("users").load(async |_| Ok::<_, Error>(Some(0)));
    let users = users.write_behind(refuse, Duration::from_millis(1)).open().unwrap();
    users.put(1, &1).await.unwrap();
    wait_until(|| users.group().core().record_stats().unwrap().dead_letters == 1).await;
    behind.close().await;
}
