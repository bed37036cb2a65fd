use serde_json::json;
use tokio::net::TcpListener;

use super::*;
use crate::engine::Container;
use crate::fixture::{Agent, container, instance_id, labelled};

/// Returns the containers that wait for a follower, and forgets them.
fn take_woken(shared: &Shared) -> Vec<String> {
    shared.mailboxes.lock().clear();
    shared.unfollowed.lock().drain(..).sorted().collect()
}

/// Returns the running container, with its port published as `port`.
fn published_at(port: u16) -> Container {
    let mut running = container("running");
    let bindings = running.network.ports.get_mut("80/tcp").unwrap();
    bindings.as_mut().unwrap()[0].port = port.to_string();
    running
}

#[tokio::test]
async fn container_gets_one_follower_for_all_its_events() {
    let agent = Agent::start().await;
    for id in ["a", "b", "a"] {
        agent.shared.post(id, Notice::from_event("start", ""));
    }
    assert_eq!(take_woken(&agent.shared), ["a", "b"]);
}

#[tokio::test]
async fn podman_is_recognised_by_its_version() {
    let mut agent = Agent::start().await;
    for (name, expected) in [("Podman Engine", EngineKind::Podman), ("Engine", EngineKind::Docker)]
    {
        let engine = async {
            agent.engine.answer(200, &[json!({"Components": [{"Name": name}]})]).await;
            agent.engine.answer(200, &[]).await
        };
        let (connected, path) = tokio::join!(agent.shared.connect(), engine);
        assert_eq!(connected.unwrap().kind, expected);
        assert_eq!(path, "/events");
    }
}

#[tokio::test]
async fn events_of_containers_and_their_networks_wake_followers() {
    let mut agent = Agent::start().await;
    let lines = [
        json!({"Type": "container", "Action": "start", "Actor": {"ID": "started"}}),
        json!({"Type": "container", "Action": "exec_die", "Actor": {"ID": "checked"}}),
        json!({
            "Type": "network",
            "Action": "connect",
            "Actor": {"ID": "net", "Attributes": {"container": "connected"}},
        }),
        json!({"Type": "network", "Action": "create", "Actor": {"ID": "net"}}),
        json!({"Type": "image", "Action": "pull", "Actor": {"ID": "image"}}),
    ];
    let (events, _) =
        tokio::join!(agent.shared.engine.lines("/events"), agent.engine.answer(200, &lines));
    let connection = Connection { events: events.unwrap(), kind: EngineKind::Docker };

    let Err(error) = Box::pin(agent.shared.follow(connection)).await;

    assert_eq!(error.to_string(), "it has closed the connection");
    assert_eq!(take_woken(&agent.shared), ["connected", "started"]);
}

#[tokio::test(start_paused = true)]
async fn list_wakes_changed_and_missing_containers_and_every_30_seconds_all() {
    let mut agent = Agent::start().await;
    agent.register(&container("running")).await;
    let shared = &agent.shared;
    let engine = &mut agent.engine;
    // Answers the next list, and returns the containers that it wakes. The registered container
    // `c1` is in no list.
    let mut woken_by = async |state_of_b: &str| {
        let list = [json!([
            {"Id": "a", "State": "running"},
            {"Id": "b", "State": state_of_b},
            {"Id": "old", "State": "exited"},
        ])];
        assert_eq!(engine.answer(200, &list).await, "/containers/json?all=1");
        // Let the agent process the list, but do not wait until it requests the next.
        sleep(PODMAN_INTERVAL / 10).await;
        take_woken(shared)
    };

    let play_engine = async {
        // Podman is listed every second. The first list is a full scan, as is the 31st.
        assert_eq!(woken_by("running").await, ["a", "b", "c1"]);
        for _ in 1..30 {
            assert_eq!(woken_by("running").await, ["c1"]);
        }
        assert_eq!(woken_by("running").await, ["a", "b", "c1"]);
        assert_eq!(woken_by("stopping").await, ["b", "c1"]);
    };
    let states = Mutex::default();
    tokio::select! {
        () = play_engine => {}
        ended = shared.list_periodically(&states, EngineKind::Podman) => panic!("{ended:?}"),
    }
}

#[tokio::test]
async fn open_port_stands_in_for_the_engine() {
    let agent = Agent::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = listener.local_addr().unwrap();
    agent.register(&published_at(target.port())).await;

    agent.shared.probe(&instance_id()).await;

    let output = format!("The container engine is away, and {target} accepts connections");
    assert_eq!(agent.instances(), [format!("n1:c:80 passing: {output}")]);
}

#[tokio::test(start_paused = true)]
async fn closed_port_is_critical_after_a_second_attempt_but_not_drained() {
    let agent = Agent::start().await;
    // A socket that is bound but does not listen keeps other tests from getting the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let target = socket.local_addr().unwrap();
    agent.register(&published_at(target.port())).await;
    let start = clock::now();

    agent.shared.probe(&instance_id()).await;

    // The second attempt follows after half of `PROBE_INTERVAL`.
    assert!(start.elapsed() >= Duration::from_secs(1));
    let output = format!("The container engine is away, and {target} does not accept connections");
    assert_eq!(agent.instances(), [format!("n1:c:80 critical: {output}")]);
}

#[tokio::test]
async fn udp_port_is_not_probed() {
    let agent = Agent::start().await;
    agent.register(&labelled("SERVICE_TAGS", "udp")).await;
    let before = agent.instances();

    agent.shared.probe(&instance_id()).await;

    assert_eq!(agent.instances(), before);
}
