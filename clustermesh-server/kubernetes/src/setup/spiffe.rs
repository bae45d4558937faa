//! The server's settings for SVIDs. The server gets their keys from Secrets by itself.

use anyhow::Result;
use toml::Table;

use super::{ServerArgs, path_value, section};

/// Arguments about SVIDs.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct SpiffeArgs {
    /// Issue SPIFFE certificates and tokens to workloads
    #[arg(long)]
    pub spiffe: bool,
    /// Secret with their CA, which somebody else maintains: tls.crt, tls.key and ca.crt
    #[arg(long, value_name = "NAME")]
    pub spiffe_ca_secret: Option<String>,
    /// The claim `iss` of their tokens
    #[arg(long, value_name = "URL")]
    pub spiffe_jwt_issuer: Option<String>,
}

/// Adds `[spiffe]` to the server's configuration, if the chart enables it.
pub(super) fn enable(args: &ServerArgs, table: &mut Table) -> Result<()> {
    if !args.svids.spiffe {
        // The operator's own settings in it would lack the files.
        table.remove("spiffe");
        return Ok(());
    }
    let spiffe = section(table, "spiffe")?;
    for name in ["ca_cert", "ca_key", "ca_roots", "jwt_key"] {
        spiffe.insert(
            name.to_owned(),
            path_value(&args.out.join(format!("spiffe-{name}.pem"))),
        );
    }
    if let Some(issuer) = &args.svids.spiffe_jwt_issuer {
        spiffe.insert("jwt_issuer".to_owned(), issuer.as_str().into());
    }
    // cert-manager runs in a pod, which needs the server for its network.
    spiffe.insert("wait_for_files".to_owned(), true.into());
    if let Some(name) = &args.svids.spiffe_ca_secret {
        section(table, "secrets")?.insert("spiffe_ca".to_owned(), name.as_str().into());
    }
    Ok(())
}
