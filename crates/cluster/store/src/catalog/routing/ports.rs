//! The named ports of a service's instances.
//!
//! A query for a port is answered from a view of its own, which has only the instances with that
//! port. That view is built at the first such query after a change, so named ports add no cost to
//! other queries or to the views of instances.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use imbl::OrdMap;

use herald_msgpack::{ReadError, Reader, read_map};
use herald_types::Service;

use super::Member;
use super::member::InstanceKey;

/// Maximum number of ports of one service whose views are cached.
const MAX_CACHED_VIEWS: usize = 64;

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
            // The default port's `number` equals the service's port, unless the service has been
            // translated to its WAN address. The translated port then applies.
            number: if is_default { default_port } else { number },
        })
    }
}

/// The named ports of all instances, healthy or not.
///
/// Ports are indexed by instance. A separate map for each port name would waste memory, because
/// even an `OrdMap` of one entry allocates a whole B-tree leaf.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortIndex {
    /// The ports of each instance that has any.
    by_instance: OrdMap<InstanceKey, Arc<[NamedPort]>>,
    /// How many ports have each name. A name is removed when its count reaches 0.
    counts: OrdMap<Box<[u8]>, usize>,
}

impl PortIndex {
    /// Returns whether an instance has the port `lowercase`.
    pub(crate) fn contains(&self, lowercase: &[u8]) -> bool {
        self.counts.get(lowercase).is_some()
    }

    /// Returns the number of an instance's port `lowercase`, if it has that port.
    pub(crate) fn number(&self, instance: &InstanceKey, lowercase: &[u8]) -> Option<u16> {
        let ports = self.by_instance.get(instance)?;
        let port = ports.iter().find(|port| *port.name == *lowercase)?;
        Some(port.number)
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
            let count = self.counts.remove(&port.name).unwrap_or(0);
            if count > 1 {
                self.counts.insert(port.name, count - 1);
            }
        }
        for port in &new_ports {
            *self.counts.entry(port.name.clone()).or_default() += 1;
        }

        if new_ports.is_empty() {
            self.by_instance.remove(&key);
        } else {
            self.by_instance.insert(key, new_ports.into());
        }
        true
    }
}

fn ports_of(member: Option<Member<'_>>) -> Vec<NamedPort> {
    member.map_or_else(Vec::new, |member| NamedPort::list(&member.instance.service))
}

/// The views that have been built for a service's ports, by name. A clone is empty, because a
/// service's view is cloned in order to change it, which invalidates these views.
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
        let cached = self.0.load();
        cached.as_deref()?.get(lowercase).cloned()
    }

    /// Caches the view of a port. A full cache first drops the name that sorts first.
    pub(crate) fn insert(&self, lowercase: &[u8], view: &Arc<V>) {
        self.0.rcu(|old| {
            let mut cached = old.as_deref().cloned().unwrap_or_default();
            if cached.len() == MAX_CACHED_VIEWS {
                cached.pop_first();
            }
            cached.insert(lowercase.into(), Arc::clone(view));
            Some(Arc::new(cached))
        });
    }
}
