//! Network coordinates: positions in a space in which distance estimates round-trip time.

use std::time::Duration;

/// A node's Vivaldi coordinate with height and adjustment, as used by serf. Values are in seconds.
///
/// Equality is bitwise, because coordinates are compared while the Raft log is applied and every
/// server must reach the same result.
#[derive(Clone, Copy, Debug)]
pub struct Coordinate {
    /// The Euclidean position.
    pub vector: [f64; Coordinate::DIMENSIONS],
    /// The error estimate of the position; 1.5 means no confidence.
    pub error: f64,
    /// Offset added to every distance; may be negative.
    pub adjustment: f64,
    /// Latency from the node to the network core.
    pub height: f64,
}

/// The coordinate is invalid. The messages match Consul's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CoordinateError {
    /// The number of dimensions is not [`Coordinate::DIMENSIONS`].
    #[error("incompatible coordinate")]
    Dimensions,
    /// A component is infinite or NaN.
    #[error("invalid coordinate")]
    NotFinite,
}

impl Coordinate {
    /// Number of dimensions. All agents of a gossip pool must agree on it.
    pub const DIMENSIONS: usize = 8;

    /// The coordinate of a node that has no measurements yet.
    pub const ORIGIN: Self =
        Self { vector: [0.0; Self::DIMENSIONS], error: 1.5, adjustment: 0.0, height: 1e-5 };

    /// Creates a coordinate, checking its dimensions and that all components are finite.
    ///
    /// # Errors
    /// [`CoordinateError`].
    pub fn new(
        vector: &[f64],
        error: f64,
        adjustment: f64,
        height: f64,
    ) -> Result<Self, CoordinateError> {
        let vector = vector.try_into().map_err(|_| CoordinateError::Dimensions)?;
        let coordinate = Self { vector, error, adjustment, height };
        if !coordinate.is_valid() {
            return Err(CoordinateError::NotFinite);
        }
        Ok(coordinate)
    }

    /// Whether all components are finite.
    pub fn is_valid(&self) -> bool {
        self.components().all(f64::is_finite)
    }

    /// Estimates the round-trip time between two nodes. Saturates at `Duration::MAX` for absurd
    /// values.
    pub fn distance(&self, other: &Self) -> Duration {
        let raw = self.euclidean_distance(other) + self.height + other.height;
        // Adjustments can be negative, but a round-trip time cannot.
        let adjusted = raw + self.adjustment + other.adjustment;
        let seconds = if adjusted > 0.0 { adjusted } else { raw };
        Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
    }

    /// Returns an upper bound on how much the distance to any other node has changed since
    /// `earlier`.
    pub fn drift_since(&self, earlier: &Self) -> Duration {
        let offset = |coordinate: &Self| coordinate.height + coordinate.adjustment;
        let seconds = self.euclidean_distance(earlier) + (offset(self) - offset(earlier)).abs();
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }

    /// Returns the Euclidean distance between the two vectors.
    fn euclidean_distance(&self, other: &Self) -> f64 {
        let pairs = self.vector.iter().zip(&other.vector);
        let square: f64 = pairs.map(|(left, right)| (left - right).powi(2)).sum();
        square.sqrt()
    }

    fn components(&self) -> impl Iterator<Item = f64> {
        let others = [self.error, self.adjustment, self.height];
        self.vector.into_iter().chain(others)
    }
}

impl Default for Coordinate {
    fn default() -> Self {
        Self::ORIGIN
    }
}

impl PartialEq for Coordinate {
    fn eq(&self, other: &Self) -> bool {
        self.components().map(f64::to_bits).eq(other.components().map(f64::to_bits))
    }
}
impl Eq for Coordinate {}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a coordinate that lies `first` seconds from the origin, along the first axis.
    fn at(first: f64) -> Coordinate {
        let mut coordinate = Coordinate::ORIGIN;
        coordinate.vector[0] = first;
        coordinate
    }

    #[test]
    fn distance_includes_both_heights() {
        // The positions are 40 ms apart, and each height adds 10 µs.
        let distance = at(0.03).distance(&at(-0.01));
        assert_eq!(distance, Duration::from_micros(40_020));
        assert_eq!(at(0.03).distance(&at(0.03)), Duration::from_micros(20));
    }

    #[test]
    fn adjustments_apply_unless_distance_would_be_negative() {
        let adjusted = |adjustment| Coordinate { adjustment, ..at(0.03) };
        let to = at(-0.01);
        assert_eq!(adjusted(0.01).distance(&to), Duration::from_micros(50_020));
        assert_eq!(adjusted(-0.01).distance(&to), Duration::from_micros(30_020));
        assert_eq!(adjusted(-1.0).distance(&to), Duration::from_micros(40_020));
    }

    #[test]
    fn extreme_values_saturate() {
        assert_eq!(at(f64::MAX).distance(&at(f64::MIN)), Duration::MAX);
        assert_eq!(at(1e300).distance(&at(0.0)), Duration::MAX);
        let below = Coordinate { height: -5.0, ..at(0.0) };
        assert_eq!(below.distance(&below), Duration::ZERO);
    }

    #[test]
    fn coordinate_needs_eight_finite_dimensions() {
        assert_eq!(Coordinate::new(&[0.0; 8], 1.5, 0.0, 1e-5), Ok(Coordinate::ORIGIN));
        for vector in [&[0.0; 7][..], &[0.0; 9], &[]] {
            let result = Coordinate::new(vector, 1.5, 0.0, 1e-5);
            assert_eq!(result, Err(CoordinateError::Dimensions));
        }
        for number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            for result in [
                Coordinate::new(&[number; 8], 1.5, 0.0, 1e-5),
                Coordinate::new(&[0.0; 8], number, 0.0, 1e-5),
                Coordinate::new(&[0.0; 8], 1.5, number, 1e-5),
                Coordinate::new(&[0.0; 8], 1.5, 0.0, number),
            ] {
                assert_eq!(result, Err(CoordinateError::NotFinite));
            }
        }
    }

    #[test]
    fn equality_is_bitwise() {
        assert_eq!(at(0.5), at(0.5));
        assert_ne!(at(0.0), at(-0.0));
        assert_eq!(at(f64::NAN), at(f64::NAN));
    }
}
