//! The certificates that the configuration names, looked at before anything starts.

use clustermesh_process::tls::strangers::issuing_authority;
use clustermesh_process::tls::{self, Fits};
use clustermesh_process::{CertificateSubject, Organisation, ServerTls, TlsMaterial};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use crate::config::Config;
use crate::trust::load_authority;

/// Sees that none has ended. A server starts with such a certificate all the same: its clock may be what is wrong.
///
/// # Errors
/// The file, and when it is valid.
pub fn check_valid_now(config: &Config) -> Result<(), String> {
    let checked = config.all_tls().iter().try_for_each(tls::check_valid_now);
    checked.map_err(|error| error.to_string())
}

/// Reads all of them, and sees that this server's own says that it is one.
///
/// # Errors
/// The key at fault, and why.
pub fn check(config: &Config) -> Result<(), String> {
    // Both roles are made of the same files, so one check finds what is wrong with them.
    let load = |key: &str, paths: TlsMaterial| {
        let loaded = ServerTls::load(paths);
        loaded.map(drop).map_err(|error| format!("{key}: {error}"))
    };
    let own = TlsMaterial::from(config.server_tls_paths());
    load("tls", own.clone())?;
    for peer in &config.peers {
        load(&format!("peers ({})", peer.name), config.peer_tls(peer))?;
    }
    let replica_tls = config
        .replica
        .as_ref()
        .map(|section| TlsMaterial::from(section.tls_paths(&config.tls)));
    if let Some(paths) = replica_tls.clone() {
        load("replica.tls", paths)?;
    }
    if let Some(section) = &config.enrolment {
        load_authority(&section.ca_cert, &section.ca_key, &config.tls.ca)
            .map_err(|reason| format!("enrolment: {reason}"))?;
        issuing_authority(&own).map_err(|error| format!("listen_enrolment: {error}"))?;
    }
    crate::spiffe::Issuer::load(config).map_err(|reason| format!("spiffe: {reason}"))?;
    client_port(config)(&own)?;
    replica_tls.map_or(Ok(()), |paths| replica_port(config)(&paths))
}

/// Returns the check of the client port's certificate. It also applies when the file changes.
pub fn client_port(config: &Config) -> impl Fits + Clone + use<> {
    let cluster = cluster(config);
    // Whoever talks to a cluster's server looks for its role; a plain store alone may have any certificate.
    move |paths: &TlsMaterial| match &cluster {
        Some(cluster) => check_role("tls.cert", paths, Some(cluster)),
        None => Ok(()),
    }
}

/// Returns the check of the certificate towards the other replicas. It also applies when the file changes.
pub fn replica_port(config: &Config) -> impl Fits + Clone + use<> {
    let cluster = cluster(config);
    move |paths: &TlsMaterial| check_role("replica.tls.cert", paths, cluster.as_deref())
}

fn cluster(config: &Config) -> Option<String> {
    config.cluster.as_ref().map(|cluster| cluster.name.clone())
}

fn check_role(key: &str, paths: &TlsMaterial, cluster: Option<&str>) -> Result<(), String> {
    let shown = &paths.cert;
    let needed = || {
        let cluster = cluster.map_or_else(String::new, |name| format!(" of cluster {name}"));
        format!(
            "give one of {}{cluster}, as `clustermesh dev-ca issue server` makes",
            Organisation::Server.as_str()
        )
    };
    let held = paths
        .cert
        .read()
        .map_err(|error| error.to_string())
        .and_then(|text| CertificateDer::from_pem_slice(&text).map_err(|error| error.to_string()))
        .and_then(|leaf| {
            CertificateSubject::from_certificate(&leaf).map_err(|error| error.to_string())
        })
        .map_err(|reason| format!("{key} {shown}: {reason}; {}", needed()))?;
    let is_ours = cluster.is_none_or(|name| name == held.cluster);
    if held.organisation == Organisation::Server && is_ours {
        return Ok(());
    }
    Err(format!(
        "{key} {shown} is that of {} {} of cluster {}; {}",
        held.organisation.as_str(),
        held.common_name,
        held.cluster,
        needed()
    ))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    use super::*;

    fn said(folder: &Path, organisation: &str, cluster: &str, rest: &str) -> Result<(), String> {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in [
            (DnType::OrganizationName, organisation),
            (DnType::OrganizationalUnitName, cluster),
            (DnType::CommonName, "s1"),
        ] {
            params.distinguished_name.push(kind, value);
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.self_signed(&key).unwrap().pem();
        for (name, text) in [
            ("ca.crt", &certificate),
            ("s1.crt", &certificate),
            ("s1.key", &key.serialize_pem()),
        ] {
            std::fs::write(folder.join(name), text).unwrap();
        }
        let text = format!("[tls]\nca = \"ca.crt\"\ncert = \"s1.crt\"\nkey = \"s1.key\"\n{rest}");
        check(&Config::parse(&text, &folder.join("server.toml")).unwrap())
    }

    #[test]
    fn a_clusters_server_shows_a_servers_certificate_of_its_cluster() {
        const CLUSTER: &str = "[cluster]\nname = \"c1\"\nid = 1\n";
        const REPLICA: &str =
            "[replica]\nname = \"r1\"\ninitial_cluster = [\"r1=https://s1:2380\"]\n";
        let folder = tempfile::tempdir().unwrap();
        let said = |organisation, cluster, rest| said(folder.path(), organisation, cluster, rest);
        said("clustermesh:server", "c1", CLUSTER).unwrap();
        for (organisation, cluster, rest, told) in [
            ("clustermesh:node", "c1", CLUSTER, "tls.cert"),
            ("clustermesh:server", "c2", CLUSTER, "of cluster c2"),
            ("somebody", "c1", CLUSTER, "somebody"),
            ("clustermesh:operator", "c1", REPLICA, "replica.tls.cert"),
        ] {
            let reason = said(organisation, cluster, rest).unwrap_err();
            assert!(
                reason.contains(told) && reason.contains("dev-ca issue server"),
                "{reason}"
            );
        }
        // etcd's certificates say nothing of roles.
        said("somebody", "x", "").unwrap();
    }

    #[test]
    fn a_file_that_is_not_there_is_named_with_its_section() {
        let folder = tempfile::tempdir().unwrap();
        said(folder.path(), "clustermesh:server", "c1", "").unwrap();
        std::fs::remove_file(folder.path().join("s1.key")).unwrap();
        let text = "[tls]\nca = \"ca.crt\"\ncert = \"s1.crt\"\nkey = \"s1.key\"\n";
        let config = Config::parse(text, &folder.path().join("server.toml")).unwrap();
        let reason = check(&config).unwrap_err();
        assert!(
            reason.starts_with("tls: key file") && reason.contains("s1.key"),
            "{reason}"
        );
    }

    #[test]
    fn a_certificate_that_has_ended_is_no_good_configuration() {
        let folder = tempfile::tempdir().unwrap();
        let text = "[tls]\nca = \"s1.crt\"\ncert = \"s1.crt\"\nkey = \"s1.key\"\n";
        let config = Config::parse(text, &folder.path().join("server.toml")).unwrap();
        for (year, is_good) in [(2020, false), (4000, true)] {
            let mut params = CertificateParams::new(vec!["s1".to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let certificate = params.self_signed(&key).unwrap().pem();
            std::fs::write(folder.path().join("s1.crt"), certificate).unwrap();
            assert_eq!(check_valid_now(&config).is_ok(), is_good, "{year}");
        }
    }
}
