//! The cluster's own domain, such as `cluster.local`. A host inside another Kubernetes cluster needs it for that one's Services.

use std::path::Path;

use anyhow::Context as _;
use clustermesh_node::agent;
use clustermesh_node::base::config::Config;
use clustermesh_node::dns::ResolvConf;
use clustermesh_node::dns::config::Dns;
use toml::Table;

use super::{FILE, read};

/// Returns the configuration `text`, without the cluster's domain if the host uses that. This counts as the owner's edit.
///
/// # Errors
/// The text cannot be written again.
pub fn leave_to_host(text: String) -> anyhow::Result<String> {
    // The caller names the file in this error.
    let Ok(config) = agent::parse_config(&text) else {
        return Ok(text);
    };
    let domain = config.section::<Dns>().cluster_domain.clone();
    if !searches_services(&read(Path::new(FILE)).unwrap_or_default(), &domain) {
        return Ok(text);
    }
    println!(
        "This machine already searches svc.{domain}, so those names stay with its own DNS servers. To resolve this cluster's \
         Services there, remove dns.cluster_domain from vm.toml, and restart the agent"
    );
    let mut all: Table = text.parse()?;
    let dns = all.entry("dns").or_insert_with(|| Table::new().into());
    let dns = dns.as_table_mut().context("dns is not a table")?;
    dns.insert("cluster_domain".to_owned(), "".into());
    Ok(toml::to_string(&all)?)
}

/// A file that names the agent may have got the domain for the mesh's sake.
fn searches_services(resolv_conf: &str, domain: &str) -> bool {
    !resolv_conf.contains(super::MARK) && ResolvConf::parse(resolv_conf).searches_services(domain)
}

/// Says which names work.
pub fn describe(config: &Config) -> String {
    let dns = config.section::<Dns>();
    let own = match dns.cluster_domain.as_str() {
        "" => String::new(),
        domain => format!(
            "This cluster's Services, global or not, are also NAME.NAMESPACE.svc.{domain}\n"
        ),
    };
    format!(
        "Services are reached as NAME.NAMESPACE.svc.clusterset.local\n{own}\
         This machine's name is {}.{}.vm.clusterset.local",
        config.node, config.cluster
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_that_searches_for_services_keeps_the_domain() {
        for (search, keeps) in [
            ("default.svc.cluster.local cluster.local", true),
            ("example.net svc.cluster.local.", true),
            ("cluster.local mysvc.cluster.local", false),
            ("svc.other.local", false),
        ] {
            let file = format!("search {search}\n");
            assert_eq!(searches_services(&file, "cluster.local"), keeps, "{search}");
            assert!(!searches_services(&file, ""));
        }
    }
}
