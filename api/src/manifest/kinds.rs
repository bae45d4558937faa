//! The enums over all kinds, and what follows from their descriptors.

use super::{ApiKind, Manifest, ManifestError, ManifestKind, check, nulls};
use crate::{keys::RecordKey, limits::MAX_MANIFEST_BYTES};

/// Defines [`ManifestKind`], [`Manifest`] and [`StoredManifest`](super::StoredManifest), with one variant for each
/// [`Definition`](super::Definition) of the list. Their methods pass each call on to that definition.
macro_rules! kinds {
    ($($variant:ident($manifest:ty),)*) => {
        /// A type of manifest.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum ManifestKind {
            $(#[doc = concat!("[`", stringify!($manifest), "`].")] $variant,)*
        }

        /// Any manifest.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Manifest {
            $(#[doc = concat!("[`", stringify!($manifest), "`].")] $variant($manifest),)*
        }

        /// Any manifest as it is stored, with its status if it has one.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum StoredManifest {
            $(#[doc = concat!("[`", stringify!($manifest), "`].")] $variant(<$manifest as Definition>::Stored),)*
        }

        impl ManifestKind {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Its names, its place in the store, and its readers.
            #[must_use]
            pub const fn descriptor(self) -> &'static Descriptor {
                match self { $(Self::$variant => &<$manifest>::DESCRIPTOR,)* }
            }

            /// Reads a stored value. Unknown fields, of newer writers, are ignored.
            ///
            /// # Errors
            /// Not JSON of this shape.
            pub fn decode(self, value: &[u8]) -> Result<StoredManifest, DecodeError> {
                match self { $(Self::$variant => json::decode(value).map(StoredManifest::$variant),)* }
            }

            fn read(self, json: &[u8], kind: &ApiKind, object: String) -> Result<Manifest, ManifestError> {
                match self { $(Self::$variant => <$manifest>::read(json, kind, object).map(Manifest::$variant),)* }
            }
        }

        impl Manifest {
            /// Its metadata.
            #[must_use]
            pub const fn metadata(&self) -> &Metadata {
                match self { $(Self::$variant(object) => &object.metadata,)* }
            }

            /// The JSON, with defaults filled in.
            #[must_use]
            pub fn to_json(&self) -> Bytes {
                match self { $(Self::$variant(object) => json::encode(object),)* }
            }

            fn type_and_kind(&self) -> (ManifestKind, &str) {
                match self { $(Self::$variant(object) => (ManifestKind::$variant, &object.kind),)* }
            }

            fn own_faults(&self) -> Vec<(String, Fault)> {
                match self { $(Self::$variant(object) => object.faults(),)* }
            }
        }

        impl StoredManifest {
            /// The bytes to store.
            #[must_use]
            pub fn encode(&self) -> Bytes {
                match self { $(Self::$variant(stored) => json::encode(stored),)* }
            }

            /// The manifest as it was applied.
            #[must_use]
            pub fn into_manifest(self) -> Manifest {
                match self { $(Self::$variant(stored) => Manifest::$variant(stored.into()),)* }
            }

            /// See [`Definition::cells`].
            #[must_use]
            pub fn cells(&self) -> Vec<String> {
                match self { $(Self::$variant(stored) => <$manifest>::cells(stored),)* }
            }

            /// Writes [`Definition::details`].
            ///
            /// # Errors
            /// Those of the serializer.
            pub fn details<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                match self { $(Self::$variant(stored) => <$manifest>::details(stored).serialize(to),)* }
            }

            /// See [`Definition::rank`].
            #[must_use]
            pub fn rank(&self) -> (u32, i32) {
                match self { $(Self::$variant(stored) => <$manifest>::rank(stored.borrow()),)* }
            }
        }
    };
}

pub(super) use kinds;

impl ManifestKind {
    /// Every value of `kind`, with the type that it is read as.
    pub fn api_kinds() -> impl Iterator<Item = (Self, &'static ApiKind)> {
        let of_type = |of: &Self| std::iter::repeat(*of).zip(of.descriptor().kinds);
        Self::ALL.iter().flat_map(of_type)
    }

    /// Looks up a value of `kind`.
    #[must_use]
    pub fn find(name: &str) -> Option<(Self, &'static ApiKind)> {
        Self::api_kinds().find(|(_, kind)| kind.name == name)
    }

    /// The prefix of its keys, with the slash.
    #[must_use]
    pub const fn prefix(self) -> &'static str {
        self.descriptor().prefix
    }

    /// The key of an object. The namespace is empty for an object of the whole cluster.
    #[must_use]
    pub fn key(self, namespace: &str, name: &str) -> RecordKey {
        RecordKey::Manifest {
            kind: self,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }
}

impl Manifest {
    /// Reads and validates one manifest. An unknown field is an error, so that typing mistakes are noticed.
    ///
    /// # Errors
    /// Too long, no JSON, another `apiVersion` or `kind`, an unknown field, or a broken rule; the error names the object.
    pub fn from_json(json: &[u8]) -> Result<Self, ManifestError> {
        if json.len() > MAX_MANIFEST_BYTES {
            return Err(ManifestError::TooLarge(json.len()));
        }
        let manifest = check::read(&nulls::removed(json))?;
        check::validate(&manifest)?;
        Ok(manifest)
    }

    /// Like [`Self::from_json`], but returns every broken rule, so that people can correct all at once.
    ///
    /// # Errors
    /// The manifest cannot be read, or breaks rules. The list is never empty.
    pub fn read_all_faults(json: &[u8]) -> Result<Self, Vec<ManifestError>> {
        let manifest = check::read(&nulls::removed(json)).map_err(|error| vec![error])?;
        let faults = check::faults(&manifest);
        if faults.is_empty() {
            return Self::from_json(json).map_err(|error| vec![error]);
        }
        Err(faults)
    }

    /// The facts about its kind.
    #[must_use]
    pub fn api_kind(&self) -> &'static ApiKind {
        let (of_type, name) = self.type_and_kind();
        let kinds = of_type.descriptor().kinds;
        let named = kinds.iter().find(|kind| kind.name == name);
        // Only a stored value that another program wrote can name a kind of another type.
        named.unwrap_or(&kinds[0])
    }

    /// Its kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.api_kind().name
    }

    /// Its namespace; empty if it belongs to the whole cluster.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.api_kind().namespace(&self.metadata().namespace)
    }

    /// Its key in the store.
    #[must_use]
    pub fn key(&self) -> RecordKey {
        let (of_type, _) = self.type_and_kind();
        of_type.key(self.namespace(), &self.metadata().name)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::keys::{OWN_PREFIX, SECRETS_PREFIX};
    use crate::manifest::{Descriptor, Receivers};

    /// Stores have their records there.
    #[test]
    fn the_keys_of_released_kinds_stay_as_they_are() {
        for (kind, path) in [
            ("Service", "services/v1/ns/a"),
            ("Workload", "workloads/v1/ns/a"),
            ("PeerView", "peerviews/v1/a"),
            ("NetworkPolicy", "policies/v1/ns/a"),
            ("CiliumNetworkPolicy", "ciliumpolicies/v1/ns/a"),
            ("CiliumClusterwideNetworkPolicy", "ciliumpolicies/v1/a"),
            ("ClusterNetworkPolicy", "clusterpolicies/v1/a"),
            ("CiliumCIDRGroup", "cidrgroups/v1/a"),
            ("EgressGatewayPolicy", "egressgatewaypolicies/v1/ns/a"),
            ("ClusterEgressGatewayPolicy", "egressgatewaypolicies/v1/a"),
            ("CiliumEgressGatewayPolicy", "egressgatewaypolicies/v1/a"),
            ("EgressIPPool", "egressippools/v1/a"),
            ("Evacuation", "evacuations/v1/a"),
        ] {
            let (of_type, kind) = ManifestKind::find(kind).unwrap();
            let key = of_type.key(kind.namespace("ns"), "a");
            assert_eq!(key.to_string(), format!("clustermesh.io/{path}"));
        }
    }

    #[test]
    fn no_two_kinds_share_a_name_or_a_prefix() {
        let mut taken = BTreeSet::from([String::new()]);
        for of_type in ManifestKind::ALL {
            let Descriptor { prefix, kinds, .. } = of_type.descriptor();
            let tree = match of_type.descriptor().receivers {
                Receivers::GatewayNodes | Receivers::ClusterNodes => SECRETS_PREFIX,
                _ => OWN_PREFIX,
            };
            let folder = prefix.strip_prefix(tree).unwrap();
            assert!(
                !folder.strip_suffix("/v1/").unwrap().contains('/'),
                "{prefix}"
            );
            assert!(taken.insert((*prefix).to_owned()), "{prefix}");
            assert!(kinds[0].translated_to.is_none(), "{prefix}");
            for kind in *kinds {
                assert!(kinds.iter().any(|other| other.name == kind.stored_name()));
                assert!(kind.translated_to.is_some() || !kind.summary.is_empty());
                for name in [kind.name, kind.plural].iter().chain(kind.short_names) {
                    assert!(taken.insert(name.to_lowercase()), "{prefix}: {name:?}");
                }
            }
        }
    }
}
