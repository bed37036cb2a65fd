//! Reads the JSON of the records that are declared as `Name: Deserialize`, for clients of the HTTP
//! API.
//!
//! Each function that is named after a rule of [`super::json`] undoes that rule. As in msgpack, a
//! missing or `null` field is its type's zero value, and unknown keys are skipped. As in Go, the
//! case of a key does not matter. So a record also reads what Consul and other releases of herald
//! send.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error as _, IgnoredAny, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use herald_runtime::clock::Utc;
use herald_types::MemberStatus;
use herald_types::duration::SignedDuration;

// These rules need no function of their own. `record!` finds them by name.
pub use self::duration as duration_or_zero;
pub use self::value as hidden;
pub use self::value as omit_zero;

/// A record whose fields can be read from a JSON object.
pub trait JsonFields: Default {
    /// Reads the next value of `map` if the record has the field `key`, and returns whether it does.
    ///
    /// # Errors
    /// The value does not fit the field.
    fn read_field<'de, M: MapAccess<'de>>(
        &mut self,
        key: &str,
        map: &mut M,
    ) -> Result<bool, M::Error>;
}

/// Reads a record.
///
/// # Errors
/// The input is not an object, or a value does not fit its field.
pub fn record<'de, D: Deserializer<'de>, T: JsonFields>(input: D) -> Result<T, D::Error> {
    input.deserialize_map(RecordVisitor(PhantomData))
}

/// Reads the value of a field that is written as it is.
///
/// # Errors
/// The value has another type.
pub fn value<'de, M: MapAccess<'de>, T: Deserialize<'de> + Default>(
    map: &mut M,
) -> Result<T, M::Error> {
    Ok(map.next_value::<Option<T>>()?.unwrap_or_default())
}

/// Reads a duration such as `1m30s` as nanoseconds.
///
/// # Errors
/// The value is not such a duration.
pub fn duration<'de, M: MapAccess<'de>>(map: &mut M) -> Result<i64, M::Error> {
    let text: String = value(map)?;
    if text.is_empty() {
        return Ok(0);
    }
    let nanoseconds = match herald_types::duration::parse(&text).map_err(M::Error::custom)? {
        SignedDuration::NonNegative(length) => length.as_nanos().cast_signed(),
        SignedDuration::Negative(length) => -length.as_nanos().cast_signed(),
    };
    i64::try_from(nanoseconds).map_err(M::Error::custom)
}

/// Reads an RFC 3339 time as Unix milliseconds.
///
/// # Errors
/// The value is not such a time.
pub fn time<'de, M: MapAccess<'de>>(map: &mut M) -> Result<u64, M::Error> {
    let text: String = value(map)?;
    if text.is_empty() {
        return Ok(0);
    }
    let Some(since_epoch) = Utc::parse(&text) else {
        return Err(M::Error::invalid_value(Unexpected::Str(&text), &"an RFC 3339 time"));
    };
    u64::try_from(since_epoch.as_millis()).map_err(M::Error::custom)
}

/// Reads the name of a member's status as its number. An unknown name counts as `none`.
///
/// # Errors
/// The value is not a string.
pub fn member_status<'de, M: MapAccess<'de>>(map: &mut M) -> Result<u8, M::Error> {
    let name: String = value(map)?;
    let status: MemberStatus = name.parse().unwrap_or(MemberStatus::None);
    Ok(status as u8)
}

struct RecordVisitor<T>(PhantomData<T>);

impl<'de, T: JsonFields> Visitor<'de> for RecordVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<T, M::Error> {
        let mut fields = T::default();
        while let Some(key) = map.next_key::<String>()? {
            if !fields.read_field(&key, &mut map)? {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(fields)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::MemberStatus;
    use crate::{Text, record};

    record! {
        /// A record with a field for each rule.
        Sample<'a>: Deserialize {
            "Name" name: Text<'a>,
            "Tags" tags: Vec<String> => omit_zero,
            "Interval" interval: i64 => duration,
            "Timeout" timeout: i64 => duration_or_zero,
            "Since" since: u64 => time,
            "Status" status: u8 => member_status,
            "Index" index: u64 => hidden,
        }
    }

    fn read(json: Value) -> serde_json::Result<Sample<'static>> {
        serde_json::from_value(json)
    }

    #[test]
    fn record_reads_what_it_writes() {
        let filled = Sample {
            name: "a \"b\"".into(),
            tags: vec!["c".to_owned()],
            interval: 90_000_000_000,
            timeout: 1_500,
            since: 1_767_323_045_678,
            status: MemberStatus::Failed as u8,
            index: 0,
        };
        for sample in [filled, Sample::default()] {
            let text = serde_json::to_string(&sample).unwrap();
            assert_eq!(serde_json::from_str::<Sample<'_>>(&text).unwrap(), sample, "{text}");
        }
    }

    #[test]
    fn null_and_unknown_fields_are_tolerated() {
        let json = json!({
            "Name": null, "Tags": null, "Interval": null, "Since": null, "Status": "asleep",
            "Later": {"Name": "inner"},
        });
        assert_eq!(read(json).unwrap(), Sample::default());
    }

    #[test]
    fn case_of_a_key_does_not_matter() {
        assert_eq!(read(json!({"name": "web"})).unwrap(), read(json!({"Name": "web"})).unwrap());
        assert_ne!(read(json!({"name": "web"})).unwrap(), Sample::default());
    }

    #[test]
    fn duration_may_be_negative() {
        assert_eq!(read(json!({"Timeout": "-1ns"})).unwrap().timeout, -1);
    }

    #[test]
    fn value_that_does_not_fit_is_an_error() {
        for json in
            [json!([]), json!({"Name": 1}), json!({"Interval": "soon"}), json!({"Since": "today"})]
        {
            assert!(read(json.clone()).is_err(), "{json}");
        }
    }
}
