//! Finds where msgpack values end, in input that arrives in pieces.

use super::reader::{MAX_DEPTH, ReadError, measure};

/// Steps over values without decoding them, and resumes when more input arrives.
///
/// Each call must be given all input from the first value on, but no byte is examined twice. The
/// scanner's state is one counter per nesting level.
#[derive(Clone, Debug)]
pub struct Scanner {
    /// Offset of the end of the values scanned so far. It is beyond the input while the payload of
    /// the last scanned value is still arriving.
    position: usize,
    /// Number of values still expected at each nesting level, innermost last.
    pending: Vec<usize>,
    max_bytes: usize,
}

impl Scanner {
    /// Creates a scanner for `values` values, with a limit on their total size in bytes.
    pub fn new(values: usize, max_bytes: usize) -> Self {
        Self { position: 0, pending: vec![values], max_bytes }
    }

    /// Returns the total size of the values once all of them are in `input`, or `None` if more
    /// input is needed.
    ///
    /// # Errors
    /// A value starts with an invalid type marker, the input is nested too deeply, or it declares
    /// more than `max_bytes` bytes. More input cannot fix that.
    pub fn advance(&mut self, input: &[u8]) -> Result<Option<usize>, ReadError> {
        loop {
            // Close every container whose values have all been seen.
            while self.pending.last() == Some(&0) {
                self.pending.pop();
            }
            let Some(pending_values) = self.pending.last_mut() else {
                // The last value's payload may not have arrived yet.
                let is_complete = self.position <= input.len();
                return Ok(is_complete.then_some(self.position));
            };

            // The previous value's payload is still incomplete.
            let Some(value) = input.get(self.position..) else {
                return Ok(None);
            };
            // If the header is incomplete, no state changes, so the next call retries it.
            let Some(size) = measure(value)? else {
                return Ok(None);
            };

            *pending_values -= 1;
            self.position = self.position.saturating_add(size.bytes);
            // Each nested value takes at least one byte, so a container that cannot fit is rejected
            // before its values arrive.
            if self.position.saturating_add(size.nested_values) > self.max_bytes {
                return Err(ReadError::Limit { max_bytes: self.max_bytes });
            }
            if size.nested_values > 0 {
                self.pending.push(size.nested_values);
                // The first counter is for the top-level values, and is not a nesting level.
                if self.pending.len() > MAX_DEPTH + 1 {
                    return Err(ReadError::Depth);
                }
            }
        }
    }
}
