//! `dev-ca`: a certificate authority for tests and development, in plain files.

mod files;
mod revoke;

use std::{
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use clustermesh_api::names::{check_cluster_name, check_dns_subdomain};
use clustermesh_ca::{Authority, DAY, Pair, Profile, Subject};
use serde_json::json;

use crate::{global::Output, output};
use files::Existing;

const CA_NAME: &str = "ca";

#[derive(Debug, Args)]
pub struct DevCaArgs {
    #[command(subcommand)]
    pub command: DevCaCommand,
}

#[derive(Debug, Subcommand)]
pub enum DevCaCommand {
    /// Make the CA: ca.crt and ca.key
    Init {
        /// Directory of the CA; made when it does not exist
        #[arg(long, value_name = "DIR", default_value = "pki")]
        dir: PathBuf,
        /// Replace what is there; every certificate must then be issued again
        #[arg(long)]
        force: bool,
    },
    /// Issue NAME.crt and NAME.key
    Issue(IssueArgs),
    /// Revoke a certificate: everybody who gets the new ca.crt refuses it
    Revoke {
        /// File with the certificate
        #[arg(value_name = "FILE")]
        certificate: PathBuf,
        /// Directory of the CA
        #[arg(long, value_name = "DIR", default_value = "pki")]
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Role of the holder, which decides its permissions
    #[arg(value_enum)]
    pub role: Role,
    /// Node name, server name, or name of the peer or operator; also the files' name
    pub name: String,
    /// Cluster that the holder belongs to
    #[arg(long, value_name = "NAME")]
    pub cluster: String,
    /// Host name or address of a server; can be repeated
    #[arg(long = "san", value_name = "NAME", value_parser = parse_san)]
    pub sans: Vec<String>,
    /// Directory of the CA
    #[arg(long, value_name = "DIR", default_value = "pki")]
    pub dir: PathBuf,
    /// Directory for the files [default: that of the CA]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Days until the certificate expires
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..=3650))]
    pub days: u16,
    /// Replace what is there
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// A server of the cluster
    Server,
    /// The agent of a machine
    Node,
    /// Another cluster's server, which reads what this one publishes
    Peer,
    /// A person or tool that may do everything
    Operator,
    /// A person or tool that may see the flows of all nodes, such as hubble-relay
    Observer,
    /// A person or tool that may read status, records and flows, and change nothing
    Reader,
    /// A reader who may also evacuate, drill and send test packets
    Responder,
}

/// A host name, with `*` for the first label, or an address: what a certificate can be for.
fn parse_san(text: &str) -> Result<String, String> {
    let host = text.trim_prefix("*.");
    if text.parse::<std::net::IpAddr>().is_ok()
        || clustermesh_api::names::check_dns_subdomain(host).is_ok()
    {
        return Ok(text.to_owned());
    }
    Err("it is neither a host name nor an address".to_owned())
}

pub fn run(args: &DevCaArgs, form: Output) -> Result<()> {
    let (certificate, changed) = match &args.command {
        DevCaCommand::Init { dir, force } => (dir.join("ca.crt"), init(dir, *force)?),
        DevCaCommand::Issue(args) => {
            let out = args.out.as_ref().unwrap_or(&args.dir);
            (out.join(format!("{}.crt", args.name)), issue(args)?)
        }
        DevCaCommand::Revoke { certificate, dir } => {
            (dir.join("ca.crt"), revoke::revoke(dir, certificate)?)
        }
    };
    let action = if changed { "written" } else { "unchanged" };
    match form {
        Output::Table => output::print(&format!("{} {action}\n", certificate.display())),
        Output::Json => output::json(&json!({
            "certificate": certificate.display().to_string(),
            "key": certificate.with_extension("key").display().to_string(),
            "action": action,
        })),
    }
}

/// Makes the authority; false when there is one.
pub fn init(dir: &Path, force: bool) -> Result<bool> {
    if !force && files::exist(dir, CA_NAME)? {
        // Both must be usable, or every later command fails with a stranger message.
        let (_, ca_pem) = load_ca(dir)?;
        if !dir.join(clustermesh_ca::ROOTS_FILE).exists() {
            files::write_roots(dir, &ca_pem)?;
        }
        return Ok(false);
    }
    let ca = Authority::create("clustermesh development CA", SystemTime::now())?;
    files::write(dir, CA_NAME, &ca.certificate, &ca.key)?;
    files::write_roots(dir, &ca.certificate)?;
    Ok(true)
}

/// Issues a certificate; false when there is an equal one.
pub fn issue(args: &IssueArgs) -> Result<bool> {
    check_cluster_name(&args.cluster).context("--cluster")?;
    check_dns_subdomain(&args.name)?;
    ensure!(
        ![CA_NAME, "ca-roots"].contains(&&*args.name),
        "{:?} is the CA's own name",
        args.name
    );
    ensure!(
        args.role != Role::Server || !args.sans.is_empty(),
        "a server needs --san with the host names and addresses that clients use"
    );
    let (authority, ca_pem) = load_ca(&args.dir)?;
    let out = args.out.as_deref().unwrap_or(&args.dir);
    let profile = match args.role {
        Role::Server => Profile::Server,
        Role::Node => Profile::Node,
        Role::Peer => Profile::Peer,
        Role::Operator => Profile::Operator,
        Role::Observer => Profile::Observer,
        Role::Reader => Profile::Reader,
        Role::Responder => Profile::Responder,
    };
    let subject = Subject {
        hosts: &args.sans,
        ..Subject::new(profile, &args.cluster, &args.name)
    };
    if !args.force && files::exist(out, &args.name)? {
        return match files::compare(out, &args.name, &subject, &ca_pem)? {
            Existing::Same => Ok(false),
            Existing::Different(difference) => Err(anyhow::anyhow!(
                "{}: {difference}; --force replaces it",
                out.join(format!("{}.crt", args.name)).display()
            )),
        };
    }
    let issued = authority.issue(None, subject, SystemTime::now(), DAY * args.days.into())?;
    files::write(out, &args.name, &issued.certificate, &issued.key)?;
    Ok(true)
}

fn load_ca(dir: &Path) -> Result<(Authority, String)> {
    let hint = || {
        format!(
            "no usable CA in {}; `clustermesh dev-ca init --dir {}` makes one",
            dir.display(),
            dir.display()
        )
    };
    let (certificate, key) = files::read(dir, CA_NAME).with_context(hint)?;
    let ca = Pair { certificate, key };
    let authority =
        Authority::load(&ca).with_context(|| format!("no usable CA in {}", dir.display()))?;
    Ok((authority, ca.certificate))
}

#[cfg(test)]
mod tests;
