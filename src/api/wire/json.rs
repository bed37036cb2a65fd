//! Values that are carried as agents wrote them, as the HTTP API shows and takes them.

use serde_json::Value;

use crate::msgpack::{ReadError, Reader, Writer};

/// The next value. Text that is no UTF-8 is replaced.
///
/// # Errors
/// [`ReadError`]; also for numbers that JSON cannot have.
pub(in crate::api) fn read(reader: &mut Reader<'_>) -> Result<Value, ReadError> {
    let text = |reader: &mut Reader<'_>| Ok(String::from_utf8_lossy(reader.octets()?).into_owned());
    Ok(match reader.rest().first() {
        Some(0xc0) => {
            reader.skip()?;
            Value::Null
        }
        Some(0xc2 | 0xc3) => reader.boolean()?.into(),
        Some(0xca | 0xcb) => reader.float()?.into(),
        Some(0xcf) => reader.unsigned::<u64>()?.into(),
        Some(0xa0..=0xbf | 0xd9..=0xdb | 0xc4..=0xc6) => text(reader)?.into(),
        Some(0x90..=0x9f | 0xdc | 0xdd) => {
            let items = (0..reader.array()?).map(|_| read(reader));
            Value::Array(items.collect::<Result<_, _>>()?)
        }
        Some(0x80..=0x8f | 0xde | 0xdf) => {
            let pairs = (0..reader.map()?).map(|_| Ok((text(reader)?, read(reader)?)));
            Value::Object(pairs.collect::<Result<_, ReadError>>()?)
        }
        _ => reader.signed::<i64>()?.into(),
    })
}

/// Appends `value`.
pub(in crate::api) fn write(value: &Value, writer: &mut Writer<'_>) {
    match value {
        Value::Null => writer.nil(),
        Value::Bool(value) => writer.boolean(*value),
        Value::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(number), _) => writer.signed(number),
            (_, Some(number)) => writer.unsigned(number),
            _ => writer.float(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => writer.text(text),
        Value::Array(items) => {
            writer.array(items.len());
            for item in items {
                write(item, writer);
            }
        }
        Value::Object(pairs) => {
            writer.map(pairs.len());
            for (key, value) in pairs {
                writer.text(key);
                write(value, writer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_kind_of_value_is_read_as_it_was_written() {
        let value = json!({
            "empty": [null, {}, [], ""], "numbers": [0, -1, 200, -40_000, u64::MAX, 0.5],
            "text": "ä", "truth": [true, false],
        });
        let mut octets = Vec::new();
        write(&value, &mut Writer::old(&mut octets));
        let mut reader = Reader::new(&octets);
        assert_eq!(read(&mut reader), Ok(value));
        assert!(reader.rest().is_empty());
    }

    #[test]
    fn what_is_cut_is_an_error() {
        for octets in [&[][..], &[0x91], &[0x81, 0xa1], &[0xcf, 1]] {
            assert!(read(&mut Reader::new(octets)).is_err(), "{octets:?}");
        }
    }
}
