//! Tests of the rows that forwarded reads return.

use super::*;
use crate::answer::{Answer, RowSource};
use crate::methods::{catalog, coordinate, health, internal};
use crate::wire::{
    Decode as _, DecodeError, Map, QueryMeta, ServiceRequest, ServicesReply, answer_field, decode,
    encode,
};
use crate::{AllowAll, HealthFilter, Read};

/// Renders a server's response as JSON, as a client agent does.
fn shown<M: Read>(health: HealthFilter, answer: &[u8]) -> Result<Vec<Value>, DecodeError> {
    let request = encode(&ServiceRequest {
        service_name: "web".into(),
        health_filter: health as i64,
        ..ServiceRequest::default()
    });
    let answer = Answer {
        meta: QueryMeta::default().into(),
        method: M::new(&decode(&request)?).unwrap(),
        source: RowSource::Forwarded(answer.to_vec().into()),
        datacenter: "dc1".parse().unwrap(),
        grants: Arc::new(AllowAll),
        translates: false,
    };
    answer.encode_now(|rows| rows.map(|row| serde_json::json!(row)).collect())
}

/// Returns the recorded responses of a method, each with its decoded rows.
fn answers<M: Read>() -> impl Iterator<Item = (&'static [u8], &'static Value)> {
    let calls = recordings()
        .iter()
        .filter(|(method, ..)| method == M::METHOD);
    let answers = calls.map(|(_, octets, decoded)| (&octets[..], &decoded[M::FIELD]));
    let mut answers = answers
        .filter(|(_, rows)| !rows.is_null() && is_text(rows))
        .peekable();
    assert!(answers.peek().is_some(), "{} was not recorded", M::METHOD);
    answers
}

#[test]
fn recorded_answers_are_shown_with_all_of_their_rows() {
    fn compare<M: Read>(pointers: &[&str]) {
        for (octets, recorded) in answers::<M>() {
            let (rows, recorded) = (
                shown::<M>(HealthFilter::All, octets).unwrap(),
                recorded.as_array().unwrap(),
            );
            assert_eq!(rows.len(), recorded.len());
            for (row, recorded) in rows.iter().zip(recorded) {
                for pointer in pointers {
                    let [own, theirs] = [row, recorded].map(|row| row.pointer(pointer).unwrap());
                    // JSON may lose the last digit of a number.
                    let is_near = own
                        .as_f64()
                        .zip(theirs.as_f64())
                        .is_some_and(|(a, b)| (a - b).abs() < 1e-12);
                    assert!(own == theirs || is_near, "{pointer}: {row}");
                }
            }
        }
    }
    compare::<catalog::ServiceNodes>(&[
        "/Node",
        "/Address",
        "/ServiceID",
        "/ServiceName",
        "/ServicePort",
        "/ModifyIndex",
    ]);
    compare::<coordinate::ListNodes>(&["/Node", "/Coord/Vec/0", "/Coord/Vec/7"]);
    for (octets, recorded) in answers::<catalog::ListServices>() {
        assert_eq!(
            shown::<catalog::ListServices>(HealthFilter::All, octets).unwrap()[0],
            *recorded
        );
    }
}

#[test]
fn failing_rows_of_a_server_that_ignores_passing_are_left_out() {
    let passes = |row: &Value| {
        row["Checks"]
            .as_array()
            .unwrap()
            .iter()
            .all(|check| check["Status"] == "passing")
    };
    let mut left_out = 0;
    for (octets, _) in answers::<health::ServiceNodes>() {
        let rows = |health| shown::<health::ServiceNodes>(health, octets).unwrap();
        let (passing, failing): (Vec<_>, Vec<_>) =
            rows(HealthFilter::All).into_iter().partition(passes);
        assert_eq!(rows(HealthFilter::Passing), passing);
        let dumped = shown::<internal::ServiceDump>(HealthFilter::Passing, octets);
        assert_eq!(dumped.unwrap(), passing);
        left_out += failing.len();
    }
    assert!(left_out > 0);
}

#[test]
fn an_answer_that_is_cut_off_is_an_error_and_no_shorter_list() {
    let octets = nodes(3);
    for end in 0..octets.len() {
        assert!(
            shown::<catalog::ListNodes>(HealthFilter::All, &octets[..end]).is_err(),
            "{end}"
        );
    }
}

#[test]
fn a_map_in_an_answer_may_be_longer_than_one_in_a_request() {
    let services = |count: usize| {
        let names = (0..count).map(|number| (format!("s{number:06}").into(), Vec::new()));
        let answer = encode(&ServicesReply {
            services: Some(Map(names.collect())),
            ..ServicesReply::default()
        });
        shown::<catalog::ListServices>(HealthFilter::All, &answer)
    };
    assert_eq!(
        services(10_000).unwrap()[0].as_object().unwrap().len(),
        10_000
    );
}

#[test]
fn the_entries_of_an_answer_are_bounded_in_rows_and_within_them() {
    for (rows, checks) in [(400_001, 0), (200, 4_000)] {
        let mut answer = Vec::new();
        let mut writer = Writer::old(&mut answer);
        writer.map(1);
        writer.text("Nodes");
        writer.array(rows);
        for _ in 0..rows {
            writer.map(1);
            writer.text("Checks");
            writer.array(checks);
            writer.raw(&vec![0x80; checks]);
        }
        let error = shown::<health::ServiceNodes>(HealthFilter::Passing, &answer).unwrap_err();
        assert!(
            error.to_string().ends_with("more than 400000 entries"),
            "{error}"
        );
    }
}

#[test]
fn the_maps_of_an_answer_are_sorted() {
    let mut reader = answer_field(b"\x81\xa1M\x82\xa1b\x01\xa1a\x02", "M").unwrap();
    let map = Map::<u64>::read(&mut reader).unwrap();
    assert_eq!(serde_json::to_string(&map).unwrap(), r#"{"a":2,"b":1}"#);
}
