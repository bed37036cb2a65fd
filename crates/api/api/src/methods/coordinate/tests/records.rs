//! Tests of encoding, decoding and validating coordinates.

use super::super::*;

fn read<'a, T: Decode<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    T::read(&mut Reader::new(bytes))
}

fn to_msgpack(value: &impl Encode) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(&mut Writer::old_dialect(&mut out));
    out
}

#[test]
fn vector_round_trips() {
    let mut bytes = Vec::new();
    let mut writer = Writer::old_dialect(&mut bytes);
    writer.array(7);
    (0..7).for_each(|number| writer.float(f64::from(number)));
    let vector: Vector = read(&bytes).unwrap();
    assert_eq!(vector.as_slice(), [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0]);
    assert_eq!(to_msgpack(&vector), bytes);
}

#[test]
fn excess_components_are_counted_but_not_stored() {
    let mut bytes = Vec::new();
    let mut writer = Writer::old_dialect(&mut bytes);
    writer.array(1_000);
    (0..1_000).for_each(|_| writer.float(1.0));
    let vector: Vector = read(&bytes).unwrap();
    assert_eq!((vector.count, vector.as_slice()), (1_000, &[][..]));
    // The header of an array of `u32::MAX` elements, none of which follow.
    assert!(read::<Vector>(&[0xdd, 0xff, 0xff, 0xff, 0xff]).is_err());
}

#[test]
fn missing_coordinate_differs_from_an_empty_one() {
    // The msgpack for `{"Coord": nil}`.
    let missing: CoordinateUpdate<'_> =
        read(&[0x81, 0xa5, b'C', b'o', b'o', b'r', b'd', 0xc0]).unwrap();
    assert_eq!(missing.coordinate, None);
    // The msgpack for `{"Coord": {}}`.
    let empty: CoordinateUpdate<'_> =
        read(&[0x81, 0xa5, b'C', b'o', b'o', b'r', b'd', 0x80]).unwrap();
    assert_eq!(empty.coordinate, Some(CoordinateRecord::default()));
}

fn valid_update() -> CoordinateUpdate<'static> {
    CoordinateUpdate {
        datacenter: "dc1".into(),
        node: "n1".into(),
        segment: "".into(),
        token: "".into(),
        coordinate: Some(CoordinateRecord {
            vector: std::iter::repeat_n(0.5, Coordinate::DIMENSIONS).collect(),
            ..CoordinateRecord::default()
        }),
    }
}

/// Returns a valid update after applying `change` to its coordinate.
fn update_with_coordinate(change: impl FnOnce(&mut CoordinateRecord)) -> CoordinateUpdate<'static> {
    let mut update = valid_update();
    change(update.coordinate.as_mut().unwrap());
    update
}

#[test]
fn valid_update_has_a_node_and_an_optional_datacenter() {
    let (datacenter, location) = valid_update().validate().unwrap();
    assert_eq!(datacenter, Some("dc1".parse().unwrap()));
    assert_eq!(location.node.as_str(), "n1");
    let no_datacenter = CoordinateUpdate { datacenter: "".into(), ..valid_update() };
    assert_eq!(no_datacenter.validate().unwrap().0, None);
}

#[test]
fn invalid_update_is_rejected() {
    let no_node = CoordinateUpdate { node: "".into(), ..valid_update() };
    assert_eq!(no_node.validate(), Err(CoordinateUpdateError::NoNode));
    let bad_datacenter = CoordinateUpdate { datacenter: "a.b".into(), ..valid_update() };
    assert_eq!(bad_datacenter.validate(), Err(CoordinateUpdateError::NoPathToDatacenter));
    let segment = CoordinateUpdate { segment: "x".repeat(100).into(), ..valid_update() };
    let truncated = "x".repeat(MAX_SEGMENT_CHARS);
    assert_eq!(segment.validate(), Err(CoordinateUpdateError::Segment { segment: truncated }));
    let no_coordinate = CoordinateUpdate { coordinate: None, ..valid_update() };
    assert_eq!(no_coordinate.validate(), Err(CoordinateUpdateError::NoCoordinate));
    let dimensions = CoordinateError::Dimensions;
    for count in [0, Coordinate::DIMENSIONS - 1, Coordinate::DIMENSIONS + 1] {
        let wrong_length = update_with_coordinate(|record| {
            record.vector = std::iter::repeat_n(0.0, count).collect();
        });
        assert_eq!(wrong_length.validate(), Err(dimensions.into()), "{count}");
    }
}

#[test]
fn non_finite_values_are_rejected() {
    for bad in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        for update in [
            update_with_coordinate(|record| record.vector.components[7] = bad),
            update_with_coordinate(|record| record.error = bad),
            update_with_coordinate(|record| record.adjustment = bad),
            update_with_coordinate(|record| record.height = bad),
        ] {
            assert_eq!(update.validate(), Err(CoordinateError::NotFinite.into()));
        }
    }
}
