//! Tests of the rows that forwarded reads return.

use super::*;
use crate::encoding::{RowSource, Rows};
use crate::methods::{catalog, coordinate, health, internal};
use crate::response::ReadResponse;
use crate::wire::{
    Decode as _, DecodeError, Map, QueryMeta, ServiceRequest, ServicesReply, decode, encode,
    response_field,
};
use crate::{HealthFilter, Permissions, Read, Viewer};

/// Renders a server's response as JSON, as a client agent does for a request with the filter
/// `health`.
fn render<M: Read>(health: HealthFilter, response: &[u8]) -> Result<Vec<Value>, DecodeError> {
    let request = encode(&ServiceRequest {
        service_name: "web".into(),
        health_filter: health as i64,
        ..ServiceRequest::default()
    });
    let response = ReadResponse::<M>::new(crate::AnyResponse {
        meta: QueryMeta::default().into(),
        method: Box::new(M::new(&decode(&request)?).unwrap()),
        rows: Rows {
            origin: None,
            source: RowSource::Forwarded(response.to_vec().into()),
            datacenter: "dc1".parse().unwrap(),
            viewer: Viewer::new(Arc::new(Permissions::unrestricted())),
        },
        translate_addresses: false,
    });
    response.encode_now(|rows| rows.map(|row| serde_json::json!(row)).collect())
}

/// Returns the recorded responses of a method, each with its decoded rows.
fn recorded_responses<M: Read>() -> impl Iterator<Item = (&'static [u8], &'static Value)> {
    let mut responses = recordings()
        .iter()
        .filter(|recording| recording.method == M::METHOD)
        .map(|recording| (&recording.bytes[..], &recording.decoded[M::FIELD]))
        .filter(|(_, rows)| !rows.is_null() && is_text(rows))
        .peekable();
    assert!(responses.peek().is_some(), "{} was not recorded", M::METHOD);
    responses
}

/// Asserts that the rendered rows of `M` equal the recorded ones at each of these JSON pointers.
fn assert_rendered_as_recorded<M: Read>(pointers: &[&str]) {
    for (bytes, recorded) in recorded_responses::<M>() {
        let rows = render::<M>(HealthFilter::All, bytes).unwrap();
        let recorded_rows = recorded.as_array().unwrap();
        assert_eq!(rows.len(), recorded_rows.len());
        for (row, recorded_row) in rows.iter().zip(recorded_rows) {
            for pointer in pointers {
                let actual = row.pointer(pointer).unwrap();
                let expected = recorded_row.pointer(pointer).unwrap();
                assert!(actual == expected || is_near(actual, expected), "{pointer}: {row}");
            }
        }
    }
}

/// Returns whether both values are numbers that differ only in the last digit, which JSON may lose.
fn is_near(actual: &Value, expected: &Value) -> bool {
    match (actual.as_f64(), expected.as_f64()) {
        (Some(actual), Some(expected)) => (actual - expected).abs() < 1e-12,
        _ => false,
    }
}

#[test]
fn recorded_responses_render_all_rows() {
    assert_rendered_as_recorded::<catalog::ServiceNodes>(&[
        "/Node",
        "/Address",
        "/ServiceID",
        "/ServiceName",
        "/ServicePort",
        "/ModifyIndex",
    ]);
    assert_rendered_as_recorded::<coordinate::ListNodes>(&[
        "/Node",
        "/Coord/Vec/0",
        "/Coord/Vec/7",
    ]);
    for (bytes, recorded) in recorded_responses::<catalog::ListServices>() {
        assert_eq!(
            render::<catalog::ListServices>(HealthFilter::All, bytes).unwrap()[0],
            *recorded
        );
    }
}

#[test]
fn client_drops_failing_rows_if_the_server_ignores_the_passing_filter() {
    let passes = |row: &Value| {
        row["Checks"].as_array().unwrap().iter().all(|check| check["Status"] == "passing")
    };
    let mut dropped = 0;
    for (bytes, _) in recorded_responses::<health::ServiceNodes>() {
        let rows = |health| render::<health::ServiceNodes>(health, bytes).unwrap();
        let (passing, failing): (Vec<_>, Vec<_>) =
            rows(HealthFilter::All).into_iter().partition(passes);
        assert_eq!(rows(HealthFilter::Passing), passing);
        let dumped = render::<internal::ServiceDump>(HealthFilter::Passing, bytes);
        assert_eq!(dumped.unwrap(), passing);
        dropped += failing.len();
    }
    // The test would be vacuous if no recording had a failing row.
    assert!(dropped > 0);
}

#[test]
fn truncated_response_is_an_error_not_a_shorter_list() {
    let bytes = nodes(3);
    for end in 0..bytes.len() {
        assert!(render::<catalog::ListNodes>(HealthFilter::All, &bytes[..end]).is_err(), "{end}");
    }
}

#[test]
fn map_with_ten_thousand_entries_is_accepted_in_a_response() {
    let services = |count: usize| {
        let names = (0..count).map(|number| (format!("s{number:06}").into(), Vec::new()));
        let response = encode(&ServicesReply {
            services: Some(Map(names.collect())),
            ..ServicesReply::default()
        });
        render::<catalog::ListServices>(HealthFilter::All, &response)
    };
    assert_eq!(services(10_000).unwrap()[0].as_object().unwrap().len(), 10_000);
}

#[test]
fn rows_and_nested_lists_count_against_the_same_entry_limit() {
    // The limit is exceeded first by the rows alone, then by the checks nested in a few rows.
    for (rows, checks) in [(400_001, 0), (200, 4_000)] {
        let mut response = Vec::new();
        let mut writer = Writer::old_dialect(&mut response);
        writer.map(1);
        writer.string("Nodes");
        writer.array(rows);
        for _ in 0..rows {
            writer.map(1);
            writer.string("Checks");
            writer.array(checks);
            // `0x80` is an empty map, which stands for one check.
            writer.raw(&vec![0x80; checks]);
        }
        let error = render::<health::ServiceNodes>(HealthFilter::Passing, &response).unwrap_err();
        assert!(error.to_string().ends_with("more than 400000 entries"), "{error}");
    }
}

#[test]
fn response_maps_are_sorted() {
    // The msgpack for `{"M": {"b": 1, "a": 2}}`.
    let mut reader = response_field(b"\x81\xa1M\x82\xa1b\x01\xa1a\x02", "M").unwrap();
    let map = Map::<u64>::read(&mut reader).unwrap();
    assert_eq!(serde_json::to_string(&map).unwrap(), r#"{"a":2,"b":1}"#);
}
