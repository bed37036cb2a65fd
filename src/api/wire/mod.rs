//! Requests and rows of the agent RPC as they stand on the wire: maps with the field names of Go
//! structs, every key written, in order.
//!
//! Owns the names and the defaults: what is absent or nil is the zero of its type, unknown keys are
//! skipped. What is checked is checked later, by the drafts. No type of this module leaves
//! `api`.
//!
//! Source: the recorded calls in `tests/vectors/rpc`.

mod coordinate;
mod draft;
mod internal;
pub(super) mod json;
mod model;
mod node;
mod query;
#[cfg(test)]
mod reply;
mod request;
mod rest;
mod rows;
mod service;
mod status;
mod value;
mod write;

pub(super) use self::coordinate::*;
pub(super) use self::internal::*;
pub(super) use self::node::*;
pub(super) use self::query::*;
#[cfg(test)]
pub(super) use self::reply::*;
pub(super) use self::request::*;
pub(super) use self::rest::{CheckRest, ServiceRest};
pub(super) use self::rows::{Rows, read_answer};
pub(super) use self::service::*;
pub(super) use self::status::*;
pub(super) use self::value::{Decode, DecodeError, Encode, Fields, Map, Part, Raw, Text};

/// Defines a structure with its names on the wire, in their order; `flatten` takes in the fields of
/// another one, as Go does with embedded structs. Fields of `later` releases of Consul are written
/// only where they are not the zero of their type, so that rows without them stay as short as they
/// were.
macro_rules! record {
    (
        $(#[$attribute:meta])*
        $name:ident $(<$life:lifetime>)? {
            $($(#[$field_attribute:meta])* $key:literal $field:ident: $kind:ty,)*
            $(later { $($later_key:literal $later:ident: $later_kind:ty,)+ })?
            $(flatten { $($part:ident: $part_kind:ty),+ $(,)? })?
        }
    ) => {
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, PartialEq)]
        pub(in crate::api) struct $name $(<$life>)? {
            $($(#[$field_attribute])* pub(in crate::api) $field: $kind,)*
            $($(pub(in crate::api) $later: $later_kind,)+)?
            $($(pub(in crate::api) $part: $part_kind,)+)?
        }

        impl<'a> $crate::api::wire::value::Fields<'a> for $name $(<$life>)? {
            fn take(
                &mut self,
                key: &[u8],
                reader: &mut $crate::msgpack::Reader<'a>,
            ) -> Result<bool, $crate::api::wire::DecodeError> {
                $(
                    if key == $key.as_bytes() {
                        let read = $crate::api::wire::Decode::read(reader);
                        self.$field = read.map_err(|error: $crate::api::wire::DecodeError| error.at($key))?;
                        return Ok(true);
                    }
                )*
                $($(
                    if key == $later_key.as_bytes() {
                        let read = $crate::api::wire::Decode::read(reader);
                        self.$later = read.map_err(|error: $crate::api::wire::DecodeError| error.at($later_key))?;
                        return Ok(true);
                    }
                )+)?
                $($(
                    if $crate::api::wire::value::Fields::take(&mut self.$part, key, reader)? {
                        return Ok(true);
                    }
                )+)?
                Ok(false)
            }

            fn give<'s>(
                &'s self,
                fields: &mut Vec<(&'static str, &'s dyn $crate::api::wire::Encode)>,
            ) {
                $(fields.push(($key, &self.$field));)*
                $($(
                    if !$crate::api::wire::value::is_zero(&self.$later) {
                        fields.push(($later_key, &self.$later));
                    }
                )+)?
                $($($crate::api::wire::value::Fields::give(&self.$part, fields);)+)?
            }
        }

        impl<'a> $crate::api::wire::Decode<'a> for $name $(<$life>)? {
            fn read(
                reader: &mut $crate::msgpack::Reader<'a>,
            ) -> Result<Self, $crate::api::wire::DecodeError> {
                $crate::api::wire::value::read_fields(reader)
            }
        }

        impl $(<$life>)? $crate::api::wire::Encode for $name $(<$life>)? {
            fn write(&self, writer: &mut $crate::msgpack::Writer<'_>) {
                $(
                    if $(!$crate::api::wire::value::is_zero(&self.$later))||+ {
                        return $crate::api::wire::value::write_fields(self, writer);
                    }
                )?
                record!(@write self writer [$($key $field)*] [$($($part)+)?]);
            }
        }
    };
    // The order of the text is that of the keys, which the compiler checks.
    (@write $record:ident $writer:ident [$($key:literal $field:ident)*] []) => {
        const KEYS: &[&str] = &[$($key),*];
        const { $crate::api::wire::value::assert_in_order(KEYS) };
        $writer.map(KEYS.len());
        $(
            $writer.text($key);
            $crate::api::wire::Encode::write(&$record.$field, $writer);
        )*
    };
    // Fields of others come in between.
    (@write $record:ident $writer:ident [$($key:literal $field:ident)*] [$($part:ident)+]) => {
        $crate::api::wire::value::write_fields($record, $writer);
    };
}
use record;

#[cfg(test)]
mod tests;
