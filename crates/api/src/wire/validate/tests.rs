//! Tests of registration validation: defaults, check types and errors.

use super::*;
use crate::wire::{self, HealthCheckDefinition};

fn draft() -> RegisterRequest<'static> {
    RegisterRequest {
        node: "n1".into(),
        address: "10.0.0.1".into(),
        ..RegisterRequest::default()
    }
}

fn checked(draft: RegisterRequest<'_>) -> Registration {
    draft.validate().unwrap().1
}

fn service(draft: NodeService<'_>) -> Result<Service, RegisterError> {
    let registration = RegisterRequest {
        service: Some(draft),
        ..self::draft()
    };
    let (_, registration) = registration.validate()?;
    Ok(registration.service.unwrap())
}

fn check(draft: HealthCheck<'_>) -> Result<Check, RegisterError> {
    let registration = RegisterRequest {
        checks: Some(vec![draft]),
        ..self::draft()
    };
    let (_, mut registration) = registration.validate()?;
    Ok(registration.checks.remove(0))
}

fn named(name: &str) -> NodeService<'static> {
    NodeService {
        service: name.to_owned().into(),
        ..NodeService::default()
    }
}

#[test]
fn an_empty_datacenter_is_the_local_one_and_an_empty_id_is_none() {
    let empty = RegisterRequest {
        datacenter: "".into(),
        id: "".into(),
        ..draft()
    };
    let (datacenter, registration) = empty.validate().unwrap();
    assert_eq!((datacenter, registration.node.id), (None, None));
    let named = RegisterRequest {
        datacenter: "dc2".into(),
        ..draft()
    };
    let (datacenter, _) = named.validate().unwrap();
    assert_eq!(datacenter, Some("dc2".parse().unwrap()));
}

#[test]
fn a_datacenter_that_cannot_exist_is_one_without_a_path() {
    let wrong = RegisterRequest {
        datacenter: "no such name".into(),
        ..draft()
    };
    let error = wrong.validate().unwrap_err();
    assert_eq!(error, RegisterError::NoPathToDatacenter);
}

#[test]
fn a_node_that_is_left_as_it_is_needs_no_address() {
    let nowhere = RegisterRequest {
        address: "".into(),
        ..draft()
    };
    let error = nowhere.clone().validate().unwrap_err();
    assert_eq!(error, RegisterError::NoAddress);
    let registration = checked(RegisterRequest {
        skip_node_update: true,
        ..nowhere
    });
    assert_eq!(registration.node.address, Address::None);
    assert!(registration.skip_node_update);
}

#[test]
fn a_service_without_an_id_has_its_name_as_one() {
    assert_eq!(service(named("web")).unwrap().id.as_str(), "web");
    let own = NodeService {
        id: "web-1".into(),
        ..named("web")
    };
    assert_eq!(service(own).unwrap().id.as_str(), "web-1");
    let nameless = NodeService {
        id: "web-1".into(),
        ..NodeService::default()
    };
    let error = service(nameless).unwrap_err();
    assert_eq!(error, RegisterError::NoServiceName);
}

#[test]
fn weights_that_are_not_set_are_one_and_wrong_ones_are_refused() {
    let weigh = |weights: Option<(i64, i64)>| {
        let weights = weights.map(|(passing, warning)| wire::Weights { passing, warning });
        service(NodeService {
            weights,
            ..named("web")
        })
        .map(|service| service.weights)
    };
    for unset in [None, Some((0, 0))] {
        assert_eq!(weigh(unset).unwrap(), Weights::default());
    }
    let (passing, warning) = (10, 0);
    let expected = Weights { passing, warning };
    assert_eq!(weigh(Some((10, 0))).unwrap(), expected);
    for wrong in [(0, 1), (-1, 1), (1, -1), (65_536, 1), (1, 65_536)] {
        let error = weigh(Some(wrong)).unwrap_err();
        assert!(matches!(error, RegisterError::Weights(_)), "{wrong:?}");
    }
}

#[test]
fn an_address_that_is_nowhere_is_refused() {
    for address in ["0.0.0.0", "::"] {
        let error = service(NodeService {
            address: address.into(),
            ..named("web")
        });
        assert_eq!(error.unwrap_err(), RegisterError::ServiceAddress);
    }
}

#[test]
fn a_check_is_critical_until_it_is_told_otherwise_and_of_no_other_node() {
    let draft = HealthCheck {
        name: "c".into(),
        node: "N1".into(),
        ..HealthCheck::default()
    };
    let made = check(draft.clone()).unwrap();
    assert_eq!((made.id.as_str(), made.status), ("c", Status::Critical));
    let warning = HealthCheck {
        status: "warning".into(),
        ..draft.clone()
    };
    assert_eq!(check(warning).unwrap().status, Status::Warning);
    let unknown = HealthCheck {
        status: "Passing".into(),
        ..draft.clone()
    };
    assert!(matches!(check(unknown), Err(RegisterError::Status(_))));
    let other = HealthCheck {
        node: "n2".into(),
        ..draft
    };
    let text = check(other).unwrap_err().to_string();
    assert_eq!(text, "check node \"n2\" does not match node \"n1\"");
}

#[test]
fn a_type_that_is_told_goes_before_what_the_definition_says() {
    let http = HealthCheckDefinition {
        http: "http://h/".into(),
        ..HealthCheckDefinition::default()
    };
    let tcp = HealthCheckDefinition {
        tcp: "h:1".into(),
        ..HealthCheckDefinition::default()
    };
    for (told, definition, expected) in [
        (None, HealthCheckDefinition::default(), CheckType::Unknown),
        (None, http.clone(), CheckType::Http),
        (None, tcp, CheckType::Tcp),
        (Some(CheckType::Ttl), http, CheckType::Ttl),
    ] {
        let is_defined = definition != HealthCheckDefinition::default();
        let made = check(HealthCheck {
            name: "c".into(),
            check_type: told.unwrap_or_default().as_str().into(),
            definition,
            ..HealthCheck::default()
        });
        let made = made.unwrap();
        assert_eq!(made.check_type, expected);
        assert_eq!(made.definition.is_some(), is_defined);
    }
}

#[test]
fn a_removal_names_a_service_before_a_check_and_a_node_at_last() {
    let draft = |service: &'static str, check: &'static str| DeregisterRequest {
        node: "n1".into(),
        service_id: service.into(),
        check_id: check.into(),
        ..DeregisterRequest::default()
    };
    let removed = |service, check| draft(service, check).validate().unwrap().1;
    assert!(matches!(removed("s", "c"), Deregistration::Service(..)));
    assert!(matches!(removed("", "c"), Deregistration::Check(..)));
    assert!(matches!(removed("", ""), Deregistration::Node(_)));
    let nameless = DeregisterRequest::default().validate();
    assert_eq!(nameless.unwrap_err(), RegisterError::NoNode);
}
