use super::*;
use crate::fixture::{Agent, container, instance_id, labelled};

/// Registers a service of an operator under the ID of the container's instance.
async fn register_by_hand(agent: &Agent) {
    let mut definition = agent.map(&container("running"));
    definition.service = Service::new(instance_id(), "manual".parse().unwrap());
    let replace_checks = false;
    agent.shared.registry.local.register_service(definition, replace_checks).await.unwrap();
}

#[tokio::test]
async fn checks_from_labels_keep_their_usual_ids_and_all_have_the_token() {
    let agent = Agent::start().await;
    let token = Some(TokenSecret::from("secret"));
    let registry = Registry::new(agent.shared.registry.local.clone(), token.clone());
    let mapped = agent.map(&labelled("SERVICE_CHECK_TTL", "9s"));

    let definition = registry.define("c1", mapped, Status::Warning).unwrap();

    let ids: Vec<_> =
        definition.checks.iter().map(|check| check.id.as_ref().unwrap().as_str()).collect();
    assert_eq!(ids, ["service:n1:c:80", "container:n1:c:80"]);
    assert_eq!(definition.checks[1].status, Some(Status::Warning));
    assert_eq!(definition.checks[1].token, token);
    assert_eq!(definition.token, token);
}

#[tokio::test]
async fn owners_are_recovered_from_the_checks() {
    let agent = Agent::start().await;
    agent.register(&container("running")).await;

    let restarted = Registry::new(agent.shared.registry.local.clone(), None);

    assert_eq!(restarted.containers(), ["c1"]);
    assert_eq!(restarted.instances_of("c1"), [instance_id()]);
    assert!(restarted.instances_of("c2").is_empty());
}

#[tokio::test]
async fn check_that_only_has_the_notes_of_a_container_is_not_claimed() {
    let agent = Agent::start().await;
    let registry = &agent.shared.registry;
    let mapped = agent.map(&container("running"));
    let mut definition = registry.define("c1", mapped, Status::Passing).unwrap();
    definition.checks[0].id = Some("own".parse().unwrap());
    let replace_checks = true;
    registry.local.register_service(definition, replace_checks).await.unwrap();

    let restarted = Registry::new(registry.local.clone(), None);

    assert!(restarted.containers().is_empty());
}

#[tokio::test]
async fn instance_is_outdated_only_after_a_reboot() {
    let mut agent = Agent::start().await;
    agent.register(&container("running")).await;
    assert!(agent.shared.registry.of_earlier_boots().is_empty());

    agent.shared.registry.boot = "another".to_owned();
    assert_eq!(agent.shared.registry.of_earlier_boots(), [instance_id()]);
}

#[tokio::test]
async fn id_belongs_to_one_container_until_it_is_removed() {
    let agent = Agent::start().await;
    let registry = &agent.shared.registry;
    let freed = registry.freed.subscribe();
    let definition = agent.register(&container("running")).await;
    assert!(registry.is_free_for(&definition, "c1"));
    assert!(!registry.is_free_for(&definition, "c2"));

    registry.remove(&instance_id()).await;
    assert!(registry.is_free_for(&definition, "c2"));
    assert!(freed.has_changed().unwrap());
}

#[tokio::test]
async fn id_of_another_instances_check_is_not_free() {
    let agent = Agent::start().await;
    let mut definition = agent.register(&container("running")).await;
    // The instance ID is free, but the `container` check still has the first instance's check ID.
    definition.service.id = "other".parse().unwrap();
    assert!(!agent.shared.registry.is_free_for(&definition, "c1"));
}

#[tokio::test]
async fn service_that_has_replaced_an_instance_is_left_alone() {
    let agent = Agent::start().await;
    let registry = &agent.shared.registry;
    let definition = agent.register(&container("running")).await;
    register_by_hand(&agent).await;
    assert!(!registry.is_free_for(&definition, "c1"));

    registry.report(&instance_id(), Health::Down, "gone").await;
    registry.remove(&instance_id()).await;

    assert_eq!(agent.drain_reason(&instance_id()), None);
    assert!(registry.local.state().service(&instance_id()).is_some());
    assert!(registry.containers().is_empty());
    assert!(!registry.is_free_for(&definition, "c1"));
}

#[tokio::test]
async fn only_a_container_that_is_down_is_drained() {
    let agent = Agent::start().await;
    let registry = &agent.shared.registry;
    agent.register(&container("running")).await;
    assert_eq!(registry.passing(), [instance_id()]);

    registry.report(&instance_id(), Health::Down, "paused").await;
    assert_eq!(agent.instances(), ["n1:c:80 critical drained: paused"]);

    registry.report(&instance_id(), Health::Running(Status::Critical), "unhealthy").await;
    assert_eq!(agent.instances(), ["n1:c:80 critical: unhealthy"]);
    assert!(registry.passing().is_empty());
}

#[tokio::test]
async fn drain_of_an_operator_outlasts_reports_and_an_unchanged_registration() {
    let agent = Agent::start().await;
    let registry = &agent.shared.registry;
    let id = instance_id();
    agent.register(&container("running")).await;
    let drain = ServiceMaintenance::Drain;
    registry.local.set_service_maintenance(&id, drain, Some("deploy")).await.unwrap();

    registry.report(&id, Health::Down, "paused").await;
    registry.report(&id, Health::Running(Status::Passing), "running").await;
    agent.register(&container("running")).await;

    assert_eq!(agent.drain_reason(&id).as_deref(), Some("deploy"));
}

#[tokio::test]
async fn instance_with_another_tag_or_check_is_not_current() {
    let agent = Agent::start().await;
    let registry = &agent.shared.registry;
    let registered = agent.register(&container("running")).await;
    assert!(registry.is_current(&registered));

    for (key, value) in [("SERVICE_TAGS", "new"), ("SERVICE_CHECK_TTL", "9s")] {
        let changed = registry.define("c1", agent.map(&labelled(key, value)), Status::Passing);
        assert!(!registry.is_current(&changed.unwrap()), "{key}");
    }
}
