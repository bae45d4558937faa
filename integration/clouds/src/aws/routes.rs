//! EC2's route tables.

use clustermesh_cloud::Provider;

use super::{check, eni, items, list, missing, paged, xml};
use crate::network::{Network, Route};
use crate::server::{Reply, Request, State};
use crate::tables;

/// The default quota of one table.
const ROUTES_MAX: usize = 50;

fn table(id: &str) -> Result<&str, Reply> {
    id.strip_prefix("rtb-")
        .filter(|name| tables(Provider::Aws).contains(name))
        .ok_or_else(|| missing("InvalidRouteTableID", id))
}

pub fn describe_tables(network: &Network, request: &Request) -> Result<String, Reply> {
    let show = |route: &Route| {
        let machine = route
            .nic
            .and_then(|number| network.nic(number)?.attachment.as_ref());
        let hop = match (route.nic, machine) {
            (None, _) => xml(&[("transitGatewayId", &"tgw-1"), ("state", &"active")]),
            (Some(number), None) => xml(&[
                ("networkInterfaceId", &format!("eni-{number}")),
                ("state", &"blackhole"),
            ]),
            (Some(number), Some((machine, _))) => xml(&[
                ("networkInterfaceId", &format!("eni-{number}")),
                ("instanceId", &format!("i-{machine}")),
                ("state", &"active"),
            ]),
        };
        xml(&[("destinationCidrBlock", &route.prefix)]) + &hop
    };
    let mut all = Vec::new();
    for id in list(request, "RouteTableId", "") {
        let name = table(id)?;
        let routes = network
            .routes
            .iter()
            .filter(|route| route.table == name)
            .map(show);
        let endpoint = xml(&[
            ("destinationPrefixListId", &"pl-1"),
            ("gatewayId", &"vpce-1"),
        ]);
        all.push(xml(&[
            ("routeTableId", &id),
            ("routeSet", &items(routes.chain([endpoint]))),
        ]));
    }
    Ok(paged("routeTableSet", all, request))
}

pub fn change_route(state: &mut State, request: &Request) -> Result<(), Reply> {
    let (action, table) = (request.get("Action"), table(request.get("RouteTableId"))?);
    let prefix = request.get("DestinationCidrBlock").parse().unwrap();
    let is_meant = |route: &Route| route.table == table && route.prefix == prefix;
    let routes = &state.network.routes;
    if action == "CreateRoute" {
        check(
            !routes.iter().any(is_meant),
            "RouteAlreadyExists",
            "The route already exists.",
        )?;
        check(
            routes.iter().filter(|route| route.table == table).count() < ROUTES_MAX,
            "RouteLimitExceeded",
            "The table is full.",
        )?;
    } else {
        check(
            routes.iter().any(is_meant),
            "InvalidRoute.NotFound",
            "There is no such route.",
        )?;
    }
    let nic = if action == "DeleteRoute" {
        None
    } else {
        Some(eni(state, request.get("NetworkInterfaceId"))?.number)
    };
    let routes = &mut state.change().routes;
    routes.retain(|route| !is_meant(route));
    routes.extend(nic.map(|_| Route {
        table: table.into(),
        name: String::new(),
        prefix,
        nic,
        address: None,
    }));
    Ok(())
}
