//! Azure Resource Manager. A PUT replaces a whole resource, so the mock refuses one that would lose a field.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use clustermesh_cloud::Provider;
use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use crate::network::{Network, Nic, Route, single};
use crate::server::{Refusal, Reply, Request, State, page};
use crate::{Fault, MachineSpec, tables};

pub const GROUP: &str = "/subscriptions/1234/resourceGroups/MC_Nodes";
const CONFIGURATIONS_MAX: usize = 256;
const ROUTES_MAX: usize = 50;

/// In lower case, as Kubernetes writes it.
pub fn vm_id(machine: &MachineSpec) -> String {
    let set = if machine.scale_set {
        "virtualMachineScaleSets/pool/"
    } else {
        ""
    };
    format!(
        "{}/providers/Microsoft.Compute/{set}virtualMachines/{}",
        GROUP.replace("MC_Nodes", "mc_nodes"),
        machine.name
    )
}

pub fn subnet_id(name: &str) -> String {
    format!("{GROUP}/providers/Microsoft.Network/virtualNetworks/vnet/subnets/{name}")
}

pub fn table_id(name: &str) -> String {
    format!("{GROUP}/providers/Microsoft.Network/routeTables/{name}")
}

fn error(status: u16, code: &str, message: &str) -> Reply {
    Reply::new(
        status,
        json!({"error": {"code": code, "message": message, "details": []}}),
    )
}

fn missing() -> Reply {
    error(404, "ResourceNotFound", "The resource was not found.")
}

fn check(holds: bool, code: &str, message: &str) -> Result<(), Reply> {
    if holds {
        Ok(())
    } else {
        Err(error(400, code, message))
    }
}

pub fn refuse(refusal: Refusal, _: &Request) -> Reply {
    match refusal {
        Refusal::Unauthenticated => error(
            401,
            "ExpiredAuthenticationToken",
            "The access token has expired.",
        ),
        Refusal::Throttled => error(429, "SubscriptionRequestsThrottled", "Too many requests.")
            .header("retry-after", 1),
        Refusal::Down => error(503, "ServiceUnavailable", "The service is unavailable."),
        Refusal::Denied => error(
            403,
            "AuthorizationFailed",
            "The client does not have authorization.",
        ),
    }
}

pub fn answer(state: &mut State, request: &Request) -> Result<Reply, Reply> {
    const COMPUTE: &str = "microsoft.compute";
    const NETWORK: &str = "microsoft.network";
    check(
        !request.get("api-version").is_empty(),
        "MissingApiVersionParameter",
        "The api-version is required.",
    )?;
    let path = request.path.to_lowercase();
    let path = path
        .strip_prefix(&format!("{}/providers/", GROUP.to_lowercase()))
        .ok_or_else(missing)?;
    let listed = state.listed();
    let is_running = state.stale.is_some();
    let document = match (
        request.method.as_str(),
        path.split('/').collect::<Vec<_>>().as_slice(),
    ) {
        (
            "GET",
            [COMPUTE, "virtualmachines", name]
            | [
                COMPUTE,
                "virtualmachinescalesets",
                "pool",
                "virtualmachines",
                name,
            ],
        ) => {
            let nic = listed.primary(name).ok_or_else(missing)?;
            let nics = json!([{"id": "another", "properties": {"primary": false}}, {"id": nic_id(listed, nic), "properties": {"primary": true}}]);
            json!({"zones": [listed.subnet(&nic.subnet).unwrap().zone], "properties": {"networkProfile": {"networkInterfaces": nics}}})
        }
        (
            "GET",
            [
                COMPUTE,
                "virtualmachinescalesets",
                "pool",
                "virtualmachines",
                _,
                "networkinterfaces",
                name,
            ],
        ) => {
            check(
                request.get("api-version") == "2018-10-01",
                "NoRegisteredProviderFound",
                "The api-version is not supported.",
            )?;
            show_nic(listed, nic(listed, name)?)
        }
        ("GET", [NETWORK, "networkinterfaces", name]) => show_nic(listed, nic(listed, name)?),
        ("GET", [NETWORK, "networkinterfaces"]) => {
            let nics = listed
                .nics
                .iter()
                .filter(|nic| scale_set_vm(listed, nic).is_none());
            paged(
                state,
                nics.map(|nic| show_nic(listed, nic)).collect(),
                request,
            )
        }
        ("GET", [NETWORK, "virtualnetworks", "vnet", "subnets", name]) => {
            match listed.subnet(name).ok_or_else(missing)?.cidrs.as_slice() {
                [cidr] => json!({"properties": {"addressPrefix": cidr}}),
                cidrs => json!({"properties": {"addressPrefixes": cidrs}}),
            }
        }
        ("GET", [NETWORK, "routetables", table, "routes"])
            if tables(Provider::Azure).contains(table) =>
        {
            let routes = listed.routes.iter().filter(|route| route.table == *table);
            paged(state, routes.map(show_route).collect(), request)
        }
        (_, [NETWORK, "routetables", _]) if state.has(Fault::TablesDenied) => {
            return Err(refuse(Refusal::Denied, request));
        }
        ("GET", [NETWORK, "routetables", table]) => show_table(listed, table),
        ("GET", [NETWORK, "operations", "status"]) if state.has(Fault::OperationsHang) => {
            json!({"status": "InProgress"})
        }
        ("GET", [NETWORK, "operations", "status"]) if state.has(Fault::UpdatesFail) => {
            json!({"status": "Failed", "error": {"code": "InternalServerError", "message": "An error occurred."}})
        }
        ("GET", [NETWORK, "operations", "status"]) => {
            json!({"status": if is_running { "InProgress" } else { "Succeeded" }})
        }
        ("GET", [NETWORK, "operations", "result"]) => {
            return Ok(Reply::new(if is_running { 202 } else { 204 }, ""));
        }
        ("PUT", [NETWORK, "networkinterfaces", name]) => {
            let nic = nic(&state.network, name)?.clone();
            put_nic(state, &nic, request)?;
            return Ok(
                Reply::new(200, "{}").header("azure-asyncoperation", operation(state, "status"))
            );
        }
        ("PUT" | "DELETE", [NETWORK, "routetables", ..]) if is_running => {
            state.conflicts += 1;
            return Err(error(429, "RetryableError", "A retryable error occurred."));
        }
        ("PUT", [NETWORK, "routetables", table]) => {
            put_table(state, table, request)?;
            return Ok(
                Reply::new(200, "{}").header("azure-asyncoperation", operation(state, "status"))
            );
        }
        ("PUT", [NETWORK, "routetables", table, "routes", name]) => {
            let mut network = state.network.clone();
            put_route(&mut network, table, name, &request.json()["properties"])?;
            *state.change() = network;
            return Ok(
                Reply::new(201, "{}").header("azure-asyncoperation", operation(state, "status"))
            );
        }
        ("DELETE", [NETWORK, "routetables", table, "routes", name]) => {
            let Some(at) = state
                .network
                .routes
                .iter()
                .position(|route| route.table == *table && route.name == *name)
            else {
                return Ok(Reply::new(204, ""));
            };
            state.change().routes.remove(at);
            return Ok(Reply::new(202, "").header("location", operation(state, "result")));
        }
        _ => return Err(missing()),
    };
    Ok(Reply::new(200, document))
}

fn operation(state: &State, kind: &str) -> String {
    format!(
        "{}{GROUP}/providers/Microsoft.Network/operations/{kind}?api-version=1",
        state.links
    )
}

fn paged(state: &State, all: Vec<Value>, request: &Request) -> Value {
    let (shown, next) = page(all, request.get("$skiptoken"));
    let link = next.map(|next| {
        let token: String = form_urlencoded::byte_serialize(next.as_bytes()).collect();
        format!(
            "{}{}?api-version=1&%24skiptoken={token}",
            state.links, request.path
        )
    });
    json!({"value": shown, "nextLink": link})
}

fn nic<'a>(network: &'a Network, name: &str) -> Result<&'a Nic, Reply> {
    network
        .nics
        .iter()
        .find(|nic| name == format!("nic-{}", nic.number))
        .ok_or_else(missing)
}

fn scale_set_vm<'a>(network: &'a Network, nic: &Nic) -> Option<&'a MachineSpec> {
    network
        .machine(&nic.attachment.as_ref()?.0)
        .filter(|machine| machine.scale_set)
}

fn nic_id(network: &Network, nic: &Nic) -> String {
    let parent = scale_set_vm(network, nic)
        .map_or_else(|| format!("{GROUP}/providers/Microsoft.Network"), vm_id);
    format!("{parent}/networkInterfaces/nic-{}", nic.number)
}

fn show_configuration(nic: &Nic, address: IpNetwork) -> Value {
    let is_primary = address.ip() == nic.address;
    json!({
        "name": format!("ip-{}", address.ip()),
        "properties": {
            "primary": is_primary,
            "privateIPAddress": address.ip(),
            "privateIPAllocationMethod": if is_primary { "Dynamic" } else { "Static" },
            "subnet": {"id": subnet_id(&nic.subnet)},
            "applicationSecurityGroups": [{"id": "nodes"}],
            "fieldOfTomorrow": address,
        },
    })
}

fn show_nic(network: &Network, nic: &Nic) -> Value {
    let addresses = nic.held.iter().copied().chain([single(nic.address)]);
    let vm = nic
        .attachment
        .as_ref()
        .map(|(name, _)| json!({"id": vm_id(network.machine(name).unwrap())}));
    json!({
        "id": nic_id(network, nic),
        "etag": format!("W/\"{}\"", nic.version),
        "location": "westeurope",
        "tags": {"team": "theirs"},
        "properties": {
            "provisioningState": if nic.has_failed { "Failed" } else { "Succeeded" },
            "macAddress": nic.mac_text("-").to_uppercase(),
            "enableIPForwarding": nic.forwards,
            "networkSecurityGroup": {"id": "nodes"},
            "virtualMachine": vm,
            "ipConfigurations": addresses.map(|address| show_configuration(nic, address)).collect::<Value>(),
        },
    })
}

fn put_nic(state: &mut State, nic: &Nic, request: &Request) -> Result<(), Reply> {
    const LOST: &str = "MockFieldLost";
    let network = &state.network;
    let (mut body, mut old) = (request.json(), show_nic(network, nic));
    if !request.header("if-match").is_empty() && old["etag"] != request.header("if-match") {
        return Err(error(412, "PreconditionFailed", "Precondition failed."));
    }
    let configurations = body["properties"]["ipConfigurations"].take();
    let forwards = body["properties"]["enableIPForwarding"].take() == true;
    old["properties"]["ipConfigurations"].take();
    old["properties"]["enableIPForwarding"].take();
    old["etag"] = body["etag"].clone();
    check(body == old, LOST, "The NIC would lose or change a field.")?;
    let configurations = configurations.as_array().unwrap();
    check(
        configurations.len() <= CONFIGURATIONS_MAX,
        "IpConfigurationsPerNicLimitReached",
        "Too many IP configurations.",
    )?;
    check(
        configurations.contains(&show_configuration(nic, single(nic.address))),
        LOST,
        "The primary configuration would change.",
    )?;
    let subnet = network.subnet(&nic.subnet).unwrap();
    let mut held = Vec::new();
    for configuration in configurations
        .iter()
        .filter(|configuration| configuration["properties"]["primary"] != true)
    {
        let properties = &configuration["properties"];
        let address: IpNetwork = properties["privateIPAddress"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        let wanted = show_configuration(nic, address);
        let has = |name| properties[name] == wanted["properties"][name];
        let about = format!(
            "IP configuration {} is using the private IP address {} which is not free.",
            configuration["name"],
            address.ip()
        );
        check(!held.contains(&address), "PrivateIPAddressInUse", &about)?;
        if nic.held.contains(&address) {
            check(
                *configuration == wanted,
                LOST,
                "A configuration would lose or change a field.",
            )?;
        } else {
            check(
                has("privateIPAllocationMethod") && configuration["name"].is_string(),
                "InvalidRequestFormat",
                "Not static, or no name.",
            )?;
            check(
                has("applicationSecurityGroups"),
                "IpConfigurationsOnSameNicCannotUseDifferentApplicationSecurityGroups",
                &about,
            )?;
            check(
                has("subnet") && subnet.contains(address),
                "PrivateIPAddressNotInSubnet",
                &about,
            )?;
            check(
                !subnet.reserves(address, 4, 1),
                "PrivateIPAddressInReservedRange",
                &about,
            )?;
            check(
                !state.has(Fault::SubnetFull),
                "SubnetIsFull",
                "The subnet does not have enough capacity.",
            )?;
        }
        let has_it = |other: &Nic| other.address == address.ip() || other.held.contains(&address);
        let is_free = !network
            .nics
            .iter()
            .any(|other| other.number != nic.number && has_it(other));
        check(
            is_free || state.has(Fault::UpdatesFail),
            "PrivateIPAddressIsAllocated",
            &about,
        )?;
        held.push(address);
    }
    let has_failed = state.has(Fault::UpdatesFail);
    let nic = state.change().nic_mut(nic.number);
    (nic.held, nic.forwards, nic.has_failed) = (held, forwards, has_failed);
    Ok(())
}

fn show_route(route: &Route) -> Value {
    let hop = route.address;
    let kind = if hop.is_some() {
        "VirtualAppliance"
    } else {
        "VirtualNetworkGateway"
    };
    json!({"name": route.name, "properties": {"provisioningState": "Succeeded", "addressPrefix": route.prefix, "nextHopType": kind, "nextHopIpAddress": hop}})
}

/// Its ETag changes with each of its routes.
fn show_table(network: &Network, table: &str) -> Value {
    let routes = network.routes.iter().filter(|route| route.table == table);
    let routes: Value = routes.map(show_route).collect();
    let version = BuildHasherDefault::<DefaultHasher>::default().hash_one(routes.to_string());
    json!({
        "etag": format!("W/\"{version}\""),
        "location": "westeurope",
        "tags": {"team": "theirs"},
        "properties": {"disableBgpRoutePropagation": true, "routes": routes},
    })
}

/// Routes that the body lacks are deleted, whoever has made them. One invalid route refuses all.
fn put_table(state: &mut State, table: &str, request: &Request) -> Result<(), Reply> {
    let mut network = state.network.clone();
    let (mut body, mut old) = (request.json(), show_table(&network, table));
    if !request.header("if-match").is_empty() && old["etag"] != request.header("if-match") {
        return Err(error(412, "PreconditionFailed", "Precondition failed."));
    }
    let routes = body["properties"]["routes"].take();
    let routes = routes.as_array().unwrap();
    let before = old["properties"]["routes"].take();
    old["etag"] = body["etag"].clone();
    check(
        body == old,
        "MockFieldLost",
        "The table would lose or change a field.",
    )?;
    network
        .routes
        .retain(|route| route.table != table || routes.contains(&show_route(route)));
    for route in routes {
        if !before.as_array().unwrap().contains(route) {
            put_route(
                &mut network,
                table,
                route["name"].as_str().unwrap(),
                &route["properties"],
            )?;
        }
    }
    *state.change() = network;
    Ok(())
}

fn put_route(
    network: &mut Network,
    table: &str,
    name: &str,
    properties: &Value,
) -> Result<(), Reply> {
    let prefix = properties["addressPrefix"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let address = properties["nextHopIpAddress"]
        .as_str()
        .unwrap()
        .parse()
        .ok();
    let nic = network
        .nics
        .iter()
        .find(|nic| address == Some(nic.address))
        .map(|nic| nic.number);
    check(
        name.len() <= 80 && nic.is_some() && properties["nextHopType"] == "VirtualAppliance",
        "InvalidRequestFormat",
        "Invalid name or next hop.",
    )?;
    let others: Vec<_> = network
        .routes
        .iter()
        .filter(|route| route.table == table && route.name != name)
        .collect();
    check(
        others.iter().all(|route| route.prefix != prefix),
        "RouteConflict",
        "Two routes cannot have the same prefix.",
    )?;
    check(
        others.len() < ROUTES_MAX,
        "RouteCountLimitReached",
        "The table is full.",
    )?;
    let routes = &mut network.routes;
    routes.retain(|route| route.table != table || route.name != name);
    routes.push(Route {
        table: table.into(),
        name: name.into(),
        prefix,
        nic,
        address,
    });
    Ok(())
}
