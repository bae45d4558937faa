//! Text to key.

use std::{fmt, str};

use super::{
    CACHE_PREFIX, CLUSTER_CONFIG_PREFIX, HEARTBEAT_KEY, KeyError, Kind, OWN_PREFIX, Origin,
    RecordKey, SECRETS_PREFIX, STATE_PREFIX, SYNCED_PREFIX, Tree,
};
use crate::{
    address::{parse_address, parse_decimal},
    limits::MAX_KEY_BYTES,
    manifest::{ManifestKind, Scope},
    names::check_cluster_name,
};

impl RecordKey {
    /// Reads a key. Never panics, whatever the bytes.
    ///
    /// # Errors
    /// The bytes are too long, not UTF-8, of no known kind, or not the one text of their key.
    pub fn parse(key: &[u8]) -> Result<Self, KeyError> {
        if key.len() > MAX_KEY_BYTES {
            return Err(KeyError::TooLong(key.len()));
        }
        let text = str::from_utf8(key)
            .map_err(|_| KeyError::NotUtf8(String::from_utf8_lossy(key).into_owned()))?;
        let parsed = Self::parse_text(text).map_err(|fault| fault.at(text))?;
        if parsed.to_string() == text {
            Ok(parsed)
        } else {
            Err(KeyError::Malformed {
                key: text.to_owned(),
                reason: format!("not canonical, write {parsed}"),
            })
        }
    }

    fn parse_text(text: &str) -> Result<Self, Fault> {
        if text == HEARTBEAT_KEY {
            Ok(Self::Heartbeat)
        } else if let Some(rest) = text.strip_prefix(CLUSTER_CONFIG_PREFIX) {
            Ok(Self::ClusterConfig {
                cluster: cluster(rest)?,
            })
        } else if let Some(rest) = text.strip_prefix(SYNCED_PREFIX) {
            parse_synced(rest)
        } else if let Some(rest) = text.strip_prefix(STATE_PREFIX) {
            parse_shared(Tree::State, rest)
        } else if let Some(rest) = text.strip_prefix(CACHE_PREFIX) {
            parse_shared(Tree::Cache, rest)
        } else if text.starts_with(OWN_PREFIX) || text.starts_with(SECRETS_PREFIX) {
            let of_kind = |kind: &ManifestKind| Some((*kind, text.strip_prefix(kind.prefix())?));
            match ManifestKind::ALL.iter().find_map(of_kind) {
                Some((kind, rest)) => parse_manifest(kind, rest),
                None => parse_own(text.strip_prefix(OWN_PREFIX).ok_or(Fault::UnknownKind)?),
            }
        } else {
            Err(Fault::UnknownKind)
        }
    }
}

enum Fault {
    UnknownKind,
    Malformed(String),
}

impl Fault {
    fn at(self, key: &str) -> KeyError {
        match self {
            Self::UnknownKind => KeyError::UnknownKind(key.to_owned()),
            Self::Malformed(reason) => KeyError::Malformed {
                key: key.to_owned(),
                reason,
            },
        }
    }
}

fn malformed(reason: impl fmt::Display) -> Fault {
    Fault::Malformed(reason.to_string())
}

fn cluster(name: &str) -> Result<String, Fault> {
    check_cluster_name(name).map_err(malformed)?;
    Ok(name.to_owned())
}

/// Exactly `N` parts, none of them empty.
fn parts<const N: usize>(rest: &str) -> Result<[&str; N], Fault> {
    let found: Vec<&str> = rest.split('/').collect();
    if found.iter().any(|part| part.is_empty()) {
        return Err(malformed("a part is empty"));
    }
    let count = found.len();
    found
        .try_into()
        .map_err(|_| malformed(format!("{count} parts after the prefix, expected {N}")))
}

fn parse_synced(rest: &str) -> Result<RecordKey, Fault> {
    let [name, "cilium", tree, kind, "v1"] = parts::<5>(rest)? else {
        return Err(Fault::UnknownKind);
    };
    let tree = match tree {
        "state" => Tree::State,
        "cache" => Tree::Cache,
        _ => return Err(Fault::UnknownKind),
    };
    Ok(RecordKey::Synced {
        cluster: cluster(name)?,
        tree,
        kind: Kind::from_name(kind).ok_or(Fault::UnknownKind)?,
    })
}

fn parse_shared(tree: Tree, rest: &str) -> Result<RecordKey, Fault> {
    let (kind, rest) = rest.split_once("/v1/").ok_or(Fault::UnknownKind)?;
    match Kind::from_name(kind).ok_or(Fault::UnknownKind)? {
        Kind::Nodes => {
            let [name, node] = parts(rest)?;
            Ok(RecordKey::Node {
                tree,
                cluster: cluster(name)?,
                name: node.to_owned(),
            })
        }
        Kind::Ip => {
            let (space, address) = rest
                .split_once('/')
                .ok_or_else(|| malformed("no address"))?;
            let origin = match (tree, space) {
                (Tree::State, "default") => Origin::Own,
                (Tree::State, _) => return Err(malformed("the address space is not \"default\"")),
                (Tree::Cache, name) => Origin::Copy(cluster(name)?),
            };
            Ok(RecordKey::Ip {
                origin,
                address: address.parse().map_err(malformed)?,
            })
        }
        Kind::Identities => {
            let (origin, id) = match tree {
                // `value` and `locks` belong to Cilium's allocator.
                Tree::State => (
                    Origin::Own,
                    rest.strip_prefix("id/").ok_or(Fault::UnknownKind)?,
                ),
                Tree::Cache => match parts(rest)? {
                    [name, "id", id] => (Origin::Copy(cluster(name)?), id),
                    _ => return Err(Fault::UnknownKind),
                },
            };
            let id = parse_decimal(id)
                .ok_or_else(|| malformed(format!("{id:?} is not an identity number")))?;
            Ok(RecordKey::Identity { origin, id })
        }
        Kind::Services => {
            let [name, namespace, service] = parts(rest)?;
            Ok(RecordKey::Service {
                tree,
                cluster: cluster(name)?,
                namespace: namespace.to_owned(),
                name: service.to_owned(),
            })
        }
        Kind::EndpointSlices => {
            let [name, namespace, slice] = parts(rest)?;
            Ok(RecordKey::EndpointSlice {
                tree,
                cluster: cluster(name)?,
                namespace: namespace.to_owned(),
                name: slice.to_owned(),
            })
        }
    }
}

fn parse_manifest(kind: ManifestKind, rest: &str) -> Result<RecordKey, Fault> {
    let has = |scope| kind.descriptor().has_scope(scope);
    if has(Scope::NamedCluster) {
        Ok(kind.key("", &cluster(rest)?))
    } else if has(Scope::Cluster) && !(has(Scope::Namespace) && rest.contains('/')) {
        let [name] = parts(rest)?;
        Ok(kind.key("", name))
    } else {
        let [namespace, name] = parts(rest)?;
        Ok(kind.key(namespace, name))
    }
}

fn parse_own(rest: &str) -> Result<RecordKey, Fault> {
    if let Some(rest) = rest.strip_prefix("endpointslices/v1/") {
        let [namespace, name] = parts(rest)?;
        Ok(RecordKey::LocalEndpointSlice {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    } else if let Some(rest) = rest.strip_prefix("readiness/v1/") {
        let [node, address] = parts(rest)?;
        Ok(RecordKey::Readiness {
            node: node.to_owned(),
            address: parse_address(address).map_err(malformed)?,
        })
    } else if let Some(rest) = rest.strip_prefix("sessions/v1/") {
        let [node] = parts(rest)?;
        Ok(RecordKey::Session {
            node: node.to_owned(),
        })
    } else if let Some(path) = rest.strip_prefix("alloc/") {
        if path.is_empty() {
            return Err(malformed("a part is empty"));
        }
        Ok(RecordKey::Alloc {
            path: path.to_owned(),
        })
    } else {
        Err(Fault::UnknownKind)
    }
}
