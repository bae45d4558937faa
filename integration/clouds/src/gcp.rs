//! Compute Engine's REST API. A change returns an operation, and most errors only show when that is done.

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use crate::Fault;
use crate::network::{Network, Nic, Route, Subnet};
use crate::server::{Refusal, Reply, Request, State, page};

pub const PROJECT: &str = "mock-project";
pub const REGION: &str = "europe-west1";
/// The start of resources' URLs. Like the real one, it is not the endpoint that a driver calls.
const LINKS: &str = "https://links.invalid/compute/v1";
const ROUTES_MAX: usize = 50;

pub fn subnet_id(name: &str) -> String {
    format!("projects/{PROJECT}/regions/{REGION}/subnetworks/{name}")
}

fn network_id() -> String {
    format!("projects/{PROJECT}/global/networks/vpc")
}

fn error(status: u16, reason: &str, message: &str) -> Reply {
    Reply::new(
        status,
        json!({"error": {"code": status, "message": message, "errors": [{"domain": "global", "reason": reason, "message": message}]}}),
    )
}

fn missing() -> Reply {
    error(404, "notFound", "The resource was not found")
}

fn check(holds: bool, message: &str) -> Result<(), Reply> {
    if holds {
        Ok(())
    } else {
        Err(error(400, "invalid", message))
    }
}

pub fn refuse(refusal: Refusal, _: &Request) -> Reply {
    match refusal {
        Refusal::Unauthenticated => error(401, "authError", "Invalid Credentials"),
        Refusal::Throttled => error(403, "rateLimitExceeded", "Rate Limit Exceeded"),
        Refusal::Down => error(503, "backendError", "The service is currently unavailable."),
        Refusal::Denied => error(403, "forbidden", "A permission is required"),
    }
}

pub fn answer(state: &mut State, request: &Request) -> Result<Reply, Reply> {
    let path = request
        .path
        .strip_prefix(&format!("/compute/v1/projects/{PROJECT}/"))
        .ok_or_else(missing)?;
    let listed = state.listed();
    let lost = state
        .has(Fault::ZoneDown)
        .then(|| format!("zones/{REGION}-b"));
    let is_lost = |id: &str| lost.as_ref().is_some_and(|zone| id.contains(zone));
    let needs_all =
        path.starts_with("aggregated/") && request.get("returnPartialSuccess") != "true";
    if is_lost(path) || (lost.is_some() && needs_all) {
        return Err(refuse(Refusal::Down, request));
    }
    let document = match (
        request.method.as_str(),
        path.split('/').collect::<Vec<_>>().as_slice(),
    ) {
        ("GET", ["zones", zone, "instances", name]) => {
            show_instance(listed, instance(listed, zone, name)?)
        }
        ("GET", ["aggregated", "instances"]) => {
            let (machines, next) = page(listed.machines.iter().collect(), request.get("pageToken"));
            let instances: Vec<_> = machines
                .iter()
                .map(|machine| show_instance(listed, listed.primary(&machine.name).unwrap()))
                .filter(|instance| !is_lost(instance["selfLink"].as_str().unwrap()))
                .collect();
            let unreachables = lost
                .iter()
                .filter(|_| request.get("fields").contains("unreachables"));
            json!({"unreachables": Vec::from_iter(unreachables), "items": {"zones/empty": {"warning": {"code": "NO_RESULTS_ON_PAGE"}}, "zones/full": {"instances": instances}}, "nextPageToken": next})
        }
        ("GET", ["regions", REGION, "subnetworks", name]) => {
            let cidrs = &listed.subnet(name).ok_or_else(missing)?.cidrs;
            let secondary = cidrs.iter().enumerate().skip(1).map(|(number, cidr)| json!({"rangeName": format!("range-{number}"), "ipCidrRange": cidr}));
            json!({"name": name, "ipCidrRange": cidrs[0], "secondaryIpRanges": secondary.collect::<Value>()})
        }
        ("GET", ["global", "routes"]) => {
            let (routes, next) = page(
                listed
                    .routes
                    .iter()
                    .map(|route| show_route(listed, route))
                    .collect(),
                request.get("pageToken"),
            );
            json!({"items": routes, "nextPageToken": next})
        }
        ("GET", ["zones", _, "operations", name]) if name.starts_with("zonal-") => {
            show_operation(state, name)?
        }
        ("GET", ["global", "operations", name]) if name.starts_with("global-") => {
            show_operation(state, name)?
        }
        ("PATCH", ["zones", zone, "instances", name, "updateNetworkInterface"]) => {
            let nic = instance(&state.network, zone, name)?.clone();
            let failure = update(state, &nic, request)?;
            start_operation(state, "zonal", failure)
        }
        ("POST", ["global", "routes"]) => {
            let failure = insert_route(state, &request.json())?;
            start_operation(state, "global", failure)
        }
        ("DELETE", ["global", "routes", name]) => {
            let at = state
                .network
                .routes
                .iter()
                .position(|route| route.name == *name)
                .ok_or_else(missing)?;
            state.change().routes.remove(at);
            start_operation(state, "global", None)
        }
        _ => return Err(missing()),
    };
    Ok(Reply::new(200, document))
}

/// Only a lagging cloud makes a driver wait for a success.
fn start_operation(state: &mut State, place: &str, failure: Option<&str>) -> Value {
    state.operations.push(
        failure
            .map(|code| json!({"errors": [{"code": code, "message": "The operation failed."}]}))
            .unwrap_or_default(),
    );
    let status = if failure.is_some() || state.stale.is_some() {
        "PENDING"
    } else {
        "DONE"
    };
    json!({"name": format!("{place}-{}", state.operations.len() - 1), "status": status})
}

fn show_operation(state: &State, name: &str) -> Result<Value, Reply> {
    let error = name
        .split_once('-')
        .and_then(|(_, number)| state.operations.get(number.parse::<usize>().ok()?))
        .ok_or_else(missing)?;
    Ok(match state.stale {
        Some(_) => json!({"name": name, "status": "RUNNING"}),
        None => json!({"name": name, "status": "DONE", "error": error}),
    })
}

fn instance_id(network: &Network, nic: &Nic) -> Option<String> {
    let zone = &network.subnet(&nic.subnet)?.zone;
    Some(format!(
        "projects/{PROJECT}/zones/{REGION}-{zone}/instances/{}",
        nic.attachment.as_ref()?.0
    ))
}

fn instance<'a>(network: &'a Network, zone: &str, name: &str) -> Result<&'a Nic, Reply> {
    let is_in_zone =
        |nic: &&Nic| instance_id(network, nic).is_some_and(|id| id.contains(&format!("/{zone}/")));
    network.primary(name).filter(is_in_zone).ok_or_else(missing)
}

/// `None` for the primary range.
fn range_name(subnet: &Subnet, prefix: IpNetwork) -> Option<String> {
    let number = subnet
        .cidrs
        .iter()
        .position(|cidr| cidr.contains(prefix.ip()));
    number
        .filter(|number| *number > 0)
        .map(|number| format!("range-{number}"))
}

fn show_instance(network: &Network, nic: &Nic) -> Value {
    let subnet = network.subnet(&nic.subnet).unwrap();
    let aliases = nic
        .held
        .iter()
        .map(|held| json!({"ipCidrRange": held, "subnetworkRangeName": range_name(subnet, *held)}));
    json!({
        "selfLink": format!("{LINKS}/{}", instance_id(network, nic).unwrap()),
        "canIpForward": nic.forwards,
        "networkInterfaces": [{
            "name": "nic0",
            "network": format!("{LINKS}/{}", network_id()),
            "subnetwork": format!("{LINKS}/{}", subnet_id(&nic.subnet)),
            "networkIP": nic.address,
            "fingerprint": format!("v{}=", nic.version),
            "accessConfigs": [{"type": "ONE_TO_ONE_NAT"}],
            "aliasIpRanges": aliases.collect::<Value>(),
        }],
    })
}

/// Returns the code with which the operation fails.
fn update(state: &mut State, nic: &Nic, request: &Request) -> Result<Option<&'static str>, Reply> {
    let body = request.json();
    check(
        request.get("networkInterface") == "nic0" && body["fingerprint"].is_string(),
        "Name and fingerprint are required",
    )?;
    check(
        body["accessConfigs"].is_null(),
        "Updating accessConfigs is not supported",
    )?;
    if body["fingerprint"] != format!("v{}=", nic.version) {
        return Err(error(412, "conditionNotMet", "Invalid fingerprint."));
    }
    let subnet = state.network.subnet(&nic.subnet).unwrap();
    let mut wanted = Vec::new();
    for alias in body["aliasIpRanges"].as_array().unwrap() {
        let prefix = alias["ipCidrRange"].as_str().unwrap().parse().unwrap();
        let is_in_range = subnet.contains(prefix)
            && alias["subnetworkRangeName"] == json!(range_name(subnet, prefix));
        check(
            is_in_range && !subnet.reserves(prefix, 2, 2),
            "The alias is not in the named range, or is reserved",
        )?;
        wanted.push(prefix);
    }
    let added: Vec<_> = wanted
        .iter()
        .filter(|prefix| !nic.held.contains(prefix))
        .collect();
    check(
        added.is_empty() || nic.held.iter().all(|held| wanted.contains(held)),
        "Cannot simultaneously add and remove alias IP ranges",
    )?;
    if added
        .iter()
        .any(|prefix| state.network.holder(**prefix).is_some())
    {
        return Ok(Some("IP_IN_USE_BY_ANOTHER_RESOURCE"));
    }
    if state.has(Fault::InstanceThrottled) {
        return Ok(Some("RESOURCE_OPERATION_RATE_EXCEEDED"));
    }
    if !added.is_empty() && state.has(Fault::SubnetFull) {
        return Ok(Some("IP_SPACE_EXHAUSTED"));
    }
    state.change().nic_mut(nic.number).held = wanted;
    Ok(None)
}

fn show_route(network: &Network, route: &Route) -> Value {
    let gone = || format!("projects/{PROJECT}/zones/{REGION}-a/instances/gone");
    let hop = route.nic.map(|number| {
        network
            .nic(number)
            .and_then(|nic| instance_id(network, nic))
            .unwrap_or_else(gone)
    });
    json!({
        "name": route.name,
        "network": format!("{LINKS}/{}", network_id()),
        "destRange": route.prefix,
        "nextHopInstance": hop.map(|hop| format!("{LINKS}/{hop}")),
    })
}

/// Like the real one, it accepts a second route for a prefix.
fn insert_route(state: &mut State, body: &Value) -> Result<Option<&'static str>, Reply> {
    let network = &state.network;
    let name = body["name"].as_str().unwrap_or_default();
    let is_name = name
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    check(
        is_name && (1..=63).contains(&name.len()) && body["network"] == network_id(),
        "Invalid name or network",
    )?;
    if network.routes.iter().any(|route| route.name == name) {
        return Err(error(409, "alreadyExists", "The resource already exists"));
    }
    let nic = network
        .nics
        .iter()
        .find(|nic| instance_id(network, nic).is_some_and(|id| body["nextHopInstance"] == id));
    let nic = Some(nic.ok_or_else(missing)?.number);
    if network.routes.len() >= ROUTES_MAX {
        return Ok(Some("QUOTA_EXCEEDED"));
    }
    let prefix = body["destRange"].as_str().unwrap().parse().unwrap();
    state.change().routes.push(Route {
        table: "vpc".into(),
        name: name.into(),
        prefix,
        nic,
        address: None,
    });
    Ok(None)
}
