//! Creates an ENI for an instance.

use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;

use super::eni::{CLUSTER_TAG, Eni, INSTANCE_TAG};
use super::{Aws, Call};
use crate::driver::sha256;
use crate::error::{misconfigured, unexpected};
use crate::prefix::{highest_free, reserved};
use crate::{Error, ErrorKind, Subnet};

/// Addresses to try. The listing lacks the newest ENIs, and those of other accounts in a shared subnet.
const CANDIDATES_MAX: usize = 32;

impl Aws {
    /// The ENI's own address is the highest free one of the subnet. EC2 would pick one at random, in some node's pod
    /// CIDR, while the mesh gives out pod CIDRs from the subnet's start.
    pub(super) async fn create(
        &self,
        instance: &str,
        subnet: &Subnet,
        enis: &[Eni],
    ) -> Result<Eni, Error> {
        let listed = self.enis(&[("subnet-id", &subnet.id)]).await?;
        let mut used: Vec<_> = subnet.cidrs.iter().copied().flat_map(reserved).collect();
        for eni in listed.iter().chain(enis) {
            used.extend(eni.address.map(IpNetwork::from));
            used.extend(&eni.held);
        }
        let candidates = subnet
            .cidrs
            .first()
            .map(|cidr| highest_free(*cidr, &used, CANDIDATES_MAX));
        let mut refusal = Error::new(
            ErrorKind::SubnetFull,
            format!("{} has no address for another ENI", subnet.id),
        );
        for address in candidates.unwrap_or_default() {
            match self.create_with(instance, subnet, address, &enis[0]).await {
                Err(error) if error.kind == ErrorKind::Taken => {
                    refusal = error.recast(ErrorKind::Taken, ErrorKind::Conflict)
                }
                result => return result,
            }
        }
        Err(refusal)
    }

    /// The client token is the same for a repeated attempt, so a lost answer creates no second ENI.
    async fn create_with(
        &self,
        instance: &str,
        subnet: &Subnet,
        address: IpNetwork,
        primary: &Eni,
    ) -> Result<Eni, Error> {
        let groups = match self.scope.settings.security_groups.as_slice() {
            [] => &primary.groups,
            configured => configured,
        };
        let epoch = self.token_epoch.load(Ordering::Relaxed);
        let timeouts = &primary.timeouts;
        let mut call = Call::new("CreateNetworkInterface")
            .with("SubnetId", &subnet.id)
            .with("PrivateIpAddress", address.ip())
            .with("Description", format!("Clustermesh pods of {instance}"))
            .with(
                "ClientToken",
                sha256(&format!(
                    "{epoch} {instance} {address} {groups:?} {timeouts:?}"
                )),
            )
            .list("SecurityGroupId", groups)
            .with("TagSpecification.1.ResourceType", "network-interface")
            .with("TagSpecification.1.Tag.1.Key", CLUSTER_TAG)
            .with("TagSpecification.1.Tag.1.Value", &self.scope.cluster)
            .with("TagSpecification.1.Tag.2.Key", INSTANCE_TAG)
            .with("TagSpecification.1.Tag.2.Value", instance);
        // Else pods would get the default, which on Nitro v6 forgets an idle TCP connection after 350 s.
        for (name, seconds) in timeouts {
            call = call.with(&format!("ConnectionTrackingSpecification.{name}"), seconds);
        }
        let answer = self.call(&call).await.map_err(misconfigured)?;
        let eni = answer
            .find("networkInterface")
            .ok_or_else(|| unexpected("CreateNetworkInterface: the answer has no ENI"))?;
        Ok(Eni {
            cluster: self.scope.cluster.clone(),
            ..Eni::read(eni)?
        })
    }
}
