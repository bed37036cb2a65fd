//! Finds where values end in input that arrives piece by piece.

use super::reader::{DEPTH_MAX, ReadError, measure};

/// Walks over values without reading them, and goes on where it stopped when more input is there.
///
/// It is given all input from the first value on each time, and looks at no octet twice. It keeps
/// one number for each level of nesting.
#[derive(Clone, Debug)]
pub struct Scanner {
    /// Octets that belong to the values as far as they have been walked; may be ahead of the input.
    position: usize,
    /// Values that are still to come, the innermost array or map last.
    pending: Vec<usize>,
    octets_max: usize,
}

impl Scanner {
    /// Walks over `values` values that take `octets_max` octets at most.
    pub fn new(values: usize, octets_max: usize) -> Self {
        Self {
            position: 0,
            pending: vec![values],
            octets_max,
        }
    }

    /// The octets that all values take, once they are all in `input`.
    ///
    /// # Errors
    /// What is there begins no value, is nested too deeply, or announces more than the limit; no
    /// later input can make it good.
    pub fn advance(&mut self, input: &[u8]) -> Result<Option<usize>, ReadError> {
        loop {
            while self.pending.pop_if(|values| *values == 0).is_some() {}
            let Some(values) = self.pending.last_mut() else {
                return Ok((self.position <= input.len()).then_some(self.position));
            };
            let Some(value) = input.get(self.position..) else {
                return Ok(None);
            };
            let Some((octets, inner)) = measure(value)? else {
                return Ok(None);
            };
            *values -= 1;
            self.position = self.position.saturating_add(octets);
            // Each value takes an octet at least.
            if self.position.saturating_add(inner) > self.octets_max {
                return Err(ReadError::Limit {
                    octets_max: self.octets_max,
                });
            }
            if inner > 0 {
                self.pending.push(inner);
                // The first number is not a level of nesting.
                if self.pending.len() > DEPTH_MAX + 1 {
                    return Err(ReadError::Depth);
                }
            }
        }
    }
}
