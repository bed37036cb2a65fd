//! Network coordinates, which estimate the round-trip time between two nodes without measuring it
//! (Vivaldi with height, adjustment and gravity, as in serf). Each node has a position in space,
//! and the distance between two positions is the estimated round trip in seconds.
//!
//! [`Vivaldi`] updates this node's coordinate after each ping whose ack carries the peer's
//! coordinate. It is deterministic: the random direction that separates two coincident nodes is
//! derived from a seed.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use herald_msgpack::{ReadError, Reader, Writer, read_map};

use super::node::Name;
pub use herald_types::Coordinate;

/// Number of dimensions of a coordinate.
pub const DIMENSIONS: usize = Coordinate::DIMENSIONS;

/// The version byte that precedes the coordinate in an ack.
const VERSION: u8 = 1;
/// Longer round trips are discarded because they say nothing about distance.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(10);
/// Upper bound of the error estimate, which says how uncertain a coordinate is. A node with no
/// measurements starts with this value.
const MAX_ERROR: f64 = 1.5;
/// Maximum weight of a new sample in the error estimate.
const ERROR_WEIGHT: f64 = 0.25;
/// A sample moves the coordinate by at most this fraction of the difference between the measured
/// and the estimated round trip.
const FORCE_WEIGHT: f64 = 0.25;
/// Number of recent samples from which the adjustment (see `update_adjustment`) is averaged.
const ADJUSTMENT_SAMPLES: usize = 20;
/// Number of round trips per peer in the median filter.
const FILTER_SAMPLES: usize = 3;
/// Minimum height in seconds. The height models the latency between a node and the network core.
const MIN_HEIGHT: f64 = 1e-5;
/// Distance from the origin, in seconds, at which gravity moves a coordinate by 1 s per update.
/// Gravity pulls coordinates towards the origin, so that they do not all drift away together.
const GRAVITY_DISTANCE: f64 = 150.0;
/// Distances below this many seconds count as zero.
const ZERO_THRESHOLD: f64 = 1e-6;

/// A round-trip sample was discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SampleError {
    /// The peer's coordinate has an infinite or NaN component.
    #[error("coordinate has a non-finite component")]
    Coordinate,
    /// The round trip took too long.
    #[error("round trip of {0:?} is longer than {MAX_ROUND_TRIP:?}")]
    RoundTrip(Duration),
}

/// An ack's payload does not contain a coordinate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The payload is empty or has an unsupported version.
    #[error("payload version is not {VERSION}")]
    Version,
    /// The payload is truncated or malformed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The coordinate has the wrong number of dimensions.
    #[error("coordinate has {0} dimensions, not {DIMENSIONS}")]
    Dimensions(usize),
}

/// Decodes the sender's coordinate from an ack's payload. It may still have non-finite components
/// (see [`Coordinate::is_valid`]).
///
/// # Errors
/// The payload does not contain a coordinate.
pub fn read_payload(payload: &[u8]) -> Result<Coordinate, PayloadError> {
    let (version, map) = payload.split_first().ok_or(PayloadError::Version)?;
    if *version != VERSION {
        return Err(PayloadError::Version);
    }
    let mut reader = Reader::new(map);
    read_map!(reader {
        b"Adjustment" => adjustment = reader.float()?,
        b"Error" => error = reader.float()?,
        b"Height" => height = reader.float()?,
        b"Vec" => vector = Some(read_vector(&mut reader)?),
    });
    let vector = vector.ok_or(PayloadError::Dimensions(0))?;
    Ok(Coordinate { vector, error, adjustment, height })
}

fn read_vector(reader: &mut Reader<'_>) -> Result<[f64; DIMENSIONS], PayloadError> {
    let dimensions = reader.array()?;
    if dimensions != DIMENSIONS {
        return Err(PayloadError::Dimensions(dimensions));
    }
    let mut vector = [0.0; DIMENSIONS];
    for component in &mut vector {
        *component = reader.float()?;
    }
    Ok(vector)
}

/// Appends the ack payload that carries this node's `coordinate`.
pub fn write_payload(coordinate: &Coordinate, out: &mut Vec<u8>) {
    out.push(VERSION);
    let mut writer = Writer::old_dialect(out);
    writer.map(4);
    writer.key("Adjustment").float(coordinate.adjustment);
    writer.key("Error").float(coordinate.error);
    writer.key("Height").float(coordinate.height);
    writer.key("Vec").array(DIMENSIONS);
    for component in coordinate.vector {
        writer.float(component);
    }
}

/// The last coordinate and round trips of one peer.
#[derive(Clone, Debug)]
struct PeerSamples {
    coordinate: Coordinate,
    /// The last round trips in seconds, oldest first.
    round_trips: [f64; FILTER_SAMPLES],
    /// Number of valid entries in `round_trips`.
    count: usize,
}

impl PeerSamples {
    /// Records a round trip and returns the median of the most recent ones.
    fn record_and_median(&mut self, seconds: f64) -> f64 {
        if self.count == FILTER_SAMPLES {
            self.round_trips.rotate_left(1);
            self.count -= 1;
        }
        self.round_trips[self.count] = seconds;
        self.count += 1;

        let mut sorted = self.round_trips;
        let measured = &mut sorted[..self.count];
        measured.sort_by(f64::total_cmp);
        measured.get(self.count / 2).copied().unwrap_or(seconds)
    }
}

/// Maintains this node's Vivaldi coordinate.
#[derive(Debug)]
pub struct Vivaldi {
    own: Coordinate,
    /// Recent differences between measured and estimated round trips, in seconds. The adjustment is
    /// computed from them.
    adjustment_samples: [f64; ADJUSTMENT_SAMPLES],
    /// Index of the entry of `adjustment_samples` that is overwritten next.
    next_sample: usize,
    peers: BTreeMap<Name, PeerSamples>,
    resets: u64,
    random: StdRng,
}

impl Vivaldi {
    /// Creates the state of a node with no measurements.
    pub fn new(seed: u64) -> Self {
        Self {
            own: Coordinate::ORIGIN,
            adjustment_samples: [0.0; ADJUSTMENT_SAMPLES],
            next_sample: 0,
            peers: BTreeMap::new(),
            resets: 0,
            random: StdRng::seed_from_u64(seed),
        }
    }

    /// Returns this node's coordinate.
    pub fn own(&self) -> Coordinate {
        self.own
    }

    /// Returns the coordinate that `node` last sent.
    pub fn peer_coordinate(&self, node: &str) -> Option<Coordinate> {
        self.peers.get(node).map(|peer| peer.coordinate)
    }

    /// Returns how often the coordinate became invalid and was reset.
    pub fn resets(&self) -> u64 {
        self.resets
    }

    /// Removes the samples of `node`. They never expire, so the caller must do this for each node
    /// that stops being a member.
    pub fn forget(&mut self, node: &str) {
        self.peers.remove(node);
    }

    /// Updates this node's coordinate from a round trip to `node`, which reported the coordinate
    /// `other`.
    ///
    /// # Errors
    /// The sample is implausible. Nothing was changed.
    pub fn measure(
        &mut self,
        node: &Name,
        other: Coordinate,
        round_trip: Duration,
    ) -> Result<(), SampleError> {
        if !other.is_valid() {
            return Err(SampleError::Coordinate);
        }
        if round_trip > MAX_ROUND_TRIP {
            return Err(SampleError::RoundTrip(round_trip));
        }

        let peer = self.peers.entry(node.clone()).or_insert(PeerSamples {
            coordinate: other,
            round_trips: [0.0; FILTER_SAMPLES],
            count: 0,
        });
        peer.coordinate = other;

        // Use the median, so that one delayed ack does not move the coordinate.
        let seconds = peer.record_and_median(round_trip.as_secs_f64());
        self.update_position(&other, seconds);
        self.update_adjustment(&other, seconds);
        self.apply_gravity();

        // Finite but huge inputs can overflow to infinity or NaN.
        if !self.own.is_valid() {
            self.own = Coordinate::ORIGIN;
            self.adjustment_samples = [0.0; ADJUSTMENT_SAMPLES];
            self.resets += 1;
        }
        Ok(())
    }

    /// Moves the coordinate as if a spring with the length of the round trip joined the two nodes.
    fn update_position(&mut self, other: &Coordinate, seconds: f64) {
        let distance = distance(&self.own, other);
        // The round trip is a divisor below, so it must not be zero.
        let seconds = seconds.max(ZERO_THRESHOLD);
        let relative_error = (distance - seconds).abs() / seconds;

        // The less certain this node is compared with the peer, the further it moves.
        let weight = self.own.error / (self.own.error + other.error).max(ZERO_THRESHOLD);

        // The error estimate is a moving average of the relative errors.
        let sample_share = ERROR_WEIGHT * weight;
        let averaged_error = sample_share * relative_error + self.own.error * (1.0 - sample_share);
        self.own.error = averaged_error.min(MAX_ERROR);

        let force = FORCE_WEIGHT * weight * (seconds - distance);
        self.apply_force(force, other);
    }

    /// Updates the adjustment, which corrects for latency that the Euclidean model cannot express.
    fn update_adjustment(&mut self, other: &Coordinate, seconds: f64) {
        self.adjustment_samples[self.next_sample] = seconds - raw_distance(&self.own, other);
        self.next_sample = (self.next_sample + 1) % ADJUSTMENT_SAMPLES;
        let sum: f64 = self.adjustment_samples.iter().sum();
        // Take half of the mean, because a distance includes the adjustments of both nodes.
        #[expect(clippy::cast_precision_loss, reason = "20 samples")]
        let divisor = (2 * ADJUSTMENT_SAMPLES) as f64;
        self.own.adjustment = sum / divisor;
    }

    /// Pulls the coordinate towards the origin, so that the pool as a whole does not drift.
    fn apply_gravity(&mut self) {
        let origin = Coordinate::ORIGIN;
        let force = -(distance(&origin, &self.own) / GRAVITY_DISTANCE).powi(2);
        self.apply_force(force, &origin);
    }

    /// Moves this node's coordinate away from `other` by `force` seconds. A negative force moves it
    /// closer.
    fn apply_force(&mut self, force: f64, other: &Coordinate) {
        let (direction, magnitude) = self.direction_from(other);
        for (component, unit_component) in self.own.vector.iter_mut().zip(direction) {
            *component += unit_component * force;
        }
        // Coincident nodes have no distance to divide by, so the height stays as it is.
        if magnitude > ZERO_THRESHOLD {
            let height = (self.own.height + other.height) * force / magnitude + self.own.height;
            self.own.height = height.max(MIN_HEIGHT);
        }
    }

    /// Returns the unit vector from `other` to this node and the distance between them. If they
    /// coincide, returns a random direction and zero.
    fn direction_from(&mut self, other: &Coordinate) -> ([f64; DIMENSIONS], f64) {
        let direction = difference(&self.own, other);
        let magnitude = length(&direction);
        if magnitude > ZERO_THRESHOLD {
            return (direction.map(|component| component / magnitude), magnitude);
        }

        // All nodes start at the origin, and need some direction in which to move apart.
        let random_vector: [f64; DIMENSIONS] =
            std::array::from_fn(|_| self.random.random_range(-0.5..0.5));
        let random_length = length(&random_vector);
        if random_length > ZERO_THRESHOLD {
            let direction = random_vector.map(|component| component / random_length);
            return (direction, 0.0);
        }

        // The random vector was nearly zero too. Fall back to the first axis.
        let mut first_axis = [0.0; DIMENSIONS];
        first_axis[0] = 1.0;
        (first_axis, 0.0)
    }
}

/// Returns the vector from `other` to `one`.
fn difference(one: &Coordinate, other: &Coordinate) -> [f64; DIMENSIONS] {
    std::array::from_fn(|axis| one.vector[axis] - other.vector[axis])
}

fn length(vector: &[f64; DIMENSIONS]) -> f64 {
    let sum_of_squares: f64 = vector.iter().map(|component| component * component).sum();
    sum_of_squares.sqrt()
}

/// Distance in seconds, without adjustments.
fn raw_distance(one: &Coordinate, other: &Coordinate) -> f64 {
    length(&difference(one, other)) + one.height + other.height
}

/// Returns the distance in seconds. Unlike [`Coordinate::distance`], it does not clamp the result,
/// so that non-finite values propagate.
fn distance(one: &Coordinate, other: &Coordinate) -> f64 {
    let raw = raw_distance(one, other);
    let adjusted = raw + one.adjustment + other.adjustment;
    // Adjustments can be negative, but a distance must stay positive.
    if adjusted > 0.0 { adjusted } else { raw }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The payload of an ack from a real agent, in hex.
    const PAYLOAD: &str = "0184aa41646a7573746d656e74cb3f1113a36b0d86a0a54572726f72cb3fc52c0d87255f\
        a6a6486569676874cb3f04fbf07dcb4198a356656398cbbf3509c16740f547cb3f018faad27c3d7dcb3f2b433e4d\
        37e1d0cbbf1bcd015b4547c8cb3f2c9ae435a21941cb3f21079be229cb9fcb3ecaf8f509815c7acbbf35a0a23a2d\
        5005";

    fn name(number: usize) -> Name {
        format!("n{number}").into()
    }

    fn payload() -> Vec<u8> {
        data_encoding::HEXLOWER.decode(PAYLOAD.as_bytes()).unwrap()
    }

    #[test]
    fn real_agent_coordinate_round_trips_exactly() {
        let coordinate = read_payload(&payload()).unwrap();
        assert!((coordinate.error - 0.165_407).abs() < 1e-5, "{coordinate:?}");
        assert!(coordinate.height >= MIN_HEIGHT);
        let mut encoded = Vec::new();
        write_payload(&coordinate, &mut encoded);
        assert_eq!(encoded, payload());
        assert_eq!(encoded.len(), 130);
    }

    #[test]
    fn wrong_version_or_dimensions_are_rejected() {
        assert_eq!(read_payload(b""), Err(PayloadError::Version));
        let mut other = payload();
        // The first byte is the version.
        other[0] = 2;
        assert_eq!(read_payload(&other), Err(PayloadError::Version));
        // Version 1, then the MessagePack map `{"Vec": [0, 0, 0, 0, 0, 0, 0]}`.
        let seven_dimensions = b"\x01\x81\xa3Vec\x97\x00\x00\x00\x00\x00\x00\x00";
        assert_eq!(read_payload(seven_dimensions), Err(PayloadError::Dimensions(7)));
        // Version 1, then an empty map.
        assert_eq!(read_payload(b"\x01\x80"), Err(PayloadError::Dimensions(0)));
    }

    #[test]
    fn implausible_samples_are_ignored() {
        let mut vivaldi = Vivaldi::new(1);
        let node = name(1);
        for number in [f64::NAN, f64::INFINITY] {
            let mut other = Coordinate::ORIGIN;
            other.vector[3] = number;
            let result = vivaldi.measure(&node, other, Duration::from_millis(1));
            assert_eq!(result, Err(SampleError::Coordinate));
        }

        let too_long = MAX_ROUND_TRIP + Duration::from_nanos(1);
        let result = vivaldi.measure(&node, Coordinate::ORIGIN, too_long);
        assert_eq!(result, Err(SampleError::RoundTrip(too_long)));
        assert_eq!(vivaldi.own(), Coordinate::ORIGIN);
        assert_eq!(vivaldi.peer_coordinate("n1"), None);
    }

    #[test]
    fn overflow_resets_the_coordinate() {
        let mut vivaldi = Vivaldi::new(1);
        let mut other = Coordinate::ORIGIN;
        other.vector = [1e308; DIMENSIONS];
        vivaldi.measure(&name(1), other, Duration::from_millis(1)).unwrap();

        assert_eq!(vivaldi.resets(), 1);
        assert_eq!(vivaldi.own(), Coordinate::ORIGIN);
    }

    #[test]
    fn median_filter_drops_one_outlier() {
        let mut peer = PeerSamples {
            coordinate: Coordinate::ORIGIN,
            round_trips: [0.0; FILTER_SAMPLES],
            count: 0,
        };
        let medians: Vec<_> = [0.2, 0.1, 0.9, 0.3, 0.2]
            .into_iter()
            .map(|seconds| peer.record_and_median(seconds))
            .collect();
        // The outlier 0.9 never becomes the median. Of only two samples, the larger one counts.
        assert_eq!(medians, [0.2, 0.2, 0.2, 0.3, 0.3]);
    }

    #[test]
    fn coincident_nodes_separate_to_the_round_trip() {
        let mut vivaldi = Vivaldi::new(7);
        let other = Coordinate::ORIGIN;
        for _ in 0..200 {
            vivaldi.measure(&name(1), other, Duration::from_millis(100)).unwrap();
        }

        let estimated = vivaldi.own().distance(&other).as_secs_f64();
        assert!((estimated - 0.1).abs() < 0.005, "{estimated}");
        assert!(vivaldi.own().height >= MIN_HEIGHT);
    }

    #[test]
    fn gravity_pulls_towards_the_origin() {
        let mut vivaldi = Vivaldi::new(7);
        vivaldi.own.vector[0] = 100.0;
        let before = length(&vivaldi.own.vector);
        vivaldi.apply_gravity();
        assert!(length(&vivaldi.own.vector) < before);
        assert!(vivaldi.own.vector[1..].iter().all(|component| *component == 0.0));
    }

    #[test]
    fn same_seed_gives_same_coordinate() {
        let run = |seed| {
            let mut vivaldi = Vivaldi::new(seed);
            for number in 0..10 {
                let trip = Duration::from_millis(10 + number);
                vivaldi.measure(&name(1), Coordinate::ORIGIN, trip).unwrap();
            }
            vivaldi.own()
        };
        assert_eq!(run(3), run(3));
        assert_ne!(run(3), run(4));
    }

    /// Models two sites 40 ms apart, one with the even nodes and one with the odd nodes. Each node
    /// also has its own access latency.
    fn round_trip(one: usize, other: usize) -> Duration {
        let is_same_site = one % 2 == other % 2;
        let network_micros = if is_same_site { 2_000 } else { 40_000 };
        let access_micros = 100 * (one + other);
        Duration::from_micros(network_micros + u64::try_from(access_micros).unwrap())
    }

    #[test]
    fn estimates_converge_to_the_round_trips_of_a_network() {
        const NODES: usize = 12;
        // Each node's number is also its seed.
        let mut nodes: Vec<_> = (0..12).map(Vivaldi::new).collect();
        let mut random = StdRng::seed_from_u64(42);
        for _ in 0..1_000 {
            for one in 0..NODES {
                // Each node measures the round trip to a random other node.
                let other = (one + random.random_range(1..NODES)) % NODES;
                let remote = nodes[other].own();
                nodes[one].measure(&name(other), remote, round_trip(one, other)).unwrap();
            }
        }

        let mut relative_error = 0.0;
        let mut pairs = 0.0;
        for one in 0..NODES {
            for other in 0..one {
                let truth = round_trip(one, other).as_secs_f64();
                let estimate = nodes[one].own().distance(&nodes[other].own());
                relative_error += (estimate.as_secs_f64() - truth).abs() / truth;
                pairs += 1.0;
            }
        }
        assert!(relative_error / pairs < 0.1, "mean error {}", relative_error / pairs);
        assert!(nodes.iter().all(|vivaldi| vivaldi.resets() == 0));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = read_payload(&bytes);
        }

        #[test]
        fn coordinate_stays_finite(
            measurements in proptest::collection::vec(
                (proptest::array::uniform8(-1e9..1e9_f64), -9.0..9.0_f64, 0_u64..10_000_000),
                0..50,
            ),
        ) {
            let mut vivaldi = Vivaldi::new(1);
            for (vector, number, micros) in measurements {
                let other = Coordinate { vector, error: number, adjustment: number, height: number };
                let trip = Duration::from_micros(micros);
                vivaldi.measure(&name(1), other, trip).unwrap();
                prop_assert!(vivaldi.own().is_valid());
                prop_assert!(vivaldi.own().height >= MIN_HEIGHT);
            }
        }
    }
}
