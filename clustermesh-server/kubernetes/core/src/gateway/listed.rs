//! Lists of objects that record what is read and what changes. A translation can reach objects only through them, so it
//! cannot have a dependency that the planner does not know.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::rc::Rc;

use super::names::Name;

/// The hash of a list's kind and a [`Query`]. A collision only costs a needless translation.
pub type Topic = u64;

#[derive(Hash)]
enum Query<'a> {
    All,
    Namespace(&'a str),
    Object(&'a str, &'a str),
    Members(&'a str),
    Any(&'a str),
    Oldest(&'a str),
}

/// The reads and changes of all lists.
#[derive(Debug, Default)]
pub struct Trace {
    /// `None` outside of a translation.
    reads: RefCell<Option<BTreeSet<Topic>>>,
    pub changed_topics: RefCell<BTreeSet<Topic>>,
    pub changed_objects: RefCell<Vec<(&'static str, Name)>>,
}

impl Trace {
    /// Also returns what `work` has read. An enclosing call does not get those topics.
    pub fn record<T>(&self, work: impl FnOnce() -> T) -> (T, Vec<Topic>) {
        let outer = self.reads.replace(Some(BTreeSet::new()));
        let result = work();
        let reads = self.reads.replace(outer).unwrap_or_default();
        (result, Vec::from_iter(reads))
    }

    pub fn read(&self, topics: &[Topic]) {
        if let Some(reads) = self.reads.borrow_mut().as_mut() {
            reads.extend(topics);
        }
    }
}

/// An object's creation time, and its keys in the index.
pub type Keys = (i64, Vec<String>);

/// The objects of one kind.
#[derive(Debug)]
pub struct Listed<T> {
    kind: &'static str,
    trace: Rc<Trace>,
    all: BTreeMap<Name, T>,
    index: BTreeMap<String, BTreeSet<(i64, Name)>>,
    keys: fn(&Name, &T) -> Keys,
    /// Whether two versions differ only in their status. Readers of the index or of a namespace then keep their results.
    is_alike: fn(&T, &T) -> bool,
    /// Before the first complete listing, nothing is known to be absent.
    pub is_listed: bool,
}

impl<T> Listed<T> {
    pub fn new(kind: &'static str, trace: &Rc<Trace>) -> Self {
        Self {
            kind,
            trace: Rc::clone(trace),
            all: BTreeMap::new(),
            index: BTreeMap::new(),
            keys: |_, _| Keys::default(),
            is_alike: |_, _| false,
            is_listed: false,
        }
    }

    pub fn indexed(self, keys: fn(&Name, &T) -> Keys) -> Self {
        Self { keys, ..self }
    }

    pub fn alike(self, is_alike: fn(&T, &T) -> bool) -> Self {
        Self { is_alike, ..self }
    }

    fn topic(&self, query: Query<'_>) -> Topic {
        let mut hasher = DefaultHasher::new();
        (self.kind, query).hash(&mut hasher);
        hasher.finish()
    }

    fn read(&self, query: Query<'_>) {
        self.trace.read(&[self.topic(query)]);
    }

    fn touch(&self, query: Query<'_>) {
        self.trace
            .changed_topics
            .borrow_mut()
            .insert(self.topic(query));
    }

    pub fn all(&self) -> &BTreeMap<Name, T> {
        self.read(Query::All);
        &self.all
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<&T> {
        self.read(Query::Object(namespace, name));
        self.all.get(&(namespace.to_owned(), name.to_owned()))
    }

    pub fn of(&self, namespace: &str) -> impl Iterator<Item = (&String, &T)> {
        self.read(Query::Namespace(namespace));
        let from_there = self.all.range((namespace.to_owned(), String::new())..);
        from_there
            .map_while(move |((of, name), object)| (of == namespace).then_some((name, object)))
    }

    /// The objects with this key, the oldest first.
    pub fn with_key(&self, key: &str) -> Vec<(&Name, &T)> {
        self.read(Query::Members(key));
        let names = self.index.get(key).into_iter().flatten();
        names
            .filter_map(|(_, name)| self.all.get_key_value(name))
            .collect()
    }

    pub fn has_key(&self, key: &str) -> bool {
        self.read(Query::Any(key));
        self.index.contains_key(key)
    }

    /// When the oldest object with this key was created.
    pub fn oldest(&self, key: &str) -> Option<i64> {
        self.read(Query::Oldest(key));
        Some(self.index.get(key)?.first()?.0)
    }

    fn reindex(&mut self, name: &Name, old: Keys, new: Keys) {
        let kept = BTreeSet::from_iter(&new.1);
        for key in BTreeSet::from_iter(old.1.iter().chain(&new.1)) {
            let members = self.index.entry(key.clone()).or_default();
            let before = members.first().map(|first| first.0);
            members.remove(&(old.0, name.clone()));
            members.extend(kept.contains(key).then(|| (new.0, name.clone())));
            let after = members.first().map(|first| first.0);
            if after.is_none() {
                self.index.remove(key);
            }
            self.touch(Query::Members(key));
            if before != after {
                self.touch(Query::Oldest(key));
            }
            if before.is_some() != after.is_some() {
                self.touch(Query::Any(key));
            }
        }
    }
}

impl<T: PartialEq> Listed<T> {
    /// `None` removes the object.
    pub fn set(&mut self, name: Name, new: Option<T>) {
        let old = self.all.get(&name);
        if old == new.as_ref() {
            return;
        }
        self.touch(Query::All);
        self.touch(Query::Object(&name.0, &name.1));
        if !old
            .zip(new.as_ref())
            .is_some_and(|(old, new)| (self.is_alike)(old, new))
        {
            self.touch(Query::Namespace(&name.0));
            let [old, new] = [old, new.as_ref()]
                .map(|object| object.map(|of| (self.keys)(&name, of)).unwrap_or_default());
            self.reindex(&name, old, new);
        }
        self.trace
            .changed_objects
            .borrow_mut()
            .push((self.kind, name.clone()));
        match new {
            Some(new) => self.all.insert(name, new),
            None => self.all.remove(&name),
        };
    }

    /// Takes a complete listing. Only its differences count as changes.
    pub fn replace(&mut self, new: BTreeMap<Name, T>) {
        let gone = self.all.keys().filter(|name| !new.contains_key(*name));
        for name in Vec::from_iter(gone.cloned()) {
            self.set(name, None);
        }
        for (name, object) in new {
            self.set(name, Some(object));
        }
        self.is_listed = true;
    }
}
