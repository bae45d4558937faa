//! The virtual network behind every mock.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::IpNetwork;

use crate::MachineSpec;

#[derive(Clone, Default)]
pub struct Network {
    pub subnets: Vec<Subnet>,
    pub machines: Vec<MachineSpec>,
    pub nics: Vec<Nic>,
    pub routes: Vec<Route>,
    nics_made: u16,
}

#[derive(Clone)]
pub struct Subnet {
    pub name: String,
    pub zone: String,
    pub cidrs: Vec<IpNetwork>,
}

#[derive(Clone)]
pub struct Nic {
    pub number: u16,
    pub subnet: String,
    pub mac: [u8; 6],
    pub address: Ipv4Addr,
    pub held: Vec<IpNetwork>,
    /// A machine's name and the device index.
    pub attachment: Option<(String, usize)>,
    /// AWS: the network card of the attachment.
    pub card: usize,
    /// AWS: a service owns it, and its attachment is listed without ID and device index.
    pub is_managed: bool,
    /// AWS: connection tracking timeouts in seconds, for TCP, UDP streams and other UDP.
    pub timeouts: [Option<u32>; 3],
    pub dies_with_machine: bool,
    pub forwards: bool,
    pub tags: BTreeMap<String, String>,
    /// For fingerprints and ETags.
    pub version: u32,
    pub has_failed: bool,
}

#[derive(Clone)]
pub struct Route {
    pub table: String,
    pub name: String,
    pub prefix: IpNetwork,
    /// The number of an interface, which may be gone. `None`: a gateway.
    pub nic: Option<u16>,
    /// Azure: the next hop, which leads to whichever interface has it.
    pub address: Option<Ipv4Addr>,
}

pub fn single(address: Ipv4Addr) -> IpNetwork {
    IpAddr::from(address).into()
}

pub fn overlap(a: IpNetwork, b: IpNetwork) -> bool {
    a.contains(b.network()) || b.contains(a.network())
}

impl Subnet {
    pub fn contains(&self, prefix: IpNetwork) -> bool {
        self.cidrs
            .iter()
            .any(|cidr| cidr.contains(prefix.network()) && cidr.contains(prefix.broadcast()))
    }

    /// Whether `prefix` has one of the `first` or `last` addresses of the first CIDR.
    pub fn reserves(&self, prefix: IpNetwork, first: u32, last: u32) -> bool {
        let IpNetwork::V4(cidr) = self.cidrs[0] else {
            return false;
        };
        let numbers = (0..first).chain(cidr.size() - last..cidr.size());
        numbers
            .filter_map(|number| cidr.nth(number))
            .any(|address| prefix.contains(address.into()))
    }
}

impl Nic {
    pub fn is_on(&self, machine: &str) -> bool {
        self.attachment
            .as_ref()
            .is_some_and(|(name, _)| name == machine)
    }

    pub fn mac_text(&self, separator: &str) -> String {
        self.mac.map(|byte| format!("{byte:02x}")).join(separator)
    }
}

impl Network {
    pub fn subnet(&self, name: &str) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.name == name)
    }

    pub fn machine(&self, name: &str) -> Option<&MachineSpec> {
        self.machines.iter().find(|machine| machine.name == name)
    }

    pub fn nic(&self, number: u16) -> Option<&Nic> {
        self.nics.iter().find(|nic| nic.number == number)
    }

    pub fn nic_mut(&mut self, number: u16) -> &mut Nic {
        let nic = self
            .nics
            .iter_mut()
            .find(|nic| nic.number == number)
            .unwrap();
        nic.version += 1;
        nic
    }

    pub fn primary(&self, machine: &str) -> Option<&Nic> {
        self.nics
            .iter()
            .find(|nic| nic.attachment == Some((machine.into(), 0)))
    }

    /// The interface that has a part of `prefix`.
    pub fn holder(&self, prefix: IpNetwork) -> Option<&Nic> {
        let has = |nic: &&Nic| {
            prefix.contains(nic.address.into())
                || nic.held.iter().any(|held| overlap(*held, prefix))
        };
        self.nics.iter().find(has)
    }

    pub fn add_foreign_route(&mut self, table: &str, prefix: IpNetwork) {
        self.routes.push(Route {
            table: table.into(),
            name: format!("theirs-{}", self.routes.len()),
            prefix,
            nic: None,
            address: None,
        });
    }

    pub fn add_nic(&mut self, subnet: &str, address: Ipv4Addr) -> &mut Nic {
        assert!(self.holder(single(address)).is_none(), "{address} is taken");
        self.nics_made += 1;
        for route in &mut self.routes {
            if route.address == Some(address) {
                route.nic = Some(self.nics_made);
            }
        }
        let [high, low] = self.nics_made.to_be_bytes();
        self.nics.push(Nic {
            number: self.nics_made,
            subnet: subnet.into(),
            mac: [2, 0xe1, 0, 0, high, low],
            address,
            held: Vec::new(),
            attachment: None,
            card: 0,
            is_managed: false,
            timeouts: [None; 3],
            dies_with_machine: false,
            forwards: false,
            tags: BTreeMap::new(),
            version: 0,
            has_failed: false,
        });
        self.nics.last_mut().unwrap()
    }
}
