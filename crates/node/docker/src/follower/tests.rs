use futures_util::FutureExt as _;
use serde_json::json;
use tokio::time::{advance, timeout};

use super::*;
use crate::fixture::{Agent, container, labelled};
use crate::shared::Notice;

// Signal numbers, as events report them.
const SIGHUP: &str = "1";
const SIGTERM: &str = "15";
// The fixture's instance, as `Agent::instances` describes it.
const RUNNING: &str = "n1:c:80 passing: Container c is running";
const STOPPING: &str = "n1:c:80 critical drained: Container c is stopping";
/// Shorter than both the timeout of an inspection and the delay before a retry.
const MOMENT: Duration = Duration::from_secs(1);

/// Returns a follower that has registered the running container.
async fn follower(shared: &Shared) -> Follower<'_> {
    let mut follower = Follower::new(shared, "c1".to_owned());
    assert_eq!(follower.update(container("running")).await, None);
    follower
}

fn mailbox_with(notice: Notice<'_>) -> Arc<Mailbox> {
    let mailbox = Arc::new(Mailbox::default());
    mailbox.post(notice);
    mailbox
}

/// Runs `follower` for a moment, in which it must not end.
async fn run_briefly(follower: Follower<'_>, mailbox: Arc<Mailbox>) {
    assert!(timeout(MOMENT, Box::pin(follower.run(mailbox))).await.is_err());
}

#[test]
fn mailbox_keeps_each_signal_once() {
    assert!(!Mailbox::default().has_mail());
    let mailbox = mailbox_with(Notice::from_event("kill", SIGHUP));
    mailbox.post(Notice::from_event("kill", SIGTERM));
    mailbox.post(Notice::from_event("kill", SIGHUP));

    assert!(mailbox.has_mail());
    assert_eq!(mailbox.mail.lock().take().unwrap().signals, [SIGHUP, SIGTERM]);
}

#[test]
fn death_discards_the_mail_of_the_run_that_has_ended() {
    let mailbox = mailbox_with(Notice::from_event("kill", SIGTERM));
    mailbox.post(Notice::from_event("pause", ""));
    mailbox.post(Notice::from_event("die", ""));

    let mail = mailbox.mail.lock().take().unwrap();
    assert!(mail.has_died && mail.is_missing);
    assert!(mail.signals.is_empty() && mail.failure.is_none());
}

#[test]
fn only_signals_and_failures_interrupt_an_inspection() {
    for (action, is_urgent) in [
        ("kill", true),
        ("pause", true),
        ("health_status: unhealthy", true),
        ("health_status: healthy", false),
        ("start", false),
    ] {
        let mailbox = Mailbox::default();
        let interruption = mailbox.urgent.notified();
        mailbox.post(Notice::from_event(action, SIGTERM));
        assert_eq!(interruption.now_or_never().is_some(), is_urgent, "{action}");
    }
}

#[tokio::test]
async fn instance_stays_while_its_container_restarts_and_goes_when_it_exits() {
    let agent = Agent::start().await;
    let mut follower = follower(&agent.shared).await;
    assert_eq!(agent.instances(), [RUNNING]);

    follower.update(container("restarting")).await;
    assert_eq!(agent.instances(), ["n1:c:80 critical drained: Container c is restarting"]);

    follower.update(container("running")).await;
    assert_eq!(agent.instances(), [RUNNING]);

    follower.update(container("exited")).await;
    assert!(agent.instances().is_empty());
}

#[tokio::test(start_paused = true)]
async fn container_that_ignores_its_stop_signal_returns_after_two_minutes() {
    let agent = Agent::start().await;
    let mut follower = follower(&agent.shared).await;
    follower.signals.push(SIGTERM.to_owned());
    assert!(follower.process_signals());
    let deadline = clock::now() + Duration::from_secs(120);

    advance(Duration::from_secs(119)).await;
    assert_eq!(follower.update(container("running")).await, Some(deadline));
    assert_eq!(agent.instances(), [STOPPING]);

    advance(deadline - clock::now()).await;
    assert_eq!(follower.update(container("running")).await, None);
    assert_eq!(agent.instances(), [RUNNING]);
}

#[tokio::test(start_paused = true)]
async fn longer_stop_timeout_of_the_container_counts_up_to_a_day() {
    let agent = Agent::start().await;
    let mut follower = follower(&agent.shared).await;
    // The stop time is at least two minutes, and at most a day (86,400 s).
    for (own_timeout, seconds) in [(-1, 120), (121, 121), (86_401, 86_400)] {
        follower.container.as_mut().unwrap().config.stop_timeout = own_timeout;
        follower.signals.push(SIGTERM.to_owned());
        follower.process_signals();
        assert_eq!(follower.stopping_until, Some(clock::now() + Duration::from_secs(seconds)));
    }
}

#[tokio::test]
async fn signal_to_reload_changes_nothing() {
    let agent = Agent::start().await;
    let mut follower = follower(&agent.shared).await;
    follower.signals.push(SIGHUP.to_owned());
    assert_eq!(follower.update(container("running")).await, None);
    assert_eq!(agent.instances(), [RUNNING]);
}

#[tokio::test]
async fn stop_signal_before_the_first_inspection_counts_until_the_next_run() {
    let agent = Agent::start().await;
    let mut follower = Follower::new(&agent.shared, "c1".to_owned());
    follower.signals.push(SIGTERM.to_owned());
    assert!(!follower.process_signals());
    follower.update(container("running")).await;
    assert_eq!(agent.instances(), [STOPPING]);

    // Another start time shows that the container has restarted.
    let mut restarted = container("running");
    restarted.state.started_at = "second".to_owned();
    follower.update(restarted).await;
    assert_eq!(agent.instances(), [RUNNING]);
}

#[tokio::test]
async fn skipped_container_has_only_a_marker_with_the_reason() {
    let agent = Agent::start().await;
    let mut follower = follower(&agent.shared).await;
    follower.update(labelled("SERVICE_81_NAME", "ui")).await;
    let marker = "n1:c:skipped warning: Container c is not registered: it exposes no port 81";
    assert_eq!(agent.instances(), [marker]);

    follower.update(container("running")).await;
    assert_eq!(agent.instances(), [RUNNING]);
}

#[tokio::test]
async fn container_gets_an_id_only_after_its_owner_has_exited() {
    let agent = Agent::start().await;
    let mut first = follower(&agent.shared).await;
    let mut second = Follower::new(&agent.shared, "c2".to_owned());
    // Both containers are named `c`, so their instances have the same ID.
    second.update(container("running")).await;
    assert!(second.has_conflict);
    let marker = "n1:c:skipped warning: Container c is not registered: the ID n1:c:80 is in use";
    assert_eq!(agent.instances(), [RUNNING, marker]);

    first.update(container("exited")).await;
    second.update(container("running")).await;

    assert!(!second.has_conflict);
    assert_eq!(agent.instances(), [RUNNING]);
}

#[tokio::test(start_paused = true)]
async fn event_takes_effect_while_the_inspection_hangs() {
    for (action, expected) in [
        ("kill", STOPPING),
        ("pause", "n1:c:80 critical drained: Container c is paused"),
        ("health_status: unhealthy", "n1:c:80 critical: Container c is unhealthy"),
        ("start", RUNNING),
    ] {
        let agent = Agent::start().await;
        let mailbox = mailbox_with(Notice::from_event(action, SIGTERM));
        // The engine never answers.
        run_briefly(follower(&agent.shared).await, mailbox).await;
        assert_eq!(agent.instances(), [expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_inspection_removes_nothing_and_fails_only_a_missing_container() {
    let gone = "n1:c:80 critical drained: The container is gone";
    for (notice, expected) in
        [(Notice::Other, RUNNING), (Notice::Missing, gone), (Notice::from_event("die", ""), gone)]
    {
        let mut agent = Agent::start().await;
        let run = run_briefly(follower(&agent.shared).await, mailbox_with(notice));
        tokio::join!(run, agent.engine.answer(500, &[]));
        assert_eq!(agent.instances(), [expected], "{notice:?}");
    }
}

#[tokio::test]
async fn follower_ends_once_the_engine_does_not_know_its_container() {
    let mut agent = Agent::start().await;
    let mailbox = mailbox_with(Notice::from_event("destroy", ""));
    let run = Box::pin(follower(&agent.shared).await.run(mailbox));
    let body = [json!({"message": "No such container: c1"})];

    let (id, path) = tokio::join!(run, agent.engine.answer(404, &body));

    assert_eq!(id, "c1");
    assert_eq!(path, "/containers/c1/json");
    assert!(agent.instances().is_empty());
}
