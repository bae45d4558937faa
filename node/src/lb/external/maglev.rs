//! Writes the Maglev tables. A list never changes under its number, so only keys are compared.

use std::collections::BTreeSet;

use clustermesh_ebpf::abi::BackendKey;
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::lb::external::{MAGLEV_WANTED_MAX, PAGES_WANTED_MAX};
use clustermesh_node_core::lb::maglev;

use crate::contract::node::Node;

/// The keys of both maps.
#[derive(Default)]
pub(super) struct Keys {
    pub lists: BTreeSet<u32>,
    pub pages: BTreeSet<BackendKey>,
}

impl Keys {
    pub fn read(maps: &Maps) -> Result<Self, Error> {
        let mut keys = Self::default();
        // Tables are large, so a map is only read if it has any.
        if !maps.maglev.is_empty()? {
            keys.lists
                .extend(maps.maglev.entries()?.iter().map(|(id, _)| *id));
        }
        if !maps.maglev_pages.is_empty()? {
            keys.pages
                .extend(maps.maglev_pages.entries()?.iter().map(|(key, _)| *key));
        }
        Ok(keys)
    }

    /// Adds as many of `held` as fit.
    pub fn keep(&mut self, held: &Self) {
        let free = MAGLEV_WANTED_MAX.saturating_sub(self.lists.len());
        self.lists.extend(held.lists.iter().rev().take(free));
        let free = PAGES_WANTED_MAX.saturating_sub(self.pages.len());
        self.pages.extend(held.pages.iter().rev().take(free));
    }

    /// Computes and writes the missing tables. A list that has just been deleted gets none.
    pub fn add(&mut self, node: &Node, wanted: &Self, rewrites_all: bool) -> Result<(), Error> {
        for &list_id in &wanted.lists {
            let key = |slot| BackendKey { list_id, slot };
            let mut pages = wanted.pages.range(key(0)..key(u32::MAX));
            let lacks_pages = pages.any(|key| rewrites_all || !self.pages.contains(key));
            if !rewrites_all && !lacks_pages && self.lists.contains(&list_id) {
                continue;
            }
            let model = node.reconciler.snapshot();
            let list = model
                .as_ref()
                .and_then(|model| model.actual().lists.get(&list_id).cloned());

            let Some(list) = list else { continue };
            node.maps
                .maglev
                .upsert(&[(list_id, maglev::table(&list))])?;
            self.lists.insert(list_id);
            if lacks_pages {
                let pages: Vec<_> = (0..).map(key).zip(maglev::pages(&list)).collect();
                node.maps.maglev_pages.upsert(&pages)?;
                self.pages.extend(pages.iter().map(|(key, _)| *key));
            }
        }
        Ok(())
    }

    /// Deletes the tables that are not wanted.
    pub fn retain(&mut self, maps: &Maps, wanted: &Self) -> Result<(), Error> {
        maps.maglev
            .delete(&Vec::from_iter(&self.lists - &wanted.lists))?;
        maps.maglev_pages
            .delete(&Vec::from_iter(&self.pages - &wanted.pages))?;
        self.lists.retain(|id| wanted.lists.contains(id));
        self.pages.retain(|key| wanted.pages.contains(key));
        Ok(())
    }
}
