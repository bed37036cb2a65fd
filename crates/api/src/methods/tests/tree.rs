//! A msgpack value tree that ignores map order, because Go writes user-supplied maps in random
//! order.

use std::collections::BTreeMap;

use herald_base::msgpack::Reader;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tree {
    List(Vec<Self>),
    Map(BTreeMap<String, Self>),
    /// A scalar, as its encoded bytes.
    Other(Vec<u8>),
}

impl Tree {
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let mut reader = Reader::new(bytes);
        let tree = Self::read(&mut reader);
        assert_eq!(reader.remaining(), b"");
        tree
    }

    fn read(reader: &mut Reader<'_>) -> Self {
        match reader.remaining()[0] {
            // The markers with which a msgpack map starts.
            0x80..=0x8f | 0xde | 0xdf => {
                let pair_count = reader.map().unwrap();
                let pair = |reader: &mut Reader<'_>| {
                    let key = reader.string().unwrap().to_owned();
                    (key, Self::read(reader))
                };
                Self::Map((0..pair_count).map(|_| pair(reader)).collect())
            }
            // The markers with which a msgpack array starts.
            0x90..=0x9f | 0xdc | 0xdd => {
                let count = reader.array().unwrap();
                Self::List((0..count).map(|_| Self::read(reader)).collect())
            }
            _ => Self::Other(reader.raw().unwrap().to_owned()),
        }
    }

    /// Removes the fields and list items for which `is_wanted` returns false. List items are passed
    /// with an empty key. A list that becomes empty turns into nil, like a result without rows. A
    /// list that was already empty is kept, because agents distinguish it from nil.
    pub(super) fn filtered(self, is_wanted: &impl Fn(&str, &Self) -> bool) -> Self {
        match self {
            Self::List(items) if !items.is_empty() => {
                let items = items.into_iter().filter(|item| is_wanted("", item));
                let items: Vec<_> = items.map(|item| item.filtered(is_wanted)).collect();
                if items.is_empty() { Self::nil() } else { Self::List(items) }
            }
            Self::Map(pairs) => {
                let pairs = pairs.into_iter().filter(|(key, item)| is_wanted(key, item));
                let pairs = pairs.map(|(key, item)| (key, item.filtered(is_wanted)));
                Self::Map(pairs.collect())
            }
            other => other,
        }
    }

    /// Sorts all lists.
    pub(super) fn sorted(self) -> Self {
        match self {
            Self::List(items) => {
                let mut items: Vec<_> = items.into_iter().map(Self::sorted).collect();
                items.sort();
                Self::List(items)
            }
            Self::Map(pairs) => {
                let pairs = pairs.into_iter().map(|(key, item)| (key, item.sorted()));
                Self::Map(pairs.collect())
            }
            Self::Other(bytes) => Self::Other(bytes),
        }
    }

    /// Returns a field of a map.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        match self {
            Self::Map(pairs) => pairs.get(key),
            _ => None,
        }
    }

    /// Returns the value as a string. Only correct for strings of up to 31 bytes, whose header is
    /// one byte.
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Other(bytes) => Reader::new(bytes)
                .string()
                .ok()
                .map(|_| ())
                .and_then(|()| std::str::from_utf8(bytes.get(1..)?).ok()),
            _ => None,
        }
    }

    /// Returns whether the value is nil or an empty map.
    pub(super) fn is_nil_or_empty(&self) -> bool {
        *self == Self::nil() || *self == Self::Map(BTreeMap::new())
    }

    fn nil() -> Self {
        Self::Other(vec![0xc0])
    }
}
