//! Fully assembled in-process daemons that communicate over gRPC.

use std::{future::pending, time::Duration};

use larder::core::{peer::Condition, stats::Protocol};
use larder_server::{
    assemble::{Listeners, build_daemon},
    config::Settings,
};
use larder_testkit::daemon::FREE_PORTS;
use tokio::{sync::oneshot, task::JoinHandle};

#[tokio::test]
async fn assembled_daemons_serve_each_other_over_grpc_and_stop() {
    let ports = Settings::parse(FREE_PORTS, &[]).unwrap();
    let (mut listeners, mut members) = (Vec::new(), Vec::new());
    for name in ["a", "b"] {
        let bound = Listeners::open(&ports).await.unwrap();
        let address = bound.addresses().unwrap().peers.expect("a listener for peers");
        members.push(format!("{name}={address}"));
        listeners.push(bound);
    }
    let mut groups = Vec::new();
    let mut running: Vec<(oneshot::Sender<()>, JoinHandle<usize>)> = Vec::new();
    for (name, listeners) in ["a", "b"].into_iter().zip(listeners) {
        let text = format!(
            "{FREE_PORTS}name = '{name}'\n[cluster]\ndiscovery = 'static'\nmembers = {members:?}\n[groups.plain]"
        );
        let config = Settings::parse(&text, &[]).unwrap();
        let daemon = build_daemon(&config, listeners, true, |loader| loader, pending()).await.unwrap().unwrap();
        groups.push(daemon.node().core().group("plain").unwrap());
        let (stop, stopped) = oneshot::channel();
        let shutdown = async { drop(stopped.await) };
        running.push((stop, tokio::spawn(daemon.run(shutdown))));
    }
    for number in 0..20 {
        let key = format!("key {number}");
        let timeout = Duration::from_secs(10);
        let value = larder::untyped::Value::from(format!("value {number}"));
        groups[0].put(&key, value.clone(), None, Condition::Always, timeout).await.unwrap();
        for group in &groups {
            assert_eq!(group.get(&key, timeout).await.unwrap().value, Some(value.clone()));
        }
    }
    let peer_requests = |index: usize| groups[index].stats().server_requests.of(Protocol::Grpc).sum();
    assert!(peer_requests(0) > 0 && peer_requests(1) > 0, "each owns some of them");
    for (stop, daemon) in running {
        stop.send(()).unwrap();
        assert_eq!(daemon.await.unwrap(), 0);
    }
}
