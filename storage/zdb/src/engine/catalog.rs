//! The open namespaces of an engine, by name and in the order in which they are listed.

use super::{DEFAULT_NAMESPACE, Namespace};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The open namespaces in listing order.
#[derive(Debug, Default)]
pub(super) struct NamespaceCatalog {
    by_name: BTreeMap<String, Arc<Namespace>>,
    /// Listing order as in 0-db: a new namespace takes the first free slot, or is appended.
    places: Vec<Option<String>>,
}

impl NamespaceCatalog {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<Namespace>> {
        self.by_name.get(name)
    }

    /// Add a namespace whose name is not in use.
    pub(super) fn insert(&mut self, name: String, namespace: Arc<Namespace>) {
        match self.places.iter_mut().find(|place| place.is_none()) {
            Some(free) => *free = Some(name.clone()),
            None => self.places.push(Some(name.clone())),
        }
        self.by_name.insert(name, namespace);
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Arc<Namespace>> {
        let places = self.places.iter_mut();
        for place in places.filter(|place| place.as_deref() == Some(name)) {
            *place = None;
        }
        self.by_name.remove(name)
    }

    /// Remove and return all namespaces.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Arc<Namespace>> + use<> {
        std::mem::take(self).by_name.into_values()
    }

    /// Returns the names in listing order, with `default` first.
    pub(super) fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.places.iter().flatten().cloned().collect();
        names.sort_by_key(|name| name != DEFAULT_NAMESPACE);
        names
    }
}
