//! EC2's Query API. IDs are names with a prefix, such as `i-n1`.

mod routes;

use ipnetwork::IpNetwork;

use self::routes::{change_route, describe_tables};
use crate::network::{Network, Nic, single};
use crate::server::{Refusal, Reply, Request, State, page};
use crate::{Fault, MachineSpec};

pub const REGION: &str = "eu-west-1";
const GROUP: &str = "sg-nodes";
/// The names of connection tracking timeouts in requests and in answers.
const TIMEOUTS: [(&str, &str); 3] = [
    ("TcpEstablishedTimeout", "tcpEstablishedTimeout"),
    ("UdpStreamTimeout", "udpStreamTimeout"),
    ("UdpTimeout", "udpTimeout"),
];

fn error(status: u16, code: &str, message: &str) -> Reply {
    Reply::new(
        status,
        format!(
            "<Response><Errors><Error><Code>{code}</Code><Message>{message}</Message></Error></Errors><RequestID>1</RequestID></Response>"
        ),
    )
}

fn check(holds: bool, code: &str, message: &str) -> Result<(), Reply> {
    if holds {
        Ok(())
    } else {
        Err(error(400, code, message))
    }
}

pub fn refuse(refusal: Refusal, request: &Request) -> Reply {
    match refusal {
        Refusal::Unauthenticated => error(
            401,
            "AuthFailure",
            &format!("Not valid: {}", request.header("x-amz-security-token")),
        ),
        Refusal::Throttled => error(503, "RequestLimitExceeded", "Request limit exceeded."),
        Refusal::Down => error(503, "Unavailable", "The server is overloaded."),
        Refusal::Denied => error(
            403,
            "UnauthorizedOperation",
            "You are not authorized to perform this operation.",
        ),
    }
}

/// Elements with the given names and contents.
fn xml(elements: &[(&str, &dyn ToString)]) -> String {
    elements
        .iter()
        .map(|(name, content)| format!("<{name}>{}</{name}>", content.to_string()))
        .collect()
}

fn items(items: impl IntoIterator<Item = String>) -> String {
    items
        .into_iter()
        .map(|item| xml(&[("item", &item)]))
        .collect()
}

fn paged(set: &str, all: Vec<String>, request: &Request) -> String {
    let (shown, next) = page(all, request.get("NextToken"));
    xml(&[(set, &items(shown))])
        + &next
            .map(|next| xml(&[("nextToken", &next)]))
            .unwrap_or_default()
}

/// The values of `NAME.1`, `NAME.2` and so on, each followed by `member`.
fn list<'a>(request: &'a Request, name: &str, member: &str) -> Vec<&'a str> {
    (1..)
        .map(|number| request.get(&format!("{name}.{number}{member}")))
        .take_while(|value| !value.is_empty())
        .collect()
}

pub fn answer(state: &mut State, request: &Request) -> Result<Reply, Reply> {
    check(
        request.get("Version") == "2016-11-15",
        "NoSuchVersion",
        "Unknown version",
    )?;
    let action = request.get("Action");
    let body = match action {
        "DescribeNetworkInterfaces" => describe_enis(state.listed(), request)?,
        "DescribeSubnets" => {
            let subnet = subnet(&state.network, request.get("SubnetId.1"))?;
            let zone = format!("{REGION}{}", subnet.zone);
            let item = xml(&[
                ("subnetId", &request.get("SubnetId.1")),
                ("availabilityZone", &zone),
                ("cidrBlock", &subnet.cidrs[0]),
            ]);
            paged("subnetSet", vec![item], request)
        }
        "DescribeInstances" => {
            let machine = instance(&state.network, request.get("InstanceId.1"))?;
            let instances = items([xml(&[("instanceType", &format!("{}.large", machine.name))])]);
            paged(
                "reservationSet",
                vec![xml(&[("instancesSet", &instances)])],
                request,
            )
        }
        "DescribeInstanceTypes" => {
            let machine = instance(
                &state.network,
                &format!(
                    "i-{}",
                    request.get("InstanceType.1").trim_end_matches(".large")
                ),
            )?;
            let network = xml(&[
                ("maximumNetworkInterfaces", &machine.interfaces_max),
                (
                    "ipv4AddressesPerInterface",
                    &machine.addresses_per_interface,
                ),
            ]);
            let hypervisor = if machine.nitro { "nitro" } else { "xen" };
            paged(
                "instanceTypeSet",
                vec![xml(&[
                    ("hypervisor", &hypervisor),
                    ("bareMetal", &false),
                    ("networkInfo", &network),
                ])],
                request,
            )
        }
        "DescribeRouteTables" => describe_tables(state.listed(), request)?,
        "CreateNetworkInterface" => create(state, request)?,
        "AttachNetworkInterface" => attach(state, request)?,
        "CreateRoute" | "ReplaceRoute" | "DeleteRoute" => change_route(state, request).map(done)?,
        "AssignPrivateIpAddresses" => assign(state, request).map(done)?,
        _ => change_eni(state, request).map(done)?,
    };
    Ok(Reply::new(
        200,
        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<{action}Response xmlns=\"http://ec2.amazonaws.com/doc/2016-11-15/\">\n{body}</{action}Response>"
        ),
    ))
}

fn done((): ()) -> String {
    xml(&[("return", &true)])
}

fn missing(code: &str, id: &str) -> Reply {
    error(
        400,
        &format!("{code}.NotFound"),
        &format!("The ID '{id}' does not exist"),
    )
}

fn subnet<'a>(network: &'a Network, id: &str) -> Result<&'a crate::network::Subnet, Reply> {
    id.strip_prefix("subnet-")
        .and_then(|name| network.subnet(name))
        .ok_or_else(|| missing("InvalidSubnetID", id))
}

fn instance<'a>(network: &'a Network, id: &str) -> Result<&'a MachineSpec, Reply> {
    id.strip_prefix("i-")
        .and_then(|name| network.machine(name))
        .ok_or_else(|| missing("InvalidInstanceID", id))
}

/// A new ENI is unknown to all calls while the listing lags.
fn eni(state: &State, id: &str) -> Result<Nic, Reply> {
    let number = id
        .rsplit_once('-')
        .filter(|(start, _)| start.starts_with("eni"))
        .and_then(|(_, number)| number.parse().ok());
    let nic = number
        .filter(|number| state.listed().nic(*number).is_some())
        .and_then(|number| state.network.nic(number));
    nic.cloned()
        .ok_or_else(|| missing("InvalidNetworkInterfaceID", id))
}

fn show(network: &Network, nic: &Nic) -> String {
    let (addresses, prefixes): (Vec<IpNetwork>, Vec<_>) =
        nic.held.iter().partition(|held| held.prefix() == 32);
    let own = Some(nic.address).filter(|address| !address.is_unspecified());
    let addresses = own.map(single).into_iter().chain(addresses);
    let addresses = addresses.map(|address| {
        xml(&[
            ("privateIpAddress", &address.ip()),
            ("primary", &(address.ip() == nic.address)),
        ])
    });
    let attachment = nic.attachment.as_ref().map(|(machine, index)| {
        let attachment = xml(&[
            ("attachmentId", &format!("eni-attach-{}", nic.number)),
            ("instanceId", &format!("i-{machine}")),
            ("deviceIndex", index),
            ("networkCardIndex", &nic.card),
            ("status", &"attached"),
            ("deleteOnTermination", &nic.dies_with_machine),
        ]);
        xml(&[("attachment", &attachment)])
    });
    // EC2's model requires no field of an attachment.
    let bare = || xml(&[("attachment", &xml(&[("status", &"attached")]))]);
    let attachment = nic.is_managed.then(bare).or(attachment);
    let timeouts = TIMEOUTS.iter().zip(nic.timeouts);
    let timeouts = String::from_iter(
        timeouts.filter_map(|((_, name), seconds)| Some(xml(&[(*name, &seconds?)]))),
    );
    xml(&[
        ("networkInterfaceId", &format!("eni-{}", nic.number)),
        ("subnetId", &format!("subnet-{}", nic.subnet)),
        (
            "availabilityZone",
            &format!("{REGION}{}", network.subnet(&nic.subnet).unwrap().zone),
        ),
        ("macAddress", &nic.mac_text(":")),
        ("sourceDestCheck", &!nic.forwards),
        ("connectionTrackingConfiguration", &timeouts),
        ("groupSet", &items([xml(&[("groupId", &GROUP)])])),
        (
            "tagSet",
            &items(
                nic.tags
                    .iter()
                    .map(|(key, value)| xml(&[("key", key), ("value", value)])),
            ),
        ),
        ("privateIpAddressesSet", &items(addresses)),
        (
            "ipv4PrefixSet",
            &items(prefixes.iter().map(|prefix| xml(&[("ipv4Prefix", prefix)]))),
        ),
    ]) + &attachment.unwrap_or_default()
        + &own
            .map(|own| xml(&[("privateIpAddress", &own)]))
            .unwrap_or_default()
}

fn describe_enis(network: &Network, request: &Request) -> Result<String, Reply> {
    // EC2 promises no order.
    let mut nics: Vec<_> = network.nics.iter().rev().collect();
    for (name, value) in list(request, "Filter", ".Name")
        .into_iter()
        .zip(list(request, "Filter", ".Value.1"))
    {
        match name.strip_prefix("tag:") {
            Some(key) => nics.retain(|nic| nic.tags.get(key).is_some_and(|tag| tag == value)),
            None if name == "subnet-id" => {
                nics.retain(|nic| value == format!("subnet-{}", nic.subnet))
            }
            None if name == "attachment.instance-id" => {
                nics.retain(|nic| value.strip_prefix("i-").is_some_and(|name| nic.is_on(name)))
            }
            None => return Err(error(400, "InvalidParameterValue", "The filter is invalid")),
        }
    }
    Ok(paged(
        "networkInterfaceSet",
        nics.iter().map(|nic| show(network, nic)).collect(),
        request,
    ))
}

fn create(state: &mut State, request: &Request) -> Result<String, Reply> {
    let token = request.get("ClientToken");
    check(
        token.len() <= 64,
        "InvalidParameterValue",
        "The client token is too long",
    )?;
    if let Some((earlier, answer)) = state.client_tokens.get(token).filter(|_| !token.is_empty()) {
        check(
            *earlier == request.body,
            "IdempotentParameterMismatch",
            "The token was used with other parameters",
        )?;
        return Ok(answer.clone());
    }
    // EC2 would take the VPC's default group, in which pods reach nothing.
    check(
        list(request, "SecurityGroupId", "") == [GROUP],
        "InvalidGroup.NotFound",
        "The security group does not exist",
    )?;
    check(
        request.get("TagSpecification.1.ResourceType") == "network-interface",
        "UnauthorizedOperation",
        "The policy demands tags",
    )?;
    let subnet = subnet(&state.network, request.get("SubnetId"))?.clone();
    let address = request.get("PrivateIpAddress").parse().unwrap();
    let is_usable = subnet.contains(single(address)) && !subnet.reserves(single(address), 4, 1);
    check(
        is_usable,
        "InvalidParameterValue",
        "The address is reserved, or not in the subnet",
    )?;
    check(
        !state.has(Fault::SubnetFull),
        "InsufficientFreeAddressesInSubnet",
        "The subnet is full.",
    )?;
    check(
        state.network.holder(single(address)).is_none(),
        "InvalidIPAddress.InUse",
        "The address is in use.",
    )?;
    let tags = list(request, "TagSpecification.1.Tag", ".Key")
        .into_iter()
        .zip(list(request, "TagSpecification.1.Tag", ".Value"));
    let nic = state.change().add_nic(&subnet.name, address);
    nic.tags = tags
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    nic.timeouts = TIMEOUTS.map(|(name, _)| {
        let name = format!("ConnectionTrackingSpecification.{name}");
        let seconds = request.parameters.get(&name);
        seconds.map(|seconds| seconds.parse().unwrap())
    });
    let nic = nic.clone();
    let answer = xml(&[("networkInterface", &show(&state.network, &nic))]);
    state
        .client_tokens
        .insert(token.into(), (request.body.clone(), answer.clone()));
    Ok(answer)
}

fn attach(state: &mut State, request: &Request) -> Result<String, Reply> {
    let network = &state.network;
    let (nic, machine) = (
        eni(state, request.get("NetworkInterfaceId"))?,
        instance(network, request.get("InstanceId"))?,
    );
    let attachment = Some((
        machine.name.clone(),
        request.get("DeviceIndex").parse().unwrap(),
    ));
    let zone = |subnet| &network.subnet(subnet).unwrap().zone;
    check(
        nic.attachment.is_none(),
        "InvalidNetworkInterface.InUse",
        "The interface is in use.",
    )?;
    check(
        zone(&nic.subnet) == zone(&machine.subnet),
        "InvalidParameterCombination",
        "The interface is in another zone",
    )?;
    // Without a card's index, EC2 has refused a device index that is used on any card.
    let card = request.get("NetworkCardIndex").parse::<usize>().ok();
    let collides =
        |nic: &Nic| nic.attachment == attachment && card.is_none_or(|card| card == nic.card);
    check(
        !network.nics.iter().any(collides),
        "InvalidParameterValue",
        "Instance already has an interface attached at device index.",
    )?;
    let count = network
        .nics
        .iter()
        .filter(|nic| nic.is_on(&machine.name) && nic.card == 0)
        .count();
    check(
        count < machine.interfaces_max,
        "AttachmentLimitExceeded",
        "The interface count exceeds the limit",
    )?;
    state.change().nic_mut(nic.number).attachment = attachment;
    Ok(xml(&[(
        "attachmentId",
        &format!("eni-attach-{}", nic.number),
    )]))
}

fn parts(request: &Request) -> Result<Vec<IpNetwork>, Reply> {
    let (addresses, prefixes) = (
        list(request, "PrivateIpAddress", ""),
        list(request, "Ipv4Prefix", ""),
    );
    check(
        addresses.is_empty() != prefixes.is_empty(),
        "InvalidParameterCombination",
        "Specify addresses or prefixes",
    )?;
    let is_well_formed = addresses.iter().all(|address| !address.contains('/'))
        && prefixes.iter().all(|prefix| prefix.ends_with("/28"));
    check(
        is_well_formed,
        "InvalidParameter",
        "Malformed address or prefix",
    )?;
    Ok(addresses
        .iter()
        .chain(&prefixes)
        .map(|part| part.parse().unwrap())
        .collect())
}

fn assign(state: &mut State, request: &Request) -> Result<(), Reply> {
    const INVALID: &str = "InvalidParameterValue";
    let (nic, mut parts) = (
        eni(state, request.get("NetworkInterfaceId"))?,
        parts(request)?,
    );
    let network = &state.network;
    let subnet = network.subnet(&nic.subnet).unwrap();
    parts.retain(|part| !nic.held.contains(part));
    if parts.is_empty() {
        return Ok(());
    }
    if let Some(machine) = nic
        .attachment
        .as_ref()
        .and_then(|(machine, _)| network.machine(machine))
    {
        check(
            machine.nitro || parts.iter().all(|part| part.prefix() == 32),
            "UnsupportedOperation",
            "Prefixes need a Nitro instance",
        )?;
        let fits = nic.held.len() + parts.len() < machine.addresses_per_interface;
        check(
            fits,
            "PrivateIpAddressLimitExceeded",
            "Number of private addresses will exceed limit.",
        )?;
    }
    check(
        !state.has(Fault::SubnetFull),
        INVALID,
        "There aren't sufficient free Ipv4 addresses or prefixes",
    )?;
    for part in &parts {
        check(
            subnet.contains(*part),
            INVALID,
            "Address does not fall within the subnet's address range",
        )?;
        check(
            !subnet.reserves(*part, 4, 1),
            INVALID,
            "Address is in subnet's reserved address range",
        )?;
        let may_move = |holder: &Nic| {
            request.get("AllowReassignment") == "true"
                && part.prefix() == 32
                && holder.held.contains(part)
        };
        check(
            network.holder(*part).is_none_or(may_move),
            INVALID,
            &format!("[{part}] assigned, but move is not allowed."),
        )?;
    }
    let network = state.change();
    for other in &mut network.nics {
        other.held.retain(|held| !parts.contains(held));
    }
    network.nic_mut(nic.number).held.extend(parts);
    Ok(())
}

fn change_eni(state: &mut State, request: &Request) -> Result<(), Reply> {
    let action = request.get("Action");
    let mut nic = eni(
        state,
        request.get(if action == "DetachNetworkInterface" {
            "AttachmentId"
        } else {
            "NetworkInterfaceId"
        }),
    )?;
    match action {
        "UnassignPrivateIpAddresses" => {
            let parts = parts(request)?;
            check(
                parts.iter().all(|part| nic.held.contains(part)),
                "InvalidParameterValue",
                "Some addresses are not assigned",
            )?;
            nic.held.retain(|held| !parts.contains(held));
        }
        "ModifyNetworkInterfaceAttribute" if request.get("SourceDestCheck.Value") == "false" => {
            nic.forwards = true
        }
        "ModifyNetworkInterfaceAttribute" => {
            let is_attachment =
                request.get("Attachment.AttachmentId") == format!("eni-attach-{}", nic.number);
            check(
                is_attachment && nic.attachment.is_some(),
                "InvalidAttachmentID.NotFound",
                "No such attachment",
            )?;
            nic.dies_with_machine = request.get("Attachment.DeleteOnTermination") == "true";
        }
        "DetachNetworkInterface" => {
            let (_, index) = nic
                .attachment
                .take()
                .ok_or_else(|| missing("InvalidAttachmentID", request.get("AttachmentId")))?;
            check(
                index > 0,
                "OperationNotPermitted",
                "The interface at device index 0 cannot be detached.",
            )?;
        }
        "DeleteNetworkInterface" => {
            let is_free = nic.attachment.is_none()
                && state.listed().nic(nic.number).unwrap().attachment.is_none();
            check(
                is_free,
                "InvalidNetworkInterface.InUse",
                "The interface is in use.",
            )?;
            state
                .change()
                .nics
                .retain(|other| other.number != nic.number);
            return Ok(());
        }
        _ => {
            return Err(error(
                400,
                "InvalidAction",
                "The action is not valid for this web service.",
            ));
        }
    }
    let number = nic.number;
    *state.change().nic_mut(number) = nic;
    Ok(())
}
