//! A node's metrics in the program's own metrics system.

use std::{collections::BTreeMap, sync::atomic::AtomicU64};

use metrics::{Counter, Gauge, Histogram, KeyName, Metadata, Recorder, SharedString, Unit};

use super::*;

/// A series as the text format names it, with its labels sorted.
type Series = (String, Vec<String>);

/// Keeps each series' cell, with whether it is a counter's.
#[derive(Default)]
struct MemoryRecorder(Mutex<BTreeMap<Series, (bool, Arc<AtomicU64>)>>);

impl MemoryRecorder {
    fn cell(&self, key: &metrics::Key, is_counter: bool) -> Arc<AtomicU64> {
        let mut labels: Vec<_> = key.labels().map(|label| format!("{}={:?}", label.key(), label.value())).collect();
        labels.sort();
        self.0.lock().unwrap().entry((key.name().into(), labels)).or_insert((is_counter, Arc::default())).1.clone()
    }
}

impl Recorder for MemoryRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &metrics::Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.cell(key, true))
    }

    fn register_gauge(&self, key: &metrics::Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.cell(key, false))
    }

    fn register_histogram(&self, _: &metrics::Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

fn parse_sample(line: &str) -> (Series, f64) {
    let (series, value) = line.rsplit_once(' ').unwrap();
    let (name, labels) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
    let mut labels: Vec<_> = labels.split_terminator(',').map(str::to_owned).collect();
    labels.sort();
    ((name.into(), labels), value.parse().unwrap())
}

#[tokio::test(start_paused = true)]
async fn recorder_gets_the_series_of_the_text_without_those_of_the_process() {
    let (nodes, recorder) = (start::<2>().await, MemoryRecorder::default());
    let load = async |key| {
        sleep(SECOND / 4).await;
        Ok::<_, Error>(Some(key))
    };
    let groups = nodes.each_ref().map(|node| node.typed_group::<u32, u32>("g").load(load).open().unwrap());
    for keys in [0..10, 5..20] {
        groups[0].get_many(keys).await;
        metrics::with_local_recorder(&recorder, || nodes[0].record_metrics());
    }
    let text = nodes[0].metrics_text_without_process();
    assert!(!text.contains("process_") && nodes[0].metrics_text().strip_prefix(&text).unwrap().contains("process_"));

    let cells = recorder.0.into_inner().unwrap();
    let read = |(series, (is_counter, cell)): (Series, (bool, Arc<AtomicU64>))| {
        assert_eq!(is_counter, ["_total", "_count", "_bucket"].iter().any(|end| series.0.ends_with(end)), "{series:?}");
        let bits = cell.load(Ordering::Relaxed);
        (series, if is_counter { bits as f64 } else { f64::from_bits(bits) })
    };
    let recorded: BTreeMap<_, _> = cells.into_iter().map(read).collect();
    assert_eq!(recorded, text.lines().filter(|line| !line.starts_with('#')).map(parse_sample).collect());
    assert!(text.contains("larder_gets_total{group=\"g\"} 25\n"));
}
