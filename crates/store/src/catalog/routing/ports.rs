//! The named ports of a service's instances.
//!
//! A query for a port is answered from a view of its own, which has only the instances with that
//! port. It is built at the first such query after a change, so other queries and the views of
//! instances pay nothing for named ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use imbl::OrdMap;

use herald_base::msgpack::{ReadError, Reader, read_map};
use herald_types::Service;

use super::{InstanceKey, Member};

/// Maximum number of ports of one service whose views are saved.
const MAX_SAVED: usize = 64;

/// A port of one instance.
#[derive(Debug, PartialEq, Eq)]
pub struct NamedPort {
    /// The name in ASCII lower case.
    pub name: Box<[u8]>,
    /// The port for SRV records.
    pub number: u16,
}

impl NamedPort {
    /// Returns the named ports of `service`, which are among its passthrough fields.
    pub fn list(service: &Service) -> Vec<Self> {
        let Some(passthrough) = &service.passthrough else {
            return Vec::new();
        };
        Self::read_all(&mut Reader::new(passthrough.as_bytes()), service.port).unwrap_or_default()
    }

    fn read_all(reader: &mut Reader<'_>, default_port: u16) -> Result<Vec<Self>, ReadError> {
        read_map!(reader {
            b"Ports" => ports: Vec<Self> = reader.list(|entry| Self::read(entry, default_port))?,
        });
        Ok(ports)
    }

    fn read(reader: &mut Reader<'_>, default_port: u16) -> Result<Self, ReadError> {
        read_map!(reader {
            b"Name" => name: &[u8] = reader.bytes()?,
            b"Port" => number: u16 = reader.unsigned()?,
            b"Default" => is_default: bool = reader.boolean()?,
        });
        Ok(Self {
            name: name.to_ascii_lowercase().into(),
            // The two differ only if the service has been translated to its WAN address.
            number: if is_default { default_port } else { number },
        })
    }
}

/// For each name of a port, the instances that have it, healthy or not, with their numbers.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortIndex(OrdMap<Box<[u8]>, OrdMap<InstanceKey, u16>>);

impl PortIndex {
    /// Returns the instances that have the port `lowercase`, or `None` if there are none.
    pub(crate) fn get(&self, lowercase: &[u8]) -> Option<&OrdMap<InstanceKey, u16>> {
        self.0.get(lowercase)
    }

    /// Replaces the ports of one instance. Returns whether they differ.
    pub(super) fn replace(&mut self, old: Option<Member<'_>>, new: Option<Member<'_>>) -> bool {
        let old_ports = ports_of(old);
        let new_ports = ports_of(new);
        if old_ports == new_ports {
            return false;
        }
        let Some(Member { instance, .. }) = old.or(new) else {
            return false;
        };
        let key = (instance.node.clone(), instance.service.id.clone());
        for port in old_ports {
            if let Some(mut numbers) = self.0.remove(&port.name) {
                numbers.remove(&key);
                if !numbers.is_empty() {
                    self.0.insert(port.name, numbers);
                }
            }
        }
        for port in new_ports {
            let numbers = self.0.entry(port.name).or_default();
            numbers.insert(key.clone(), port.number);
        }
        true
    }
}

fn ports_of(member: Option<Member<'_>>) -> Vec<NamedPort> {
    member.map_or_else(Vec::new, |member| NamedPort::list(&member.instance.service))
}

/// The views that have been built for a service's ports, by name. A clone is empty, since it is
/// made to be changed.
#[derive(Debug)]
pub(crate) struct PortCache<V>(ArcSwapOption<BTreeMap<Box<[u8]>, Arc<V>>>);

impl<V> Default for PortCache<V> {
    fn default() -> Self {
        Self(ArcSwapOption::empty())
    }
}

impl<V> Clone for PortCache<V> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<V> PortCache<V> {
    pub(crate) fn get(&self, lowercase: &[u8]) -> Option<Arc<V>> {
        let saved = self.0.load();
        saved.as_deref()?.get(lowercase).cloned()
    }

    pub(crate) fn insert(&self, lowercase: &[u8], view: &Arc<V>) {
        self.0.rcu(|old| {
            let mut saved = old.as_deref().cloned().unwrap_or_default();
            if saved.len() == MAX_SAVED {
                saved.pop_first();
            }
            saved.insert(lowercase.into(), Arc::clone(view));
            Some(Arc::new(saved))
        });
    }
}
