//! Deserializes JSON that other programs have written, in which a value of an unexpected type
//! counts as missing.
//!
//! Give the struct `#[serde(default)]`, and name one of these functions in the `deserialize_with`
//! of each field.

use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Deserializer};
use serde_json::Value;

/// Converts a JSON object to a struct. Any other value yields the default.
pub fn from_object<T: DeserializeOwned + Default>(value: &Value) -> T {
    // serde would also accept a list, and take its elements as the fields in order.
    if !value.is_object() {
        return T::default();
    }
    T::deserialize(value).unwrap_or_default()
}

/// Deserializes a scalar or a map. A value of another type yields the default.
///
/// # Errors
/// The input is not valid JSON.
pub fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let value = Value::deserialize(deserializer)?;
    Ok(serde_json::from_value(value).unwrap_or_default())
}

/// Deserializes a struct as [`from_object`] does.
///
/// # Errors
/// The input is not valid JSON.
pub fn object<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let value = Value::deserialize(deserializer)?;
    Ok(from_object(&value))
}

/// Deserializes a list of structs, each as [`from_object`] does. Any other value is an empty list.
///
/// # Errors
/// The input is not valid JSON.
pub fn objects<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let elements: Vec<Value> = or_default(deserializer)?;
    Ok(elements.iter().map(from_object).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{from_object, object, objects, or_default};

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default)]
    struct Item {
        #[serde(deserialize_with = "or_default")]
        name: String,
        #[serde(deserialize_with = "or_default")]
        count: u8,
    }

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default)]
    struct Order {
        #[serde(deserialize_with = "object")]
        first: Item,
        #[serde(deserialize_with = "objects")]
        rest: Vec<Item>,
    }

    fn named(name: &str) -> Item {
        Item { name: name.to_owned(), count: 0 }
    }

    #[test]
    fn odd_field_counts_as_missing_and_spares_the_others() {
        for count in [json!("1"), json!(-1), json!([1]), Value::Null] {
            let item: Item = from_object(&json!({"name": "a", "count": count, "other": 1}));
            assert_eq!(item, named("a"), "{count}");
        }
    }

    #[test]
    fn list_is_not_read_as_a_struct() {
        assert_eq!(from_object::<Item>(&json!(["a", 1])), Item::default());
        let order: Order = from_object(&json!({"first": ["a", 1], "rest": {"name": "b"}}));
        assert_eq!(order, Order::default());
    }

    #[test]
    fn odd_element_spares_the_others() {
        let order: Order = from_object(&json!({"rest": [7, {"name": "b"}]}));
        assert_eq!(order.rest, [Item::default(), named("b")]);
    }
}
