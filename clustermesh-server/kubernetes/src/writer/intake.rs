//! Passes the objects of a watch to the writer one by one.

use std::collections::BTreeSet;

use clustermesh_kubernetes_core::objects::{Change, Name, Objects, Watched, name_of};
use clustermesh_kubernetes_core::seen::Seen;
use kube::Client;
use tokio::sync::mpsc;

use crate::watch::{self, Followed, Pages};

/// Follows a kind with many large objects. Each one is passed on at once, so that a listing keeps only their names.
pub async fn follow_many<K: Followed + Watched>(client: Client, changes: mpsc::Sender<Change>) {
    watch::run::<K, BTreeSet<Name>>(client, vec![()], None, false, changes).await;
}

impl<K: Watched + Send + 'static> Pages<K> for BTreeSet<Name> {
    type Update = Change;

    fn update(seen: Seen<K>) -> Change {
        Box::new(move |objects: &mut Objects| objects.see(seen))
    }

    fn add(&mut self, object: K) -> Option<Change> {
        self.insert(name_of(object.meta()));
        Some(Self::update(Seen::Changed(object)))
    }

    fn finish(self) -> (usize, Change) {
        (
            self.len(),
            Box::new(move |objects: &mut Objects| objects.keep_only::<K>(&self)),
        )
    }
}
