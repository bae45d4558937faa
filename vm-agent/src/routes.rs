//! Tells the owner which addresses `join` routes into the mesh, and takes exceptions.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_api::address::{parse_address, parse_cidr};
use clustermesh_conditions::catalogue::agent::ROUTE_CONFLICT;
use clustermesh_node::base::config::Config;
use clustermesh_node::kernel::host::HOST_DEVICE;
use clustermesh_node::netlink;
use clustermesh_rpc::v1::{AgentStatusResponse, EnrolResponse};
use nix::net::if_::if_nametoindex;
use tokio::net::lookup_host;
use tokio::time::timeout;
use toml::{Table, Value};

use crate::{proxy, resolver};

/// Routes that `join` prints one by one.
const SHOWN_MAX: usize = 24;
/// A VM behind a proxy may have no resolver that answers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns exceptions for the VM's resolvers, its proxy and its servers, as far as the cluster's pod ranges hold them.
///
/// A default route often leads to those hosts, so no conflict of routes would name them. Without them the agent cannot connect.
pub async fn essential_exceptions(member: &EnrolResponse) -> Vec<String> {
    let files = [resolver::FILE, resolver::resolved::UPSTREAMS_FILE];
    let texts = files.map(|file| fs::read_to_string(file).unwrap_or_default());
    let mut hosts = Vec::from_iter(texts.iter().flat_map(|text| resolver::servers(text)));
    let urls = member.servers.iter().chain([&member.url]);
    let mut authorities = Vec::from_iter(urls.filter_map(|url| proxy::first_hop(url)));
    authorities.sort_unstable();
    authorities.dedup();
    for authority in authorities {
        if let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host(authority)).await {
            hosts.extend(found.map(|address| address.ip()));
        }
    }
    hosts.retain(|host| is_in_pod_range(member, *host));
    for host in &hosts {
        println!(
            "This machine needs {host} as a resolver, proxy or server, so that gets an exception"
        );
    }
    let single = |host: &IpAddr| parse_exception(&host.to_string()).ok();
    hosts.iter().filter_map(single).collect()
}

fn is_in_pod_range(member: &EnrolResponse, address: IpAddr) -> bool {
    let mut ranges = member.pod_ranges.iter();
    ranges.any(|range| parse_cidr(range).is_ok_and(|range| range.contains(address)))
}

/// Reads a prefix or a single address.
///
/// # Errors
/// It is neither.
pub fn parse_exception(text: &str) -> Result<String, String> {
    let prefix = parse_cidr(text).or_else(|_| parse_address(text).map(Into::into));
    let prefix = prefix.map_err(|_| "give an address or a CIDR, such as 10.1.99.0/24")?;
    Ok(format!("{}/{}", prefix.network(), prefix.prefix()))
}

/// Returns the configuration `text` with these entries added to `routes.except`.
///
/// # Errors
/// The text is no configuration.
pub fn with_exceptions(text: String, exceptions: &[String]) -> anyhow::Result<String> {
    if exceptions.is_empty() {
        return Ok(text);
    }
    let mut all: Table = text.parse()?;
    let routes = all.entry("routes").or_insert_with(|| Table::new().into());
    let routes = routes.as_table_mut().context("routes is not a table")?;
    let list = routes.entry("except").or_insert(Value::Array(Vec::new()));
    let list = list.as_array_mut().context("routes.except is not a list")?;
    for exception in exceptions.iter().map(|text| Value::from(text.as_str())) {
        if !list.contains(&exception) {
            list.push(exception);
        }
    }
    Ok(toml::to_string(&all)?)
}

/// Names the cluster's ranges before the agent takes them, because that may cut the owner's SSH session.
pub fn announce(member: &EnrolResponse, config: &Config) {
    if member.pod_ranges.is_empty() {
        return;
    }
    let ranges = member.pod_ranges.join(" and ");
    let except = Vec::from_iter(config.routes.except.iter().map(ToString::to_string));
    if except.is_empty() {
        println!(
            "Routing {ranges} into the mesh. To keep other hosts there reachable, join with --except-route"
        );
    } else {
        println!(
            "Routing {ranges} into the mesh, except {}. No exception holds for VIPs, or for the pod CIDR of a node or VM",
            except.join(", ")
        );
    }
}

/// Prints the routes that the agent has added, and their conflicts with the host's.
pub async fn show(member: &EnrolResponse, status: &AgentStatusResponse) {
    let held = async { anyhow::Ok(netlink::routes_of(if_nametoindex(HOST_DEVICE)?).await?) };
    match held.await {
        Ok(held) => {
            let mut routes = Vec::from_iter(held.into_iter().map(|(_, to)| to));
            routes.sort_unstable_by_key(|to| (to.network(), to.prefix()));
            // A route within the one before it takes no further address.
            routes.dedup_by(|inner, outer| outer.contains(inner.network()));
            // Exceptions split the cluster's range, which is announced already, into many routes.
            routes.sort_by_key(|to| is_in_pod_range(member, to.network()));
            let shown = Vec::from_iter(routes.iter().take(SHOWN_MAX).map(ToString::to_string));
            let more = match routes.len().saturating_sub(SHOWN_MAX) {
                0 => String::new(),
                more => {
                    format!(", and {more} more: see `ip route show table all dev {HOST_DEVICE}`")
                }
            };
            println!("Routes added: {}{more}", shown.join(" "));
        }
        Err(error) => println!("Warning: cannot list the routes through {HOST_DEVICE}: {error:#}"),
    }
    crate::status::warn_of(status, &ROUTE_CONFLICT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_join_those_of_the_shared_settings() {
        let given = ["10.1.99.7", "10.1.98.7/24"].map(|text| parse_exception(text).unwrap());
        let text = with_exceptions("routes.except = ['10.1.98.0/24']".to_owned(), &given).unwrap();
        let expected = "routes.except = ['10.1.98.0/24', '10.1.99.7/32']";
        assert_eq!(text.parse::<Table>(), expected.parse::<Table>());
        assert!(parse_exception("10.1.99.0/33").is_err());
    }
}
