//! Delivery on ENIs: /28 prefixes or secondary addresses, on the primary ENI and on ENIs that the mesh creates.
//!
//! EC2 is eventually consistent: listings lag behind changes, and a new ENI is at first unknown to other calls.

use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;

use super::eni::{Attachment, CLUSTER_TAG, Eni, INSTANCE_TAG, Limits, PREFIX_BITS, missing};
use super::{Aws, Call};
use crate::driver::{Claim, Driver, Order};
use crate::error::{found, invalid, tolerate, unexpected};
use crate::prefix::{gateway, is_covered, is_within, overlaps, reserved, split};
use crate::wait::Wait;
use crate::{Assigned, Error, ErrorKind, Interface, Machine, Subnet};

/// EC2 refuses a whole call for one taken address, which is then found by asking for each alone. One assignment
/// stops after this many refusals.
const REFUSALS_MAX: usize = 64;

/// One assignment in progress. It keeps its own account of the ENIs, since the listing lags.
struct Assignment<'a> {
    aws: &'a Aws,
    instance: &'a str,
    limits: Limits,
    enis: Vec<Eni>,
    /// Created for this instance, but not attached.
    spare: Vec<Eni>,
    refusals: usize,
    shortfall: Option<Error>,
}

impl Assignment<'_> {
    async fn add(&mut self, wanted: IpNetwork) -> Result<(), Error> {
        let subnet = self.aws.subnet_for(wanted, &self.enis).await?;
        let mut unusable: Vec<_> = subnet
            .cidrs
            .iter()
            .flat_map(|cidr| reserved(*cidr))
            .collect();
        unusable.extend(
            self.enis
                .iter()
                .filter_map(|eni| eni.address.map(IpNetwork::from)),
        );
        if overlaps(wanted, &unusable) {
            let message = format!(
                "{wanted} has an address that is an ENI's own, or reserved in {}",
                subnet.id
            );
            self.shortfall
                .get_or_insert(Error::new(ErrorKind::Taken, message));
        }
        unusable.extend(held(&self.enis));
        let parts = missing(wanted, &unusable, self.limits.takes_prefixes)?;
        // Prefixes get the slots first, since each brings 16 addresses.
        let (prefixes, mut addresses): (Vec<_>, Vec<_>) = parts
            .into_iter()
            .partition(|part| part.prefix() == PREFIX_BITS);
        for (refused, _) in self.place(&subnet, &prefixes).await? {
            addresses.extend(split(refused, 32)?);
        }
        let refused = self.place(&subnet, &addresses).await?;
        refused
            .into_iter()
            .next()
            .map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Assigns `parts`, which all have one length. Returns those that are taken.
    async fn place(
        &mut self,
        subnet: &Subnet,
        mut parts: &[IpNetwork],
    ) -> Result<Vec<(IpNetwork, Error)>, Error> {
        let mut refused = Vec::new();
        let mut alone = 0_usize;
        while let Some(first) = parts.first() {
            let at = self.eni_with_room(subnet).await?;
            let eni = &mut self.enis[at];
            let count = if alone > 0 {
                1
            } else {
                eni.room(self.limits).clamp(1, parts.len())
            };
            let (batch, rest) = parts.split_at(count);
            match self.aws.assign_to(eni, batch, Claim::Pods).await {
                Ok(()) => eni.held.extend(batch),
                Err(error) if error.kind == ErrorKind::Taken && self.refusals < REFUSALS_MAX => {
                    self.refusals += 1;
                    if count > 1 {
                        alone = count;
                        continue;
                    }
                    refused.push((*first, error));
                }
                Err(error) => return Err(error),
            }
            alone = alone.saturating_sub(1);
            parts = rest;
        }
        Ok(refused)
    }

    async fn eni_with_room(&mut self, subnet: &Subnet) -> Result<usize, Error> {
        let is_usable =
            |eni: &Eni| eni.is_primary() || (self.aws.is_ours(eni) && !eni.is_detaching());
        let fits =
            |eni: &Eni| eni.subnet == subnet.id && is_usable(eni) && eni.room(self.limits) > 0;
        if let Some(at) = self.enis.iter().position(fits) {
            return Ok(at);
        }
        let index = self.free_index()?;
        let eni = match self.spare.iter().position(|eni| eni.subnet == subnet.id) {
            Some(at) => self.spare.swap_remove(at),
            None => self.aws.create(self.instance, subnet, &self.enis).await?,
        };
        self.enis
            .push(self.aws.attach(self.instance, eni, index).await?);
        Ok(self.enis.len() - 1)
    }

    fn free_index(&self) -> Result<usize, Error> {
        let Limits { enis, slots, .. } = self.limits;
        let used: Vec<_> = self
            .enis
            .iter()
            .filter_map(|eni| eni.attachment.as_ref())
            .filter(|attachment| attachment.card == 0)
            .map(|attachment| attachment.index)
            .collect();
        let free = (1..enis).find(|index| used.len() < enis && !used.contains(&Some(*index)));
        let full = || {
            format!(
                "instance {} has used its {enis} ENIs with {slots} slots each",
                self.instance
            )
        };
        free.ok_or_else(|| Error::new(ErrorKind::MachineFull, full()))
    }
}

fn held(enis: &[Eni]) -> Vec<IpNetwork> {
    let staying = enis.iter().filter(|eni| !eni.is_detaching());
    staying.flat_map(|eni| eni.held.iter().copied()).collect()
}

/// EC2 takes prefixes or addresses in one call, not both.
fn with_parts(call: Call, parts: &[IpNetwork]) -> Call {
    if parts.iter().all(|part| part.prefix() == 32) {
        call.list("PrivateIpAddress", parts.iter().map(IpNetwork::ip))
    } else {
        call.list("Ipv4Prefix", parts)
    }
}

impl Aws {
    fn is_ours(&self, eni: &Eni) -> bool {
        eni.cluster == self.scope.cluster && !eni.is_primary()
    }

    pub(super) async fn machine(&self, enis: &[Eni]) -> Result<Machine, Error> {
        let mut interfaces = Vec::new();
        for eni in enis {
            if eni
                .attachment
                .as_ref()
                .is_some_and(|attachment| attachment.is_attached)
            {
                let network = self.subnet(&eni.subnet).await?.cidrs.first().copied();
                interfaces.push(Interface {
                    id: eni.id.clone(),
                    mac: eni.mac,
                    addresses: Vec::from_iter(eni.address),
                    subnet: eni.subnet.clone(),
                    network,
                    gateway: network.and_then(gateway),
                    prefixes: self.scope.ours(eni.held.iter().copied()),
                });
            } else if eni.is_primary() {
                return Err(Error::new(
                    ErrorKind::Pending,
                    format!("primary ENI {} is not attached", eni.id),
                ));
            }
        }
        let zone = enis.first().map(|eni| eni.zone.clone()).unwrap_or_default();
        Ok(Machine { zone, interfaces })
    }

    /// The subnet that contains `prefix`: that of the primary ENI, or a configured one in its zone.
    async fn subnet_for(&self, prefix: IpNetwork, enis: &[Eni]) -> Result<Subnet, Error> {
        let primary = &enis[0];
        for id in std::iter::once(&primary.subnet).chain(&self.scope.settings.subnets) {
            let subnet = self.subnet(id).await?;
            if subnet.zone.as_ref() == Some(&primary.zone) && is_within(prefix, &subnet.cidrs) {
                return Ok(subnet);
            }
        }
        Err(invalid(format!(
            "{prefix} is in none of the `subnets` of zone {}",
            primary.zone
        )))
    }

    async fn limits(&self, instance: &str) -> Result<Limits, Error> {
        let answer = self
            .call(&Call::new("DescribeInstances").with("InstanceId.1", instance))
            .await?;
        let name = answer.required("reservationSet/item/instancesSet/item/instanceType")?;
        let call = Call::new("DescribeInstanceTypes").with("InstanceType.1", name);
        let limits = self
            .list(call, "instanceTypeSet", Limits::read)
            .await?
            .pop();
        limits.ok_or_else(|| unexpected(format!("EC2 does not describe instance type {name}")))
    }

    /// The ENIs that were created for the instance and are attached to none.
    async fn spare(&self, instance: &str) -> Result<Vec<Eni>, Error> {
        let (by_cluster, by_instance) =
            (format!("tag:{CLUSTER_TAG}"), format!("tag:{INSTANCE_TAG}"));
        let mut enis = self
            .enis(&[(&by_cluster, &self.scope.cluster), (&by_instance, instance)])
            .await?;
        enis.retain(|eni| eni.attachment.is_none());
        Ok(enis)
    }

    /// Repeats a call while EC2 does not know the ENI or attachment that it names.
    async fn call_on_new(&self, call: &Call, eni: &str) -> Result<super::Element, Error> {
        let mut wait = Wait::for_listing();
        loop {
            match self.call(call).await {
                Err(error)
                    if error.kind == ErrorKind::NotFound
                        && !error.code.starts_with("InvalidInstanceID") =>
                {
                    wait.pause(None, &format!("EC2 to know {eni}")).await?;
                }
                result => return result,
            }
        }
    }

    async fn attach(&self, instance: &str, mut eni: Eni, index: usize) -> Result<Eni, Error> {
        let call = Call::new("AttachNetworkInterface")
            .with("NetworkInterfaceId", &eni.id)
            .with("InstanceId", instance)
            .with("DeviceIndex", index)
            // It is the default, but without it EC2 has refused a device index that only another card uses.
            .with("NetworkCardIndex", 0);
        let answer = self.call_on_new(&call, &eni.id).await;
        let answer = answer.inspect_err(|error| {
            // Someone may have deleted the ENI that the client token stands for.
            if error.kind == ErrorKind::Pending {
                self.token_epoch.fetch_add(1, Ordering::Relaxed);
            }
        })?;
        eni.attachment = Some(Attachment {
            id: Some(answer.required("attachmentId")?.to_owned()),
            card: 0,
            index: Some(index),
            is_attached: true,
            is_detaching: false,
            is_deleted_on_termination: false,
        });
        self.tie_to_instance(&eni).await?;
        Ok(eni)
    }

    /// Has EC2 delete the ENI with its instance, which frees its addresses even if no controller runs.
    async fn tie_to_instance(&self, eni: &Eni) -> Result<(), Error> {
        if let Some(attachment) = &eni.attachment
            && let Some(id) = &attachment.id
            && !attachment.is_deleted_on_termination
            && !attachment.is_detaching
        {
            let call = Call::new("ModifyNetworkInterfaceAttribute")
                .with("NetworkInterfaceId", &eni.id)
                .with("Attachment.AttachmentId", id)
                .with("Attachment.DeleteOnTermination", true);
            self.call_on_new(&call, &eni.id).await?;
        }
        Ok(())
    }

    async fn assign_to(
        &self,
        eni: &Eni,
        parts: &[IpNetwork],
        claim: Claim<'_>,
    ) -> Result<(), Error> {
        let mut call = with_parts(
            Call::new("AssignPrivateIpAddresses").with("NetworkInterfaceId", &eni.id),
            parts,
        );
        if claim != Claim::Pods {
            call = call.with("AllowReassignment", true);
        }
        match self.call_on_new(&call, &eni.id).await {
            Ok(_) => Ok(()),
            // EC2 has no code of its own for a taken address. The parts are known to lie in the ENI's subnet.
            Err(error) if error.code == "InvalidParameterValue" => {
                Err(error.recast(ErrorKind::Invalid, ErrorKind::Taken))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the ENIs as they will be listed, and the first lack of room.
    async fn assign_pods(
        &self,
        instance: &str,
        enis: Vec<Eni>,
        prefixes: &[IpNetwork],
    ) -> Result<(Vec<Eni>, Option<Error>), Error> {
        let limits = self.limits(instance).await?;
        // A lagging listing may show an attached ENI as spare.
        let spare = self
            .spare(instance)
            .await?
            .into_iter()
            .filter(|spare| enis.iter().all(|eni| eni.id != spare.id));
        let (spare, detached): (Vec<_>, Vec<_>) = spare.partition(|eni| eni.held.is_empty());
        let mut work = Assignment {
            aws: self,
            instance,
            limits,
            enis,
            spare,
            refusals: 0,
            shortfall: None,
        };
        // Someone has detached these, and their addresses can go nowhere else.
        for eni in detached {
            if let Ok(index) = work.free_index() {
                work.enis.push(self.attach(instance, eni, index).await?);
            }
        }
        for prefix in prefixes {
            if let Err(error) = work.add(*prefix).await {
                // It matters more than a reserved address.
                work.shortfall = None;
                tolerate(Err(error), &mut work.shortfall)?;
            }
        }
        Ok((work.enis, work.shortfall))
    }

    /// Removes what lies within `prefixes` from the ENI. Returns whether there was any.
    async fn strip(&self, eni: &mut Eni, prefixes: &[IpNetwork]) -> Result<bool, Error> {
        let doomed: Vec<_> = eni
            .held
            .extract_if(.., |held| is_within(*held, prefixes))
            .collect();
        let (addresses, blocks): (Vec<_>, Vec<_>) =
            doomed.iter().partition(|part| part.prefix() == 32);
        for parts in [addresses, blocks] {
            if !parts.is_empty() {
                let call =
                    Call::new("UnassignPrivateIpAddresses").with("NetworkInterfaceId", &eni.id);
                // A lagging listing shows addresses that an earlier attempt has removed.
                let result = self.call(&with_parts(call, &parts)).await;
                found(
                    result.map_err(|error| error.recast(ErrorKind::Invalid, ErrorKind::Conflict)),
                )?;
            }
        }
        Ok(!doomed.is_empty())
    }

    async fn delete_eni(&self, eni: &Eni) -> Result<(), Error> {
        self.token_epoch.fetch_add(1, Ordering::Relaxed);
        if let Some(attachment) = &eni.attachment
            && let Some(id) = &attachment.id
            && !attachment.is_detaching
        {
            found(
                self.call(&Call::new("DetachNetworkInterface").with("AttachmentId", id))
                    .await,
            )?;
        }
        let call = Call::new("DeleteNetworkInterface").with("NetworkInterfaceId", &eni.id);
        let mut wait = Wait::for_listing();
        loop {
            match found(self.call(&call).await) {
                // EC2 has both answers for an ENI that is still in use.
                Err(error)
                    if error.kind == ErrorKind::Conflict
                        || error.code == "InvalidParameterValue" =>
                {
                    wait.pause(None, &format!("{} to be detached", eni.id))
                        .await?;
                }
                result => return result.map(drop),
            }
        }
    }
}

impl Driver for Aws {
    async fn inspect(&self, id: &str) -> Result<Machine, Error> {
        self.machine(&self.attached(self.instance(id)?).await?)
            .await
    }

    async fn assign(&self, Order { id, asked, claim }: Order<'_>) -> Result<Assigned, Error> {
        let instance = self.instance(id)?;
        let mut enis = self.attached(instance).await?;
        for eni in &enis {
            // An earlier attempt may have ended between attaching and this.
            if self.is_ours(eni) {
                self.tie_to_instance(eni).await?;
            }
        }
        let mut machine = self.machine(&enis).await?;
        let mut shortfall = None;
        if claim != Claim::Pods {
            let subnet = self.subnet(&enis[0].subnet).await?;
            if let Some(address) = asked
                .iter()
                .find(|address| !is_within(**address, &subnet.cidrs))
            {
                return Err(invalid(format!(
                    "{address} is not in {}, the subnet of {instance}; select nodes of the address's own subnet, or use routes",
                    subnet.id
                )));
            }
            // Also if the listing shows it here: EC2 moves addresses asynchronously, so it may have just left.
            self.assign_to(&enis[0], asked, claim).await?;
            enis[0].held.extend(asked);
        } else if !asked.iter().all(|prefix| is_covered(*prefix, &held(&enis))) {
            (enis, shortfall) = self.assign_pods(instance, enis, asked).await?;
        }
        let mut awaited = held(&enis);
        awaited.retain(|held| is_within(*held, asked));
        let mut wait = Wait::for_listing();
        while !awaited.iter().all(|prefix| machine.has(*prefix)) {
            wait.pause(None, &format!("the addresses of {instance} to be listed"))
                .await?;
            machine = self.inspect(id).await?;
        }
        Ok(Assigned { machine, shortfall })
    }

    async fn unassign(&self, id: &str, prefixes: &[IpNetwork]) -> Result<(), Error> {
        let instance = self.instance(id)?;
        let filter = ("attachment.instance-id", instance);
        let mut enis = self.enis(&[filter]).await?;
        let mut spare = self.spare(instance).await?;
        spare.retain(|spare| enis.iter().all(|eni| eni.id != spare.id));
        enis.append(&mut spare);
        let mut is_changed = false;
        for eni in &mut enis {
            is_changed |= self.strip(eni, prefixes).await?;
        }
        for eni in &enis {
            if self.is_ours(eni) && eni.held.is_empty() {
                self.delete_eni(eni).await?;
            }
        }
        // Else the next assignment could take a lagging listing's word that they are still there.
        let mut wait = Wait::for_listing();
        while is_changed
            && held(&self.enis(&[filter]).await?)
                .iter()
                .any(|held| is_within(*held, prefixes))
        {
            wait.pause(
                None,
                &format!("removed addresses of {instance} to leave the listing"),
            )
            .await?;
        }
        Ok(())
    }
}
