//! PEM text that may change while it is in use. It comes from a file, or its owner keeps it in memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, fs, io};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::sync::watch;

use crate::files::{PRIVATE, install};

/// Certificates or a key. Clones see each other's changes, and two are equal if they have the same [place](Self::place).
#[derive(Clone)]
pub struct Pem {
    place: PathBuf,
    memory: Option<Arc<Memory>>,
}

struct Memory {
    label: String,
    /// The text, and the number of its changes.
    text: watch::Sender<(String, u64)>,
    /// That of its [`PemSet`].
    changes: watch::Sender<()>,
}

/// Differs after a change of the text.
pub(super) type Stamp = Option<(SystemTime, u64)>;

impl Pem {
    /// Text in memory, which messages call `label`.
    #[must_use]
    pub fn of_text(label: &str, text: &str) -> Self {
        PemSet::default().put(label.into(), label, text)
    }

    /// Identifies it, also among the stored [fences](crate::generation). For text in memory, no file is there.
    #[must_use]
    pub fn place(&self) -> &Path {
        &self.place
    }

    /// `None` for text in memory.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        self.memory.is_none().then_some(&self.place)
    }

    /// The same, for resolving a relative path.
    pub fn file_mut(&mut self) -> Option<&mut PathBuf> {
        self.memory.is_none().then_some(&mut self.place)
    }

    /// The present text. A file's comments need not be UTF-8.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(&self) -> io::Result<Vec<u8>> {
        match &self.memory {
            Some(memory) => Ok(memory.text.borrow().0.clone().into_bytes()),
            None => fs::read(&self.place),
        }
    }

    /// Replaces the text. A file becomes private.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, text: &str) -> io::Result<()> {
        match &self.memory {
            Some(memory) => memory.set(text),
            None => install(&self.place, text.as_bytes(), PRIVATE)?,
        }
        Ok(())
    }

    pub(super) fn stamp(&self) -> Stamp {
        if let Some(memory) = &self.memory {
            return Some((SystemTime::UNIX_EPOCH, memory.text.borrow().1));
        }
        let file = fs::metadata(&self.place).ok()?;
        Some((file.modified().ok()?, file.len()))
    }
}

impl Memory {
    fn set(&self, text: &str) {
        let has_changed = self.text.send_if_modified(|(held, changes)| {
            let differs = held != text;
            *changes += u64::from(differs);
            text.clone_into(held);
            differs
        });
        self.changes.send_if_modified(|()| has_changed);
    }
}

/// The texts that one owner keeps in memory, such as those of a Secret.
#[derive(Debug, Default)]
pub struct PemSet {
    all: BTreeMap<PathBuf, Pem>,
    changes: watch::Sender<()>,
}

impl PemSet {
    /// Sets the text at `place`. Whoever has that place's earlier [`Pem`] gets the text too.
    pub fn put(&mut self, place: PathBuf, label: &str, text: &str) -> Pem {
        let pem = self.all.entry(place.clone()).or_insert_with(|| Pem {
            place,
            memory: Some(Arc::new(Memory {
                label: label.to_owned(),
                text: watch::Sender::default(),
                changes: self.changes.clone(),
            })),
        });
        pem.memory.iter().for_each(|memory| memory.set(text));
        pem.clone()
    }

    /// Forgets the texts that nobody else has.
    pub fn prune(&mut self) {
        let is_used = |memory: &Arc<Memory>| Arc::strong_count(memory) > 1;
        self.all
            .retain(|_, pem| pem.memory.as_ref().is_some_and(is_used));
    }

    /// Reports each change of a text.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}

impl<P: AsRef<Path>> From<P> for Pem {
    fn from(path: P) -> Self {
        Self {
            place: path.as_ref().to_owned(),
            memory: None,
        }
    }
}

impl From<&Self> for Pem {
    fn from(pem: &Self) -> Self {
        pem.clone()
    }
}

impl PartialEq for Pem {
    fn eq(&self, other: &Self) -> bool {
        self.place == other.place
    }
}

impl Eq for Pem {}

impl fmt::Display for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.memory {
            Some(memory) => f.write_str(&memory.label),
            None => self.place.display().fmt(f),
        }
    }
}

/// The text may be a key.
impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Pem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Pem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        PathBuf::deserialize(deserializer).map(Self::from)
    }
}

/// The three PEM files of one party.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsPaths {
    /// Certificates that the other side's chain must end in. Lists of revoked certificates may stand beside them.
    pub ca: PathBuf,
    /// Own certificate chain, leaf first.
    pub cert: PathBuf,
    /// Own private key.
    pub key: PathBuf,
}

/// The same from any source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsMaterial {
    /// As [`TlsPaths::ca`].
    pub ca: Pem,
    /// As [`TlsPaths::cert`].
    pub cert: Pem,
    /// As [`TlsPaths::key`].
    pub key: Pem,
}

impl TlsMaterial {
    /// Texts in memory, which messages call by their fields.
    #[must_use]
    pub fn of_texts(ca: &str, cert: &str, key: &str) -> Self {
        Self {
            ca: Pem::of_text("ca", ca),
            cert: Pem::of_text("certificate", cert),
            key: Pem::of_text("key", key),
        }
    }
}

impl From<&TlsPaths> for TlsMaterial {
    fn from(paths: &TlsPaths) -> Self {
        let [ca, cert, key] = [&paths.ca, &paths.cert, &paths.key].map(Pem::from);
        Self { ca, cert, key }
    }
}

impl From<TlsPaths> for TlsMaterial {
    fn from(paths: TlsPaths) -> Self {
        Self::from(&paths)
    }
}

impl From<&Self> for TlsMaterial {
    fn from(material: &Self) -> Self {
        material.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_sees_later_texts_and_the_owner_sees_the_holders() {
        let mut set = PemSet::default();
        let held = set.put("west".into(), "west's CA", "first");
        let (stamp, mut changes) = (held.stamp(), set.changes());
        set.put("west".into(), "west's CA", "first");
        assert!(held.stamp() == stamp && !changes.has_changed().unwrap());

        set.prune();
        assert_eq!(set.put("west".into(), "west's CA", "other"), held);
        assert_eq!(held.read().unwrap(), b"other");
        assert_ne!(held.stamp(), stamp);
        changes.mark_unchanged();
        held.write("renewed").unwrap();
        assert!(changes.has_changed().unwrap());
        assert_eq!(format!("{held:?}"), "west's CA");

        drop(held);
        set.prune();
        assert!(set.all.is_empty());
    }
}
