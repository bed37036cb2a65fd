//! Validates an update of a coordinate, from HTTP or from an agent.

use crate::store::coordinate::Location;
use crate::types::{Coordinate, CoordinateError, Datacenter, NameError, NodeName};

/// Characters of a network segment that an error shows.
const SHOWN_MAX: usize = 64;

/// Says where a node is; decoded but not checked.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LocationDraft {
    /// Datacenter of the node; empty where none is named.
    pub(crate) datacenter: String,
    /// Name of the node.
    pub(crate) node: String,
    /// Network segment, of which there are none.
    pub(crate) segment: String,
    /// Where it is.
    pub(crate) coordinate: Option<CoordinateDraft>,
}

/// The numbers of a coordinate, in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CoordinateDraft {
    /// Place in the space.
    pub(crate) vector: Vec<f64>,
    /// How sure the place is.
    pub(crate) error: f64,
    /// Correction of every distance.
    pub(crate) adjustment: f64,
    /// Time from the node to the core of the network.
    pub(crate) height: f64,
}

/// Why a coordinate is refused. Nothing was changed, and the same is refused again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LocationError {
    /// It is nobody's.
    #[error("Must provide node")]
    NoNode,
    /// No node can have that name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// There are no network segments.
    #[error("field Segment: {segment:?}, but there are no network segments")]
    Segment {
        /// Its first characters.
        segment: String,
    },
    /// There is no coordinate.
    #[error("field Coord: it is missing")]
    NoCoordinate,
    /// Its numbers are none.
    #[error(transparent)]
    Coordinate(#[from] CoordinateError),
    /// No datacenter can have that name.
    #[error("No path to datacenter")]
    NoPathToDatacenter,
}

impl LocationDraft {
    /// The location, and the datacenter if one is named.
    ///
    /// # Errors
    /// [`LocationError`].
    pub(crate) fn validate(self) -> Result<(Option<Datacenter>, Location), LocationError> {
        let named = Some(self.datacenter).filter(|name| !name.is_empty());
        let datacenter = named.map(|name| name.parse()).transpose();
        let datacenter = datacenter.map_err(|_| LocationError::NoPathToDatacenter)?;
        if self.node.is_empty() {
            return Err(LocationError::NoNode);
        }
        if !self.segment.is_empty() {
            let segment = self.segment.chars().take(SHOWN_MAX).collect();
            return Err(LocationError::Segment { segment });
        }
        let numbers = self.coordinate.ok_or(LocationError::NoCoordinate)?;
        let node: NodeName = self.node.parse()?;
        let coordinate = Coordinate::new(
            &numbers.vector,
            numbers.error,
            numbers.adjustment,
            numbers.height,
        )?;
        Ok((datacenter, Location { node, coordinate }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draft() -> LocationDraft {
        LocationDraft {
            datacenter: "dc1".to_owned(),
            node: "n1".to_owned(),
            segment: String::new(),
            coordinate: Some(CoordinateDraft {
                vector: vec![0.5; Coordinate::DIMENSIONS],
                ..CoordinateDraft::default()
            }),
        }
    }

    fn with_numbers(change: impl FnOnce(&mut CoordinateDraft)) -> LocationDraft {
        let mut draft = draft();
        draft.coordinate.as_mut().map(change);
        draft
    }

    #[test]
    fn a_location_names_its_node_and_perhaps_its_datacenter() {
        let (datacenter, location) = draft().validate().unwrap();
        assert_eq!(datacenter, Some("dc1".parse().unwrap()));
        assert_eq!(location.node.as_str(), "n1");
        let unnamed = LocationDraft {
            datacenter: String::new(),
            ..draft()
        };
        assert_eq!(unnamed.validate().unwrap().0, None);
    }

    #[test]
    fn what_is_no_location_is_refused() {
        let nobody = LocationDraft {
            node: String::new(),
            ..draft()
        };
        assert_eq!(nobody.validate(), Err(LocationError::NoNode));
        let elsewhere = LocationDraft {
            datacenter: "a.b".to_owned(),
            ..draft()
        };
        assert_eq!(elsewhere.validate(), Err(LocationError::NoPathToDatacenter));
        let segment = LocationDraft {
            segment: "x".repeat(100),
            ..draft()
        };
        let shown = "x".repeat(SHOWN_MAX);
        assert_eq!(
            segment.validate(),
            Err(LocationError::Segment { segment: shown })
        );
        let without = LocationDraft {
            coordinate: None,
            ..draft()
        };
        assert_eq!(without.validate(), Err(LocationError::NoCoordinate));
        let dimensions = CoordinateError::Dimensions;
        for count in [0, Coordinate::DIMENSIONS - 1, Coordinate::DIMENSIONS + 1] {
            let other = with_numbers(|numbers| numbers.vector = vec![0.0; count]);
            assert_eq!(other.validate(), Err(dimensions.into()), "{count}");
        }
    }

    #[test]
    fn numbers_that_are_not_finite_are_refused() {
        for bad in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            for draft in [
                with_numbers(|numbers| numbers.vector[7] = bad),
                with_numbers(|numbers| numbers.error = bad),
                with_numbers(|numbers| numbers.adjustment = bad),
                with_numbers(|numbers| numbers.height = bad),
            ] {
                assert_eq!(draft.validate(), Err(CoordinateError::Numbers.into()));
            }
        }
    }
}
