//! Delivery on an Azure NIC: one secondary IP configuration with a static address for each address.

use http::Method;
use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use super::{Azure, GROUP, NETWORK_VERSION, name, target};
use crate::driver::{Claim, Driver, Order, mac};
use crate::error::{found, invalid, unexpected};
use crate::http::{items, path, text};
use crate::prefix::{is_within, parse, reserved, split};
use crate::wait::{Wait, despite_conflicts};
use crate::{Assigned, Error, ErrorKind, Interface, Machine};

const VM: &str = "Microsoft.Compute/virtualMachines/*";
const NIC: &str = "Microsoft.Network/networkInterfaces/*";
const SCALE_SET_VM: &str = "Microsoft.Compute/virtualMachineScaleSets/*/virtualMachines/*";
const SCALE_SET_NIC: &str =
    "Microsoft.Compute/virtualMachineScaleSets/*/virtualMachines/*/networkInterfaces/*";
const COMPUTE_VERSION: &str = "2024-07-01";
/// The only version for a scale set's NICs.
const SCALE_SET_NIC_VERSION: &str = "2018-10-01";
/// Azure's limit for one NIC, with the primary configuration.
const CONFIGURATIONS_MAX: usize = 256;
/// Azure refuses a whole update for one taken address, and names it. One assignment stops after this many.
const REFUSALS_MAX: usize = 16;

pub(super) struct Nic {
    /// An update replaces the whole NIC, so it must repeat all fields, also those unknown here.
    pub document: Value,
    pub id: String,
    pub address: IpNetwork,
    subnet: String,
    /// The secondary addresses.
    pub held: Vec<IpNetwork>,
}

fn address_of(configuration: &Value) -> Option<IpNetwork> {
    parse(text(&configuration["properties"]["privateIPAddress"])).ok()
}

/// The member that is marked as primary, or else the first.
fn primary(list: &Value) -> &Value {
    items(list)
        .iter()
        .find(|item| item["properties"]["primary"] == true)
        .unwrap_or(&list[0])
}

impl Nic {
    pub fn read(document: &Value) -> Result<Self, Error> {
        let configurations = &document["properties"]["ipConfigurations"];
        let own = primary(configurations);
        let address = address_of(own).ok_or_else(|| unexpected("a NIC has no primary address"))?;
        Ok(Self {
            id: text(&document["id"]).to_owned(),
            address,
            subnet: text(&own["properties"]["subnet"]["id"]).to_owned(),
            held: items(configurations)
                .iter()
                .filter_map(address_of)
                .filter(|held| *held != address)
                .collect(),
            document: document.clone(),
        })
    }

    fn configurations(&self) -> &Value {
        &self.document["properties"]["ipConfigurations"]
    }

    fn state(&self) -> &str {
        text(&self.document["properties"]["provisioningState"])
    }

    fn has_failed(&self) -> bool {
        self.state() == "Failed"
    }

    fn room(&self) -> usize {
        CONFIGURATIONS_MAX.saturating_sub(items(self.configurations()).len())
    }

    /// The document with one property replaced. `read` has made sure that both levels are objects.
    pub fn with_property(&self, name: &str, value: Value) -> Value {
        let mut document = self.document.clone();
        document["properties"][name] = value;
        document
    }

    /// The document with `addresses` added, and without the secondary ones within `dropped`.
    pub fn with(&self, addresses: &[IpNetwork], dropped: &[IpNetwork]) -> Value {
        let groups = &primary(self.configurations())["properties"]["applicationSecurityGroups"];
        let added = addresses
            .iter()
            .filter(|address| !self.held.contains(address))
            .map(|address| {
                let address = address.ip().to_string();
                json!({
                    "name": format!("clustermesh-{}", address.replace('.', "-")),
                    "properties": {
                        "primary": false,
                        "privateIPAddress": address,
                        "privateIPAddressVersion": "IPv4",
                        "privateIPAllocationMethod": "Static",
                        "subnet": {"id": self.subnet},
                        // All configurations of a NIC must be in the same groups.
                        "applicationSecurityGroups": items(groups),
                    },
                })
            });
        let is_doomed = |address| address != self.address && is_within(address, dropped);
        let kept = items(self.configurations())
            .iter()
            .filter(|configuration| !address_of(configuration).is_some_and(is_doomed));
        self.with_property("ipConfigurations", kept.cloned().chain(added).collect())
    }

    fn has_any(&self, prefixes: &[IpNetwork]) -> bool {
        self.held.iter().any(|held| is_within(*held, prefixes))
    }
}

/// A virtual machine and its primary NIC.
pub(super) struct Vm {
    zone: String,
    pub is_in_uniform_scale_set: bool,
    pub nic: Nic,
}

impl Vm {
    pub fn machine(&self, prefixes: Vec<IpNetwork>) -> Machine {
        let interface = Interface {
            id: self.nic.id.clone(),
            mac: mac(text(&self.nic.document["properties"]["macAddress"])),
            addresses: vec![self.nic.address.ip()],
            subnet: self.nic.subnet.clone(),
            network: None,
            gateway: None,
            prefixes,
        };
        Machine {
            zone: self.zone.clone(),
            interfaces: vec![interface],
        }
    }
}

impl Azure {
    /// The target of the machine in `azure://RESOURCE-ID`, and whether it is in a Uniform scale set.
    pub(super) fn vm_target(&self, id: &str) -> Result<(String, bool), Error> {
        let group = &self.scope.settings.resource_group;
        let start = format!("{group}/").to_lowercase();
        let resource = id
            .strip_prefix("azure://")
            .filter(|resource| resource.to_lowercase().starts_with(&start));
        let as_kind = |kind| target(resource?, kind, COMPUTE_VERSION).ok();
        let found = as_kind(VM)
            .map(|target| (target, false))
            .or_else(|| Some((as_kind(SCALE_SET_VM)?, true)));
        found.ok_or_else(|| {
            invalid(format!(
                "provider ID {id:?} is not that of a virtual machine in {group}"
            ))
        })
    }

    pub(super) async fn vm(&self, id: &str) -> Result<Vm, Error> {
        let (vm, is_in_uniform_scale_set) = self.vm_target(id)?;
        let document = self.get(&vm).await?;
        let nic =
            text(&primary(&document["properties"]["networkProfile"]["networkInterfaces"])["id"]);
        let nic = if is_in_uniform_scale_set {
            target(nic, SCALE_SET_NIC, SCALE_SET_NIC_VERSION)?
        } else {
            target(nic, NIC, NETWORK_VERSION)?
        };
        let nic = self
            .nic(&nic)
            .await
            .map_err(|error| error.recast(ErrorKind::NotFound, ErrorKind::Pending))?;
        Ok(Vm {
            zone: text(&document["zones"][0]).to_owned(),
            is_in_uniform_scale_set,
            nic,
        })
    }

    /// Waits for a running update: until it ends, the NIC lists addresses that it may never get.
    async fn nic(&self, target: &str) -> Result<Nic, Error> {
        let mut wait = Wait::for_operation();
        loop {
            let nic = Nic::read(&self.get(target).await?)?;
            if !matches!(nic.state(), "Creating" | "Updating") {
                return Ok(nic);
            }
            wait.pause(None, &format!("an update of NIC {}", name(target)))
                .await?;
        }
    }

    /// Replaces the NIC with what `edit` returns. The ETag keeps others' changes safe.
    pub(super) async fn update(
        &self,
        nic: &Nic,
        edit: impl Fn(&Nic) -> Value,
    ) -> Result<(), Error> {
        let target = target(&nic.id, NIC, NETWORK_VERSION)?;
        despite_conflicts(name(&target), || async {
            let document = edit(&self.nic(&target).await?);
            self.change(Method::PUT, &target, Some(&document)).await
        })
        .await
    }

    async fn strip(&self, nic: &Nic, prefixes: &[IpNetwork]) -> Result<(), Error> {
        found(self.update(nic, |nic| nic.with(&[], prefixes)).await).map(drop)
    }

    /// Removes `prefixes` from those NICs of the resource group that `is_meant` selects.
    async fn strip_all(
        &self,
        prefixes: &[IpNetwork],
        is_meant: impl Fn(&Nic) -> bool,
    ) -> Result<(), Error> {
        let group = path(&self.scope.settings.resource_group, GROUP)?;
        let target = format!(
            "{group}/providers/Microsoft.Network/networkInterfaces?api-version={NETWORK_VERSION}"
        );
        let read = |document: &Value| {
            Nic::read(document)
                .ok()
                .filter(|nic| nic.has_any(prefixes) && is_meant(nic))
        };
        for nic in self.list(target, read).await? {
            self.strip(&nic, prefixes).await?;
        }
        Ok(())
    }

    /// Adds those of `addresses` that are free, as far as the NIC has room. Returns why others are left out.
    async fn add(&self, nic: &Nic, mut addresses: Vec<IpNetwork>) -> Result<Option<Error>, Error> {
        let (mut refused, mut shortfall) = (Vec::new(), None);
        // After a failed update, the NIC itself may list a taken address.
        let listed = self
            .scope
            .ours(nic.held.iter().copied().filter(|_| nic.has_failed()));
        for _ in 0..=REFUSALS_MAX {
            let batch = &addresses[..addresses.len().min(nic.room())];
            let result = match batch {
                [] if !nic.has_failed() => Ok(()),
                _ => self.update(nic, |nic| nic.with(batch, &refused)).await,
            };
            let error = match result {
                Ok(()) if batch.len() < addresses.len() => return Ok(Some(full(nic))),
                Ok(()) => break,
                Err(error) if error.is_shortfall() => error,
                Err(error) => return Err(error),
            };
            let words = error
                .message
                .split([' ', ','])
                .filter_map(|word| parse(word.trim_end_matches('.')).ok());
            let named: Vec<_> = words
                .filter(|word| batch.contains(word) || listed.contains(word))
                .collect();
            if error.kind != ErrorKind::Taken || named.is_empty() {
                return Ok(Some(error));
            }
            addresses.retain(|address| !named.contains(address));
            refused.extend(named);
            shortfall.get_or_insert(error);
        }
        Ok(shortfall)
    }
}

fn full(nic: &Nic) -> Error {
    Error::new(
        ErrorKind::MachineFull,
        format!("NIC {} takes {CONFIGURATIONS_MAX} addresses", name(&nic.id)),
    )
}

impl Driver for Azure {
    async fn inspect(&self, id: &str) -> Result<Machine, Error> {
        let vm = self.vm(id).await?;
        // After a failed update it lists addresses that other machines may have. None counts until `assign` repairs it.
        let held = vm.nic.held.iter().filter(|_| !vm.nic.has_failed());
        Ok(vm.machine(self.scope.ours(held.copied())))
    }

    async fn assign(&self, Order { id, asked, claim }: Order<'_>) -> Result<Assigned, Error> {
        let vm = self.vm(id).await?;
        if vm.is_in_uniform_scale_set {
            return Err(invalid(format!(
                "{id} is in a Uniform scale set, which takes no static addresses: use routes, or Flexible orchestration"
            )));
        }
        let nic = &vm.nic;
        let machine = vm.machine(self.scope.ours(nic.held.iter().copied()));
        // Repeating the update repairs a NIC whose last one has failed.
        if asked.iter().all(|prefix| machine.has(*prefix)) && !nic.has_failed() {
            return Ok(Assigned {
                machine,
                shortfall: None,
            });
        }
        let cidrs = self.subnet(&nic.subnet).await?.cidrs;
        let mut addresses = Vec::new();
        for prefix in asked {
            if !is_within(*prefix, &cidrs) {
                return Err(invalid(format!(
                    "{prefix} is not in subnet {} of NIC {}",
                    name(&nic.subnet),
                    name(&nic.id)
                )));
            }
            addresses.extend(split(*prefix, 32)?);
        }
        let mut addresses = self.scope.ours(
            addresses
                .into_iter()
                .filter(|address| !nic.held.contains(address)),
        );
        let unusable: Vec<_> = cidrs
            .into_iter()
            .flat_map(reserved)
            .chain([nic.address])
            .collect();
        let skipped = addresses.iter().find(|address| unusable.contains(address));
        let skipped = skipped.map(|address| {
            Error::new(
                ErrorKind::Taken,
                format!("{} is reserved, or the NIC's own", address.ip()),
            )
        });
        addresses.retain(|address| !unusable.contains(address));
        if claim != Claim::Pods && !addresses.is_empty() {
            if nic.room() == 0 {
                return Err(full(nic));
            }
            self.strip_all(&addresses, |holder| {
                holder.subnet.eq_ignore_ascii_case(&nic.subnet)
            })
            .await?;
        }
        let shortfall = self.add(nic, addresses).await?.or(skipped);
        let vm = self.vm(id).await?;
        if vm.nic.has_failed() {
            let message = format!("the last update of NIC {} has failed", name(&nic.id));
            return Err(shortfall.unwrap_or_else(|| Error::new(ErrorKind::Pending, message)));
        }
        let machine = vm.machine(self.scope.ours(vm.nic.held.iter().copied()));
        Ok(Assigned { machine, shortfall })
    }

    async fn unassign(&self, id: &str, prefixes: &[IpNetwork]) -> Result<(), Error> {
        match found(self.vm(id).await)? {
            Some(vm) if vm.nic.has_any(prefixes) => self.strip(&vm.nic, prefixes).await,
            Some(_) => Ok(()),
            // A NIC outlives its machine unless told otherwise, and keeps its static addresses.
            None => {
                let is_left = |nic: &Nic| nic.document["properties"]["virtualMachine"].is_null();
                self.strip_all(prefixes, is_left).await
            }
        }
    }
}
