//! The rows in the replicated state, as JSON: `keys`, `secret/ID` and `machine/DATACENTER/NODE`.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use herald_store::trust::{self, Trust};
use herald_store::{Operation, Scope, State};
use herald_types::Index;

use crate::identity::Identity;
use crate::keys::Keys;
use crate::secret::Terms;

/// The record of a machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) identity: Identity,
    /// When it was last heard of, to within a week, in milliseconds since the Unix epoch.
    pub(crate) seen: u64,
}

/// A type of row.
pub(crate) trait Row: Serialize + DeserializeOwned {
    const PREFIX: &'static str;

    /// Returns what follows the prefix in the row's name.
    fn key(&self) -> String;

    fn find(state: &State, key: &str) -> Option<Self> {
        serde_json::from_slice(&state.trust.get(&[Self::PREFIX, key].concat())?.value).ok()
    }

    fn all(state: &State) -> impl Iterator<Item = Self> {
        let rows = state.trust.list(Self::PREFIX);
        rows.filter_map(|(_, row)| serde_json::from_slice(&row.value).ok())
    }

    /// Returns the operation that stores this row, unless it has changed since `state`.
    fn put(&self, state: &State) -> Operation {
        let value = serde_json::to_vec(self).expect("all maps have strings as keys");
        Self::write(state, &self.key(), Some(value.into()))
    }

    /// Like [`Row::put`], but with any value, or with `None` to delete the row.
    fn write(state: &State, key: &str, value: Option<Arc<[u8]>>) -> Operation {
        let name = [Self::PREFIX, key].concat();
        let expected = state.trust.get(&name).map_or(Index::ZERO, |row| row.modify_index);
        trust::Operation { name, expected, value }.into()
    }
}

impl Row for Keys {
    const PREFIX: &'static str = "keys";

    fn key(&self) -> String {
        String::new()
    }
}

impl Row for Terms {
    const PREFIX: &'static str = "secret/";

    fn key(&self) -> String {
        self.id().to_owned()
    }
}

impl Row for Machine {
    const PREFIX: &'static str = "machine/";

    fn key(&self) -> String {
        self.identity.name()
    }
}

/// Returns the keys in `state`, if it is that of a closed cluster's home datacenter.
pub fn stored_keys(state: &State) -> Option<Keys> {
    Keys::find(state, "")
}

/// Returns what to watch to see a change of [`stored_keys`].
pub fn keys_scope() -> Scope {
    Trust::name_scope(Keys::PREFIX).into()
}
