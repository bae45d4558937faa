//! The CA of the cluster's SPIFFE trust domain. The first replica creates it, and all read it from one Secret.

use std::time::SystemTime;

use anyhow::Result;
use clustermesh_ca::Authority;
use kube::Client;
use toml::Table;

use super::{ServerArgs, path_value, replace, section};
use crate::cluster;

/// Only the server's service account may read it.
const SECRET: &str = "clustermesh-spiffe-ca";

/// Adds `[spiffe]` to the server's configuration, if the chart enables it.
pub(super) async fn enable(client: &Client, args: &ServerArgs, table: &mut Table) -> Result<()> {
    if !args.spiffe {
        return Ok(());
    }
    let name = format!("clustermesh SPIFFE CA of {}", args.cluster);
    let create = || Ok(Authority::create(&name, SystemTime::now())?);
    let ca = cluster::shared_authority(client, &args.namespace, SECRET, create).await?;
    let spiffe = section(table, "spiffe")?;
    for (key, file, pem) in [
        ("ca_cert", "spiffe-ca.crt", &ca.certificate),
        ("ca_key", "spiffe-ca.key", &ca.key),
    ] {
        let path = args.out.join(file);
        replace(&path, pem.as_bytes(), 0o600)?;
        spiffe.insert(key.to_owned(), path_value(&path));
    }
    Ok(())
}
