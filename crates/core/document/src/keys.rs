//! The `keys!` macro, which declares each configuration key once, on the field it sets.
//!
//! A declaration gives the key's meaning, default and range, whether it is reloadable, and its name
//! in `/v1/agent/self`. Each component declares its own settings struct, and the agent's `config`
//! module assembles them.

use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
pub use serde_json::Value as Json;
use serde_json::json;

use herald_types::duration;

use super::fields::{Field, Fields, FromField};
use super::tree::{Entry, Value};

/// Defines a settings struct with its defaults and its [`Keys`] implementation.
///
/// ```text
/// keys! {
///     pub struct Limits {
///         /// Maximum number of services.
///         max_services: usize = 65_536,
///         /// Maximum size of the output, in bytes.
///         max_output_bytes: usize = 4_096 => integer("output_max", 1..=9_999).reloads(),
///     }
/// }
/// ```
///
/// `=` gives a field's default; without it, the type's default applies. `=>` gives the field's
/// [`Key`]. The struct implements `Default`, unless `fn new(…);` follows it. That declares a
/// constructor instead, whose arguments the defaults may use.
///
/// A key's doc comment is its entry in the configuration reference. The reference shows the field's
/// initial value as the default. If that is not what an operator would write, end the comment with
/// `Default: ….`.
#[macro_export]
macro_rules! keys {
    (
        $(#[$attribute:meta])*
        $visible:vis struct $name:ident {
            $($(#[doc = $doc:literal])* $field:ident: $kind:ty $(= $default:expr)? $(=> $key:expr)?,)*
        }
        $($constructor:tt)*
    ) => {
        $(#[$attribute])*
        $visible struct $name {$(
            $(#[doc = $doc])*
            $(#[doc = concat!("\n\nDefault: `", stringify!($default), "`.")])?
            $(#[doc = concat!("\n\nConfigured by `", stringify!($key), "`.")])?
            $visible $field: $kind,
        )*}
        keys!(@new $name { $($field: keys!(@default $kind $(= $default)?),)* } $($constructor)*);
        keys!(@documented $name $($field: $kind, [$($doc),*] $(=> $key)?,)*);
    };
    // Internal rules. `@documented` drops the fields that have no key, `@default` yields a field's
    // initial value, `@new` generates the constructor, and `@keys` implements `Keys`.
    (@documented $name:ident $($field:ident: $kind:ty, $doc:tt $(=> $key:expr)?,)*) => {
        keys!(@keys $name $($($field: $kind, $doc => $key,)?)*);
    };
    (@default $kind:ty) => { <$kind>::default() };
    (@default $kind:ty = $default:expr) => { $default };
    (@new $name:ident $fields:tt) => {
        impl Default for $name {
            fn default() -> Self { Self $fields }
        }
    };
    (@new $name:ident $fields:tt $visible:vis fn new $arguments:tt;) => {
        impl $name {
            /// Creates the settings with their defaults.
            $visible fn new $arguments -> Self { Self $fields }
        }
    };
    (@keys $name:ident $($field:ident: $kind:ty, $doc:tt => $key:expr,)*) => {
        const _: () = {
            use $crate::keys::*;

            // Holds one function per field, which returns that field's `Key`.
            struct KeyOf;
            impl KeyOf {
                $(fn $field() -> Key<$kind> { $key })*
            }

            impl Keys for $name {
                fn read(source: &mut Source<'_, '_>) -> Setter<Self> {
                    $(let $field = KeyOf::$field().read(source);)*
                    Box::new(move |settings| { $($field(&mut settings.$field);)* })
                }

                fn reload(&mut self, new: &Self) {
                    $((KeyOf::$field().reload)(&mut self.$field, &new.$field);)*
                }

                fn show(&self, shown: &mut Json) {
                    $((KeyOf::$field().show)(&self.$field, shown);)*
                }

                $crate::if_test_support! {
                    fn describe(&self) -> Vec<Description> {
                        [$(KeyOf::$field().describe(&$doc, &self.$field)),*].concat()
                    }
                }
            }
        };
    };
}

/// Expands to its input if this crate has the feature `test-support`, and otherwise to nothing. A
/// `cfg` inside `keys!` would test the features of the calling crate instead.
#[cfg(any(test, feature = "test-support"))]
#[doc(hidden)]
#[macro_export]
macro_rules! if_test_support {
    ($item:item) => {
        $item
    };
}

#[cfg(not(any(test, feature = "test-support")))]
#[doc(hidden)]
#[macro_export]
macro_rules! if_test_support {
    ($item:item) => {};
}

/// Settings that have configuration keys.
pub trait Keys: Sized + 'static {
    /// Takes the keys out of a configuration, and validates their values.
    fn read(source: &mut Source<'_, '_>) -> Setter<Self>;

    /// Copies the reloadable fields from `new`.
    fn reload(&mut self, new: &Self);

    /// Adds the fields that `/v1/agent/self` shows. Secrets are never included.
    fn show(&self, shown: &mut Json);

    /// Describes the keys for the configuration reference, with the current values as defaults.
    #[cfg(any(test, feature = "test-support"))]
    fn describe(&self) -> Vec<Description>;
}

/// A key's entry in the configuration reference.
#[cfg(any(test, feature = "test-support"))]
#[derive(Clone)]
pub struct Description {
    /// The names of the key, separated by `|`.
    pub names: &'static str,
    /// The key's documentation.
    pub doc: String,
    /// The field's value, formatted with `Debug`.
    pub value: String,
    /// Whether a reload applies a change of the key.
    pub reloads: bool,
}

/// Applies the values that were read to a settings struct. This is separate from reading, because
/// the struct's defaults may depend on other keys and so are built after all keys are read.
pub type Setter<T> = Box<dyn FnOnce(&mut T)>;

/// A configuration from which the components are taking their keys.
pub struct Source<'a, 'r> {
    /// The fields that have not been taken yet.
    pub fields: &'a mut Fields<'r>,
    /// Whether the settings of the WAN gossip pool are being read. A gossip key may be declared
    /// with two names, as `lan_name|wan_name`; if this is set, the second name applies.
    pub is_wan: bool,
    /// The names of all reloadable keys.
    pub reloadable: Vec<&'static str>,
}

impl Source<'_, '_> {
    /// Takes the value of a key such as `ports.dns`. `names` is one name, or a pair
    /// `lan_name|wan_name`.
    pub fn take(&mut self, names: &'static str) -> Option<Field<'_>> {
        let (lan, wan) = names.split_once('|').unwrap_or((names, names));
        let path = if self.is_wan { wan } else { lan };
        let (section, name) = path.rsplit_once('.').unwrap_or(("", path));
        self.fields.section(section).take(name)
    }
}

type Reader<T> = Box<dyn FnOnce(&mut Source<'_, '_>) -> Setter<T>>;
type Presenter<T> = Box<dyn FnOnce(&T, &mut Json)>;

/// The declaration of a key. By default, a change requires a restart, and the value is not shown in
/// `/v1/agent/self`.
pub struct Key<T> {
    names: &'static str,
    reloads: bool,
    /// Takes the key out of a configuration.
    pub reader: Reader<T>,
    /// Copies the reloadable parts of the second value into the first.
    pub reload: fn(&mut T, &T),
    /// Adds the value to the configuration that `/v1/agent/self` shows.
    pub show: Presenter<T>,
    #[cfg(any(test, feature = "test-support"))]
    describe_nested: fn(&T) -> Vec<Description>,
}

impl<T: 'static> Key<T> {
    /// Declares a field that `reader` builds from the keys in `names`, separated by `|`.
    pub fn new(
        names: &'static str,
        reader: impl FnOnce(&mut Source<'_, '_>) -> Option<T> + 'static,
    ) -> Self {
        Self { names, reader: Box::new(|source| setter(reader(source))), ..derived() }
    }

    /// Makes the key reloadable.
    #[must_use]
    pub fn reloads(mut self) -> Self
    where
        T: Clone,
    {
        self.reloads = true;
        self.reload = T::clone_from;
        self
    }

    /// Shows the value under `name`, which may be a path such as `Telemetry.MetricsPrefix`.
    #[must_use]
    pub fn shown(self, name: &'static str) -> Self
    where
        T: Serialize,
    {
        self.shown_as(name, |value| json!(value))
    }

    /// Shows the value under `name`, converted by `present`.
    #[must_use]
    pub fn shown_as(mut self, name: &'static str, present: fn(&T) -> Json) -> Self {
        self.show = Box::new(move |value, shown| {
            // Indexing creates the objects on the path that do not exist yet.
            let mut target = shown;
            for segment in name.split('.') {
                target = &mut target[segment];
            }
            *target = present(value);
        });
        self
    }

    /// Takes the key out of a configuration.
    pub fn read(self, source: &mut Source<'_, '_>) -> Setter<T> {
        if self.reloads {
            source.reloadable.extend(self.names.split_terminator('|'));
        }
        (self.reader)(source)
    }

    /// Describes this key, or the keys of a nested settings struct.
    #[cfg(any(test, feature = "test-support"))]
    pub fn describe(self, doc: &[&str], value: &T) -> Vec<Description>
    where
        T: std::fmt::Debug,
    {
        // A field without a key name is either derived from other keys or a nested struct.
        if self.names.is_empty() {
            return (self.describe_nested)(value);
        }
        vec![Description {
            names: self.names,
            doc: doc.concat(),
            value: format!("{value:?}"),
            reloads: self.reloads,
        }]
    }
}

/// Returns a setter that overwrites the field if a value is configured, and otherwise leaves the
/// default.
fn setter<T: 'static>(configured: Option<T>) -> Setter<T> {
    Box::new(|field| {
        if let Some(value) = configured {
            *field = value;
        }
    })
}

/// Declares a field that is derived from other keys, so that it can be shown or reloaded.
pub fn derived<T: 'static>() -> Key<T> {
    Key {
        names: "",
        reloads: false,
        reader: Box::new(|_| setter(None)),
        reload: |_, _| {},
        show: Box::new(|_, _| {}),
        #[cfg(any(test, feature = "test-support"))]
        describe_nested: |_| Vec::new(),
    }
}

/// Declares a field whose type has keys of its own.
pub fn nested<T: Keys>() -> Key<T> {
    Key {
        reader: Box::new(T::read),
        reload: T::reload,
        show: Box::new(T::show),
        #[cfg(any(test, feature = "test-support"))]
        describe_nested: T::describe,
        ..derived()
    }
}

/// Declares a key that is parsed by its type's `FromField` implementation.
pub fn key<T: FromField + 'static>(name: &'static str) -> Key<T> {
    key_with(name, T::from_field)
}

/// Declares a key with a custom reader. If the reader returns `None`, the default applies.
pub fn key_with<T: 'static>(name: &'static str, reader: fn(&mut Field<'_>) -> Option<T>) -> Key<T> {
    Key::new(name, move |source| reader(&mut source.take(name)?))
}

/// Declares a key that takes an integer within `range`.
pub fn integer<T: TryFrom<i64> + DeserializeOwned + 'static>(
    name: &'static str,
    range: RangeInclusive<i64>,
) -> Key<T> {
    Key::new(name, move |source| source.take(name)?.integer(range))
}

/// Declares a key that takes a duration within `range`, which may end at [`Duration::MAX`].
pub fn duration_within(name: &'static str, range: RangeInclusive<Duration>) -> Key<Duration> {
    Key::new(name, move |source| {
        let mut field = source.take(name)?;
        let value: Duration = field.get()?;
        if range.contains(&value) {
            return Some(value);
        }

        let actual = duration::format(value);
        let min = duration::format(*range.start());
        let allowed = if *range.end() == Duration::MAX {
            format!("at least {min}")
        } else {
            format!("from {min} to {}", duration::format(*range.end()))
        };
        field.reject(format!("duration of {actual}, it must be {allowed}"))
    })
}

/// Declares a duration key. Consul accepts any value for it, so a value outside `range` is not
/// rejected, but replaced by the nearest bound with a warning. Zero selects the default.
pub fn duration_clamped(name: &'static str, range: RangeInclusive<Duration>) -> Key<Duration> {
    Key::new(name, move |source| {
        let mut field = source.take(name)?;
        let value: Duration = field.get()?;
        if value.is_zero() {
            return None;
        }
        let used = value.clamp(*range.start(), *range.end());
        if used != value {
            let used = duration::format(used);
            field.warn(format!("is out of range: herald uses {used}"));
        }
        Some(used)
    })
}

/// Declares a key for a positive size. Consul has no upper limit for it, so a value above `max` is
/// not rejected, but replaced by `max` with a warning.
pub fn size_capped(name: &'static str, max: usize) -> Key<usize> {
    Key::new(name, move |source| {
        let mut field = source.take(name)?;
        let value: usize = field.integer(1..=i64::MAX)?;
        if value > max {
            field.warn(format!("is out of range: herald uses {max}"));
        }
        Some(value.min(max))
    })
}

/// Declares a per-client connection limit; see [`read_connection_limit`].
pub fn connection_limit(name: &'static str, max_total: usize) -> Key<usize> {
    Key::new(name, move |source| read_connection_limit(&mut source.take(name)?, max_total))
}

/// Reads a per-client connection limit. As in Consul, 0 or less disables it, so that only the limit
/// for all clients, `max_total`, applies.
pub fn read_connection_limit(field: &mut Field<'_>, max_total: usize) -> Option<usize> {
    /// More connections than any total limit allows. A higher value also disables the limit.
    const UNREACHABLE: usize = 1_000_000;
    match usize::try_from(field.get::<i64>()?) {
        Ok(count @ 1..=UNREACHABLE) => Some(count),
        _ => Some(max_total),
    }
}

/// Presents a value as a string.
pub fn as_string(value: &impl Display) -> Json {
    value.to_string().into()
}

/// Presents a duration in Go's format.
pub fn as_go_duration(value: &Duration) -> Json {
    duration::format(*value).into()
}

/// Presents an address as `tcp://10.0.0.1:8300`.
pub fn as_tcp_url(address: &SocketAddr) -> Json {
    format!("tcp://{address}").into()
}

/// `None` stands for the settings of a disabled component. Its keys are still validated.
impl<T: Keys> Keys for Option<T> {
    fn read(source: &mut Source<'_, '_>) -> Setter<Self> {
        let set = T::read(source);
        Box::new(|settings| {
            if let Some(settings) = settings {
                set(settings);
            }
        })
    }

    fn reload(&mut self, new: &Self) {
        if let Some(settings) = self
            && let Some(new) = new
        {
            settings.reload(new);
        }
    }

    fn show(&self, shown: &mut Json) {
        if let Some(settings) = self {
            settings.show(shown);
        }
    }

    #[cfg(any(test, feature = "test-support"))]
    fn describe(&self) -> Vec<Description> {
        self.iter().flat_map(T::describe).collect()
    }
}

impl Fields<'_> {
    /// Rejects Consul keys for features that herald lacks, unless their values have no effect.
    pub fn reject_unsupported(&mut self, names: &[&'static str]) {
        for name in names {
            if let Some(field) = self.remove(name)
                && !is_no_op(name, &field.node.value)
            {
                field.reject::<()>(UNSUPPORTED);
            }
        }
    }
}

/// The error message for a key whose feature herald lacks.
pub const UNSUPPORTED: &str = "is not supported yet";

/// Pairs of a key and a value that requests what herald does anyway, such as a protocol version
/// that it speaks, or its only partition or namespace.
const NO_OP_VALUES: [(&str, &str); 5] = [
    ("namespace", "default"),
    ("partition", "default"),
    ("protocol", "2"),
    ("protocol", "3"),
    ("raft_protocol", "3"),
];

/// Returns whether the value leaves the feature off, or requests what herald does anyway.
pub fn is_no_op(key: &str, value: &Value) -> bool {
    let key = key.to_ascii_lowercase();
    let is_listed = |value: &str| NO_OP_VALUES.contains(&(&*key, value));
    let is_disable_flag = key.starts_with("disable_");
    match value {
        Value::Null => true,
        // A feature is off with `enable_x = false` or with `disable_x = true`.
        Value::Boolean(value) => *value == is_disable_flag,
        Value::Text(text) => text.is_empty() || text == "0s" || is_listed(text),
        Value::List(items) => items.is_empty(),
        // Even an empty block has an effect: it asks for a sidecar proxy with default settings.
        Value::Object(_) if key == "sidecar_service" => false,
        Value::Object(entries) => {
            let is_no_op_entry = |entry: &Entry| is_no_op(&entry.key, &entry.node.value);
            entries.iter().any(disables_feature) || entries.iter().all(is_no_op_entry)
        }
        // A port of 0 or -1 disables the feature.
        Value::Number(number) => {
            number.as_i64().is_some_and(|number| number <= 0) || is_listed(&number.to_string())
        }
    }
}

/// Returns whether this entry disables the whole feature, regardless of the other entries.
fn disables_feature(entry: &Entry) -> bool {
    match &entry.node.value {
        Value::Boolean(false) => entry.key.eq_ignore_ascii_case("enabled"),
        Value::Text(mode) => entry.key.eq_ignore_ascii_case("mode") && mode == "disabled",
        _ => false,
    }
}
