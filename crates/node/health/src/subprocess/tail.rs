//! Captures the end of a long output in bounded memory.

use herald_types::excerpt::truncate_lossy;

/// The marker that precedes the output if its start was truncated.
pub(crate) const TRUNCATION_MARK: &str = "\n...\n";

/// The last bytes written, and the total number written.
#[derive(Debug)]
pub(crate) struct TailBuffer {
    buffer: Vec<u8>,
    max_bytes: usize,
    total: u64,
}

impl TailBuffer {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { buffer: Vec::new(), max_bytes, total: 0 }
    }

    /// Appends output. The buffer holds at most twice `max_bytes`, plus the latest chunk.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.total = self.total.saturating_add(bytes.len() as u64);
        self.buffer.extend_from_slice(bytes);
        // Trim only at twice the limit, so that the copying is amortised.
        if self.buffer.len() > self.max_bytes.saturating_mul(2) {
            self.trim();
        }
    }

    /// Returns the output. If it was truncated, a first line says so.
    pub(crate) fn into_string(mut self) -> String {
        self.trim();
        let is_complete = self.total <= u64::try_from(self.max_bytes).unwrap_or(u64::MAX);
        if is_complete {
            return truncate_lossy(&self.buffer, self.max_bytes);
        }

        let text = truncate_lossy(skip_partial_char(&self.buffer), self.max_bytes);
        let captured = self.buffer.len();
        let total = self.total;
        format!("Captured {captured} of {total} bytes{TRUNCATION_MARK}{text}")
    }

    fn trim(&mut self) {
        let excess = self.buffer.len().saturating_sub(self.max_bytes);
        drop(self.buffer.drain(..excess));
    }
}

/// Returns `bytes` without the remainder of a UTF-8 character at their start.
fn skip_partial_char(bytes: &[u8]) -> &[u8] {
    let is_continuation = |byte: u8| byte & 0b1100_0000 == 0b1000_0000;
    // A character has at most three continuation bytes.
    let skipped = bytes.iter().take(3).take_while(|byte| is_continuation(**byte)).count();
    bytes.get(skipped..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes `parts` into a buffer that retains `max_bytes`, and returns the resulting output.
    fn tail(max_bytes: usize, parts: &[&[u8]]) -> String {
        let mut tail = TailBuffer::new(max_bytes);
        for part in parts {
            tail.push(part);
        }
        assert!(tail.buffer.len() <= 2 * max_bytes);
        tail.into_string()
    }

    #[test]
    fn short_output_is_complete() {
        assert_eq!(tail(4, &[]), "");
        assert_eq!(tail(4, &[b"ab", b"cd"]), "abcd");
    }

    #[test]
    fn long_output_retains_the_end() {
        let parts: [&[u8]; 4] = [b"abc", b"defghijklm", b"n", b"op"];
        assert_eq!(tail(4, &parts), "Captured 4 of 16 bytes\n...\nmnop");
        assert_eq!(tail(0, &[b"abc"]), "Captured 0 of 3 bytes\n...\n");
    }

    #[test]
    fn truncation_respects_char_boundaries_and_limit() {
        let long = "a\u{e9}bc".as_bytes();
        // The last three bytes start in the middle of `é`, whose second byte is dropped.
        assert_eq!(tail(3, &[long]), "Captured 3 of 5 bytes\n...\nbc");
        // Each invalid byte becomes a replacement character of three bytes, and only one of those
        // fits the limit.
        assert_eq!(tail(4, &[b"\xff\xff\xff\xff"]), "\u{fffd}");
    }
}
