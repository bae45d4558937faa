//! The files of `[spiffe]`, and the checks before their keys are used.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clustermesh_api::records::{JwtKey, SpiffeRoot};
use clustermesh_ca::{ChainError, JwtKeyError, JwtSigner, WorkloadAuthority, public_key_of};
use clustermesh_decisions::peering::bundle::check_bundle;
use clustermesh_decisions::spiffe::rotation::Signer;
use clustermesh_process::clock::unix_seconds;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::config::{Config, SpiffeSection};
use crate::trust::read_signing_key;

pub(super) type Ca = Signer<SpiffeRoot, WorkloadAuthority>;
pub(super) type Jwt = Signer<JwtKey, JwtSigner>;

/// A private key and any certificates, as PEM. No `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Contents {
    certificates: Vec<u8>,
    key: String,
}

fn at(path: &Path, error: impl Display) -> String {
    format!("{}: {error}", path.display())
}

pub(super) fn read<'a>(
    key: &Path,
    certificates: impl IntoIterator<Item = &'a PathBuf>,
) -> Result<Contents, String> {
    let mut all = Vec::new();
    for path in certificates {
        all.extend(std::fs::read(path).map_err(|error| at(path, error))?);
        all.push(b'\n');
    }
    Ok(Contents {
        certificates: all,
        key: read_signing_key(key)?,
    })
}

/// With `now`, the CA must be valid at that time.
pub(super) fn ca(
    files: &Contents,
    config: &Config,
    section: &SpiffeSection,
    cluster: &str,
    now: Option<SystemTime>,
) -> Result<Ca, String> {
    let ca = WorkloadAuthority::load(cluster, &files.certificates, files.key.as_bytes());
    let ca = ca.map_err(|error| match error {
        ChainError::Key => at(&section.ca_key, error),
        _ => at(&section.ca_cert, error),
    })?;
    if now.is_some_and(|now| !ca.valid.contains(&now)) {
        let fault = "the CA or its chain has expired, or is not valid yet";
        return Err(at(&section.ca_cert, fault));
    }
    check_apart(config, section, &ca)?;
    let keys: Vec<_> = ca.roots.iter().map(|der| SpiffeRoot::new(der)).collect();
    check_bundle(section.domains(cluster).of(cluster), keys.iter(), [].iter())
        .map_err(|error| at(&section.ca_cert, error))?;
    Ok(Signer {
        expires_ms: unix_seconds(ca.valid.end).saturating_mul(1_000),
        secret: ca,
        keys,
    })
}

pub(super) fn jwt(files: &Contents, path: &Path, cluster: &str) -> Result<Jwt, String> {
    let all = JwtSigner::load_all(files.key.as_bytes()).map_err(|error| at(path, error))?;
    let keys: Vec<_> = all.iter().map(|signer| signer.public.clone()).collect();
    check_bundle(cluster, [].iter(), keys.iter()).map_err(|error| at(path, error))?;
    Ok(Signer {
        secret: all
            .into_iter()
            .next()
            .ok_or_else(|| at(path, JwtKeyError))?,
        keys,
        expires_ms: i64::MAX,
    })
}

/// Refuses a CA that also authenticates nodes, servers or peers.
fn check_apart(
    config: &Config,
    section: &SpiffeSection,
    ca: &WorkloadAuthority,
) -> Result<(), String> {
    for paths in config.all_tls() {
        let text = paths
            .ca
            .read()
            .map_err(|error| format!("{}: {error}", paths.ca))?;
        let trusted = CertificateDer::pem_slice_iter(&text);
        let mut trusted = trusted.flatten().filter_map(|der| public_key_of(&der));
        if trusted.any(|trusted| ca.public_keys.contains(&trusted)) {
            let fault = format!(
                "this CA is also in {}, which authenticates nodes and servers; give workloads a CA of their own",
                paths.ca
            );
            return Err(at(&section.ca_cert, fault));
        }
    }
    Ok(())
}
