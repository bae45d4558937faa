//! The contents of each kind of certificate. The server derives a caller's permissions from them.

use clustermesh_api::names::hubble_names;
use clustermesh_process::Organisation;
use clustermesh_process::identity::{MACHINE_TITLE, RESPONDER_TITLE, USER_ID};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType};

use crate::CaError;

/// RFC 5280, `ub-common-name`.
const COMMON_NAME_BYTES_MAX: usize = 64;
/// The object identifier of `title` in a subject.
const TITLE: [u64; 4] = [2, 5, 4, 12];

/// A kind of holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// A server of the cluster.
    Server,
    /// An agent.
    Node,
    /// An agent that has joined by itself. The server trusts less of what it says of itself.
    Machine,
    /// Another cluster's server.
    Peer,
    /// A person or tool that may do everything.
    Operator,
    /// A person or tool that may see all flows.
    Observer,
    /// A person or tool that may read status, records and flows.
    Reader,
    /// A reader who may also evacuate, drill and send test packets.
    Responder,
    /// A pod or VM: an X.509 SVID, whose name is the SPIFFE ID. It has no organisation, so it gives no role towards a server.
    Workload,
}

impl Profile {
    /// The subject's O; `None` for a workload.
    #[must_use]
    pub const fn organisation(self) -> Option<Organisation> {
        Some(match self {
            Self::Server => Organisation::Server,
            Self::Node | Self::Machine => Organisation::Node,
            Self::Peer => Organisation::Peer,
            Self::Operator => Organisation::Operator,
            Self::Observer => Organisation::Observer,
            Self::Reader | Self::Responder => Organisation::Reader,
            Self::Workload => return None,
        })
    }

    /// Agents and hubble-relay serve Hubble's clients.
    const fn serves(self) -> bool {
        match self {
            Self::Server | Self::Node | Self::Machine | Self::Observer | Self::Workload => true,
            Self::Peer | Self::Operator | Self::Reader | Self::Responder => false,
        }
    }
}

/// The holder of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// Its kind.
    pub profile: Profile,
    /// The cluster that it belongs to.
    pub cluster: &'a str,
    /// Its name, from which the CN follows.
    pub name: &'a str,
    /// Host names and addresses beside those of the profile.
    pub hosts: &'a [String],
}

impl<'a> Subject<'a> {
    /// A holder without further host names.
    #[must_use]
    pub const fn new(profile: Profile, cluster: &'a str, name: &'a str) -> Self {
        Self {
            profile,
            cluster,
            name,
            hosts: &[],
        }
    }

    /// The CN. Those of operators, readers and peers are users of the store.
    #[must_use]
    pub fn common_name(&self) -> String {
        let name = self.name;
        match self.profile {
            Profile::Operator => format!("admin-{}", self.cluster),
            Profile::Reader | Profile::Responder => format!("reader-{}", self.cluster),
            Profile::Peer if name != "remote" && !name.starts_with("remote-") => {
                format!("remote-{name}")
            }
            _ => name.to_owned(),
        }
    }

    /// Host names that the profile adds. Those of an agent are good only for Hubble.
    #[must_use]
    pub fn profile_hosts(&self) -> Vec<String> {
        match self.profile {
            Profile::Node | Profile::Machine => hubble_names(self.cluster, self.name).into(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn describe(&self, params: &mut CertificateParams) -> Result<(), CaError> {
        let hosts = [self.hosts, &self.profile_hosts()].concat();
        params.subject_alt_names = CertificateParams::new(&*hosts)
            .map_err(|error| CaError::Hosts(hosts.join(", "), error))?
            .subject_alt_names;
        if let Some(organisation) = self.profile.organisation() {
            let name = &mut params.distinguished_name;
            name.push(DnType::OrganizationName, organisation.as_str());
            name.push(DnType::OrganizationalUnitName, self.cluster);
            name.push(DnType::CommonName, self.common_name());
            if matches!(
                self.profile,
                Profile::Operator | Profile::Reader | Profile::Responder
            ) && !self.name.is_empty()
            {
                name.push(DnType::from_oid(&USER_ID), self.name);
            }
            if self.profile == Profile::Machine {
                name.push(DnType::from_oid(&TITLE), MACHINE_TITLE);
            }
            if self.profile == Profile::Responder {
                name.push(DnType::from_oid(&TITLE), RESPONDER_TITLE);
            }
        } else {
            let id = self.name.try_into();
            let id = id.map_err(|error| CaError::Hosts(self.name.to_owned(), error))?;
            params.subject_alt_names.push(SanType::URI(id));
            params.is_ca = IsCa::ExplicitNoCa;
            // Some servers know a client only by its subject.
            if let Some(host) = self
                .hosts
                .first()
                .filter(|host| host.len() <= COMMON_NAME_BYTES_MAX)
            {
                params
                    .distinguished_name
                    .push(DnType::CommonName, host.as_str());
            }
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if self.profile.serves() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        Ok(())
    }
}
