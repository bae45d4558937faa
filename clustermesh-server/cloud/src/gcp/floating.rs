//! Moves an alias IP range. Compute Engine has no call for that, so its holder must be found, and must give it up first.

use ipnetwork::IpNetwork;
use serde_json::Value;

use super::{Gcp, Instance, has_room};
use crate::error::found;
use crate::http::{items, text};
use crate::{Error, ErrorKind};

impl Gcp {
    /// Asks the `suspects` first. The listing of a whole project is slow, and is needed only if none of them has the address.
    pub(super) async fn take_over(
        &self,
        taker: &Instance,
        address: IpNetwork,
        alias: &Value,
        suspects: &[String],
    ) -> Result<(), Error> {
        has_room(taker)?;
        let is_holder = |of: &Instance| of.subnet == taker.subnet && of.held().contains(&address);
        // The suspects and zones that have not answered.
        let (mut holders, mut silent) = (Vec::new(), Vec::new());
        for suspect in suspects {
            let id = self.instance_id(suspect)?;
            match found(self.instance(&id).await) {
                Ok(instance) => holders.extend(instance.filter(is_holder)),
                Err(error) if error.kind == ErrorKind::Unavailable => silent.push(id),
                Err(error) => return Err(error),
            }
        }
        if holders.is_empty() {
            let read = |page: &Value| -> Vec<Instance> {
                let lost = items(&page["unreachables"]).iter();
                silent.extend(lost.map(|zone| text(zone).to_owned()));
                let zones = page["items"].as_object().into_iter().flatten();
                let instances = zones.flat_map(|(_, zone)| items(&zone["instances"]));
                let instances = instances.filter_map(|instance| Instance::read(instance).ok());
                instances.filter(is_holder).collect()
            };
            let fields = "unreachables,items/*/instances(selfLink,networkInterfaces)";
            holders = self.list("aggregated/instances", fields, read).await?;
        }
        for holder in &holders {
            self.remove(&holder.id, &[address]).await?;
        }
        match (self.add(&taker.id, address, alias).await, silent.first()) {
            (Err(error), Some(silent)) if error.kind == ErrorKind::Taken => Err(Error::new(
                ErrorKind::Unavailable,
                format!("{address} is in use, perhaps in {silent}, which does not answer"),
            )
            .of_resource()),
            (added, _) => added,
        }
    }
}
