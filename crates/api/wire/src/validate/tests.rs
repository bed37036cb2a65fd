//! Tests of registration validation: defaults, check types and errors.

use super::*;
use crate as wire;

fn base_request() -> RegisterRequest<'static> {
    RegisterRequest { node: "n1".into(), address: "10.0.0.1".into(), ..RegisterRequest::default() }
}

fn validated(request: RegisterRequest<'_>) -> Registration {
    let (_, registration) = request.validate().unwrap();
    registration
}

/// Validates a registration of this service, and returns the validated service.
fn service(request: NodeService<'_>) -> Result<Service, RegisterError> {
    let registration = RegisterRequest { service: Some(request), ..base_request() };
    let (_, registration) = registration.validate()?;
    Ok(registration.service.unwrap())
}

/// Validates a registration of this check, and returns the validated check.
fn check(request: HealthCheck<'_>) -> Result<Check, RegisterError> {
    let registration = RegisterRequest { checks: Some(vec![request]), ..base_request() };
    let (_, mut registration) = registration.validate()?;
    Ok(registration.checks.remove(0))
}

fn named(name: &str) -> NodeService<'static> {
    NodeService { service: name.to_owned().into(), ..NodeService::default() }
}

#[test]
fn empty_datacenter_and_id_are_unset() {
    let empty = RegisterRequest { datacenter: "".into(), id: "".into(), ..base_request() };
    let (datacenter, registration) = empty.validate().unwrap();
    assert_eq!((datacenter, registration.node.id), (None, None));
    let named = RegisterRequest { datacenter: "dc2".into(), ..base_request() };
    let (datacenter, _) = named.validate().unwrap();
    assert_eq!(datacenter, Some("dc2".parse().unwrap()));
}

#[test]
fn invalid_datacenter_name_fails_with_no_path_to_datacenter() {
    let invalid = RegisterRequest { datacenter: "no such name".into(), ..base_request() };
    let error = invalid.validate().unwrap_err();
    assert_eq!(error, RegisterError::NoPathToDatacenter);
}

#[test]
fn skip_node_update_needs_no_address() {
    let no_address = RegisterRequest { address: "".into(), ..base_request() };
    let error = no_address.clone().validate().unwrap_err();
    assert_eq!(error, RegisterError::NoAddress);
    let registration = validated(RegisterRequest { skip_node_update: true, ..no_address });
    assert_eq!(registration.node.address, Address::None);
    assert!(registration.skip_node_update);
}

#[test]
fn service_id_defaults_to_its_name() {
    assert_eq!(service(named("web")).unwrap().id.as_str(), "web");
    let with_id = NodeService { id: "web-1".into(), ..named("web") };
    assert_eq!(service(with_id).unwrap().id.as_str(), "web-1");
    let nameless = NodeService { id: "web-1".into(), ..NodeService::default() };
    let error = service(nameless).unwrap_err();
    assert_eq!(error, RegisterError::NoServiceName);
}

#[test]
fn weights_default_to_one_and_invalid_ones_are_rejected() {
    let validate_weights = |weights: Option<(i64, i64)>| {
        let weights = weights.map(|(passing, warning)| wire::Weights { passing, warning });
        service(NodeService { weights, ..named("web") }).map(|service| service.weights)
    };
    for unset in [None, Some((0, 0))] {
        assert_eq!(validate_weights(unset).unwrap(), Weights::default());
    }
    let expected = Weights { passing: 10, warning: 0 };
    assert_eq!(validate_weights(Some((10, 0))).unwrap(), expected);
    // `Passing` must be from 1 to 65,535, and `Warning` from 0 to 65,535.
    for invalid in [(0, 1), (-1, 1), (1, -1), (65_536, 1), (1, 65_536)] {
        let error = validate_weights(Some(invalid)).unwrap_err();
        assert!(matches!(error, RegisterError::Weights(_)), "{invalid:?}");
    }
}

#[test]
fn unspecified_service_address_is_rejected() {
    for address in ["0.0.0.0", "::"] {
        let error = service(NodeService { address: address.into(), ..named("web") });
        assert_eq!(error.unwrap_err(), RegisterError::ServiceAddress);
    }
}

#[test]
fn check_defaults_to_critical_and_must_match_its_node() {
    let request = HealthCheck {
        name: "c".into(),
        // Node names are case-insensitive, so this matches `n1`.
        node: "N1".into(),
        ..HealthCheck::default()
    };
    let result = check(request.clone()).unwrap();
    assert_eq!((result.id.as_str(), result.status), ("c", Status::Critical));

    let warning = HealthCheck { status: "warning".into(), ..request.clone() };
    assert_eq!(check(warning).unwrap().status, Status::Warning);

    let unknown = HealthCheck {
        // Statuses are case-sensitive.
        status: "Passing".into(),
        ..request.clone()
    };
    assert!(matches!(check(unknown), Err(RegisterError::Status(_))));

    let other = HealthCheck { node: "n2".into(), ..request };
    let text = check(other).unwrap_err().to_string();
    assert_eq!(text, "check node \"n2\" does not match node \"n1\"");
}

#[test]
fn explicit_check_type_overrides_the_definition() {
    let http =
        HealthCheckDefinition { http: "http://h/".into(), ..HealthCheckDefinition::default() };
    let tcp = HealthCheckDefinition { tcp: "h:1".into(), ..HealthCheckDefinition::default() };
    for (explicit, definition, expected) in [
        (None, HealthCheckDefinition::default(), CheckType::Unknown),
        (None, http.clone(), CheckType::Http),
        (None, tcp, CheckType::Tcp),
        (Some(CheckType::Ttl), http, CheckType::Ttl),
    ] {
        let is_defined = definition != HealthCheckDefinition::default();
        let request = HealthCheck {
            name: "c".into(),
            check_type: explicit.unwrap_or_default().as_str().into(),
            definition,
            ..HealthCheck::default()
        };

        let result = check(request).unwrap();

        assert_eq!(result.check_type, expected);
        assert_eq!(result.definition.is_some(), is_defined);
    }
}

#[test]
fn deregistration_prefers_service_then_check_then_node() {
    let request = |service: &'static str, check: &'static str| DeregisterRequest {
        node: "n1".into(),
        service_id: service.into(),
        check_id: check.into(),
        ..DeregisterRequest::default()
    };
    let removed = |service, check| request(service, check).validate().unwrap().1;
    assert!(matches!(removed("s", "c"), Deregistration::Service(..)));
    assert!(matches!(removed("", "c"), Deregistration::Check(..)));
    assert!(matches!(removed("", ""), Deregistration::Node(_)));
    let nameless = DeregisterRequest::default().validate();
    assert_eq!(nameless.unwrap_err(), RegisterError::NoNode);
}
