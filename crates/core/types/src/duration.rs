//! Durations in Go's syntax: `10s`, `1h30m`, `400ms`, `9.99s`, `-1s`.

use std::fmt::Write as _;
use std::time::Duration;

const NANOSECOND: u128 = 1;
const MICROSECOND: u128 = 1_000;
const MILLISECOND: u128 = 1_000_000;
const SECOND: u128 = 1_000_000_000;
const MINUTE: u128 = 60 * SECOND;
const HOUR: u128 = 60 * MINUTE;
/// Maximum duration in nanoseconds: 63 bits, or about 292 years.
const MAX_NANOSECONDS: u128 = i64::MAX as u128;
/// Number of significant fractional digits. A nanosecond is 1e-9 seconds, or 3e-13 hours.
const MAX_FRACTION_DIGITS: usize = 15;

/// A duration that may be negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignedDuration {
    /// Zero or more.
    NonNegative(Duration),
    /// Less than zero. Holds the absolute value.
    Negative(Duration),
}

/// The string is not a valid duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// Not a number with a unit.
    #[error("time: invalid duration {0:?}")]
    Invalid(String),
    /// A number without a unit.
    #[error("time: missing unit in duration {0:?}")]
    MissingUnit(String),
    /// A unit other than ns, us, ms, s, m, h. Holds the unit and the whole input.
    #[error("time: unknown unit {0:?} in duration {1:?}")]
    UnknownUnit(String, String),
}

/// Parses a duration: an optional sign, then numbers with units (`ns`, `us`, `ms`, `s`, `m`, `h`),
/// totalling at most 292 years. A bare `0` needs no unit.
///
/// # Errors
/// [`DurationError`].
pub fn parse(text: &str) -> Result<SignedDuration, DurationError> {
    let (is_negative, unsigned) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };

    // As in Go, zero is the only number that needs no unit.
    let nanoseconds = match unsigned {
        "0" => 0,
        _ => sum_components(text, unsigned)?,
    };
    let length = Duration::from_nanos(u64::try_from(nanoseconds).map_err(|_| invalid(text))?);

    // `-0s` is zero, not a negative duration.
    if is_negative && nanoseconds > 0 {
        Ok(SignedDuration::Negative(length))
    } else {
        Ok(SignedDuration::NonNegative(length))
    }
}

/// Formats a duration as Go does: `1h30m0s`, `5s`, `1.5s`, `400ms`, `0s`.
pub fn format(duration: Duration) -> String {
    let nanoseconds = duration.as_nanos();
    // Go prints a duration below one second in the largest unit that fits.
    let (unit, unit_name) = match nanoseconds {
        0 => return "0s".to_owned(),
        1..MICROSECOND => (NANOSECOND, "ns"),
        MICROSECOND..MILLISECOND => (MICROSECOND, "µs"),
        MILLISECOND..SECOND => (MILLISECOND, "ms"),
        _ => (SECOND, "s"),
    };

    let mut text = String::new();
    if nanoseconds >= HOUR {
        push_number(&mut text, nanoseconds / HOUR, "h");
    }
    // Go prints zero minutes after hours too: `24h0m0s`.
    if nanoseconds >= MINUTE {
        push_number(&mut text, nanoseconds % HOUR / MINUTE, "m");
    }

    // The remainder is printed in `unit`, with its fraction.
    let below_minute = nanoseconds % MINUTE;
    push_number(&mut text, below_minute / unit, "");
    if !below_minute.is_multiple_of(unit) {
        // `unit` is a power of ten, so this is the number of its decimal places: 9 for seconds.
        let digits = unit.ilog10() as usize;
        let fraction = format!("{:0digits$}", below_minute % unit);
        text.push('.');
        text.push_str(fraction.trim_end_matches('0'));
    }
    text.push_str(unit_name);
    text
}

fn push_number(text: &mut String, number: u128, unit: &str) {
    write!(text, "{number}{unit}").expect("writing to a string does not fail");
}

fn invalid(text: &str) -> DurationError {
    DurationError::Invalid(text.to_owned())
}

/// Sums the components of a string such as `1h30m`, in nanoseconds. `unsigned` is the input without
/// its sign, and `text` is the whole input, for error messages.
fn sum_components(text: &str, unsigned: &str) -> Result<u128, DurationError> {
    if unsigned.is_empty() {
        return Err(invalid(text));
    }

    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut remainder = unsigned;
    let mut total = 0_u128;
    while !remainder.is_empty() {
        let (number, after_number) = split_while(remainder, is_numeric);
        if number.is_empty() {
            return Err(invalid(text));
        }
        let (unit_name, after_unit) = split_while(after_number, |character| !is_numeric(character));
        let unit = parse_unit(unit_name, text)?;

        total += to_nanoseconds(number, unit).ok_or_else(|| invalid(text))?;
        // Go stores a duration as an `i64` of nanoseconds and rejects anything longer.
        if total > MAX_NANOSECONDS {
            return Err(invalid(text));
        }
        remainder = after_unit;
    }
    Ok(total)
}

fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    let end = text.find(|character| !predicate(character));
    text.split_at(end.unwrap_or(text.len()))
}

/// Returns the length of `unit` in nanoseconds. `text` is the whole input, for error messages.
fn parse_unit(unit: &str, text: &str) -> Result<u128, DurationError> {
    match unit {
        "ns" => Ok(NANOSECOND),
        // Go accepts both the micro sign (U+00B5) and the Greek letter mu (U+03BC).
        "us" | "µs" | "μs" => Ok(MICROSECOND),
        "ms" => Ok(MILLISECOND),
        "s" => Ok(SECOND),
        "m" => Ok(MINUTE),
        "h" => Ok(HOUR),
        "" => Err(DurationError::MissingUnit(text.to_owned())),
        _ => Err(DurationError::UnknownUnit(unit.to_owned(), text.to_owned())),
    }
}

/// Multiplies a decimal such as `1.5` by `unit`, truncating to nanoseconds. Returns `None` if it is
/// malformed or too large.
fn to_nanoseconds(number: &str, unit: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    // Either side of the point may be empty (`.5s`, `1.s`), but not both.
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return None;
    }

    let parse_digits = |digits: &str| match digits {
        "" => Some(0),
        _ => digits.parse::<u64>().ok().map(u128::from),
    };
    // Further digits are below a nanosecond, and could overflow the `u64`.
    let fraction = fraction.get(..MAX_FRACTION_DIGITS).unwrap_or(fraction);
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    Some(parse_digits(whole)? * unit + parse_digits(fraction)? * unit / scale)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_durations_sent_by_real_clients() {
        let millis =
            |milliseconds| Ok(SignedDuration::NonNegative(Duration::from_millis(milliseconds)));
        assert_eq!(parse("10s"), millis(10_000));
        assert_eq!(parse("1h30m"), millis(5_400_000));
        assert_eq!(parse("400ms"), millis(400));
        assert_eq!(parse("120000ms"), millis(120_000));
        assert_eq!(parse("9.99s"), millis(9_990));
        assert_eq!(parse("15.0s"), millis(15_000));
        assert_eq!(parse(".5s"), millis(500));
        assert_eq!(parse("0"), millis(0));
        assert_eq!(parse("-0s"), millis(0));
        assert_eq!(parse("+2s"), millis(2_000));
        assert_eq!(parse("-1s"), Ok(SignedDuration::Negative(Duration::from_secs(1))));
        assert_eq!(parse("999999h"), millis(999_999 * 3_600_000));
    }

    #[test]
    fn invalid_durations_report_the_reason() {
        let text = |input: &str| parse(input).unwrap_err().to_string();
        assert_eq!(text("abc"), "time: invalid duration \"abc\"");
        assert_eq!(text(""), "time: invalid duration \"\"");
        assert_eq!(text("20"), "time: missing unit in duration \"20\"");
        assert_eq!(text("5x"), "time: unknown unit \"x\" in duration \"5x\"");
        for input in ["-", ".s", "1..s", "1.1.1s", "s", "9999999h", "99999999999999999999s", "1 s"]
        {
            assert!(parse(input).is_err(), "{input:?}");
        }
    }

    #[test]
    fn durations_print_as_in_go() {
        for text in
            ["0s", "5s", "1m0s", "1h30m0s", "400ms", "1.5s", "1m0.25s", "24h0m0s", "7ns", "1.5µs"]
        {
            let Ok(SignedDuration::NonNegative(duration)) = parse(text) else {
                panic!("{text:?} is a duration");
            };
            assert_eq!(format(duration), text);
        }
    }

    proptest! {
        #[test]
        fn parse_never_panics(text in "[-+0-9.nuµmsh ]{0,40}") {
            let _ = parse(&text);
        }

        #[test]
        fn format_and_parse_round_trip(nanoseconds in 0..i64::MAX.unsigned_abs()) {
            let duration = Duration::from_nanos(nanoseconds);
            prop_assert_eq!(parse(&format(duration)), Ok(SignedDuration::NonNegative(duration)));
        }
    }
}
