//! Coordinates on the wire, and their validation.

use super::super::*;

fn read<'a, T: Decode<'a>>(octets: &'a [u8]) -> Result<T, DecodeError> {
    T::read(&mut Reader::new(octets))
}

fn written(value: &impl Encode) -> Vec<u8> {
    let mut out = Vec::new();
    value.write(&mut Writer::old(&mut out));
    out
}

#[test]
fn a_vector_is_written_as_it_was_read() {
    let mut octets = Vec::new();
    let mut writer = Writer::old(&mut octets);
    writer.array(7);
    (0..7).for_each(|number| writer.float(f64::from(number)));
    let vector: Vector = read(&octets).unwrap();
    assert_eq!(vector.as_slice(), [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0]);
    assert_eq!(written(&vector), octets);
}

#[test]
fn numbers_beyond_the_dimensions_are_counted_and_not_kept() {
    let mut octets = Vec::new();
    let mut writer = Writer::old(&mut octets);
    writer.array(1_000);
    (0..1_000).for_each(|_| writer.float(1.0));
    let vector: Vector = read(&octets).unwrap();
    assert_eq!((vector.count, vector.as_slice()), (1_000, &[][..]));
    // The array declares a length, but no elements follow.
    assert!(read::<Vector>(&[0xdd, 0xff, 0xff, 0xff, 0xff]).is_err());
}

#[test]
fn a_missing_coordinate_is_told_from_an_empty_one() {
    let missing: CoordinateUpdate<'_> =
        read(&[0x81, 0xa5, b'C', b'o', b'o', b'r', b'd', 0xc0]).unwrap();
    assert_eq!(missing.coordinate, None);
    let empty: CoordinateUpdate<'_> =
        read(&[0x81, 0xa5, b'C', b'o', b'o', b'r', b'd', 0x80]).unwrap();
    assert_eq!(empty.coordinate, Some(CoordinateRecord::default()));
}

fn draft() -> CoordinateUpdate<'static> {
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

fn with_numbers(change: impl FnOnce(&mut CoordinateRecord)) -> CoordinateUpdate<'static> {
    let mut draft = draft();
    draft.coordinate.as_mut().map(change);
    draft
}

#[test]
fn a_location_names_its_node_and_perhaps_its_datacenter() {
    let (datacenter, location) = draft().validate().unwrap();
    assert_eq!(datacenter, Some("dc1".parse().unwrap()));
    assert_eq!(location.node.as_str(), "n1");
    let unnamed = CoordinateUpdate {
        datacenter: "".into(),
        ..draft()
    };
    assert_eq!(unnamed.validate().unwrap().0, None);
}

#[test]
fn what_is_no_location_is_refused() {
    let nobody = CoordinateUpdate {
        node: "".into(),
        ..draft()
    };
    assert_eq!(nobody.validate(), Err(LocationError::NoNode));
    let elsewhere = CoordinateUpdate {
        datacenter: "a.b".into(),
        ..draft()
    };
    assert_eq!(elsewhere.validate(), Err(LocationError::NoPathToDatacenter));
    let segment = CoordinateUpdate {
        segment: "x".repeat(100).into(),
        ..draft()
    };
    let shown = "x".repeat(SHOWN_MAX);
    assert_eq!(
        segment.validate(),
        Err(LocationError::Segment { segment: shown })
    );
    let without = CoordinateUpdate {
        coordinate: None,
        ..draft()
    };
    assert_eq!(without.validate(), Err(LocationError::NoCoordinate));
    let dimensions = CoordinateError::Dimensions;
    for count in [0, Coordinate::DIMENSIONS - 1, Coordinate::DIMENSIONS + 1] {
        let other =
            with_numbers(|numbers| numbers.vector = std::iter::repeat_n(0.0, count).collect());
        assert_eq!(other.validate(), Err(dimensions.into()), "{count}");
    }
}

#[test]
fn numbers_that_are_not_finite_are_refused() {
    for bad in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        for draft in [
            with_numbers(|numbers| numbers.vector.numbers[7] = bad),
            with_numbers(|numbers| numbers.error = bad),
            with_numbers(|numbers| numbers.adjustment = bad),
            with_numbers(|numbers| numbers.height = bad),
        ] {
            assert_eq!(draft.validate(), Err(CoordinateError::Numbers.into()));
        }
    }
}
