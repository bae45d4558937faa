//! User-defined routes in Azure route tables, with the machine's address as a virtual appliance.

use serde_json::Value;

use super::{Azure, NETWORK_VERSION, ROUTE_TABLE, target};
use crate::Error;
use crate::error::{invalid, misconfigured};
use crate::http::text;
use crate::prefix::parse;
use crate::routes::{Route, Routing, Target, name_key};

impl Routing for Azure {
    fn key(&self, id: &str) -> Result<String, Error> {
        self.vm_target(id).map(|_| name_key(id))
    }

    async fn target(&self, id: &str) -> Result<Target, Error> {
        let vm = self.vm(id).await?;
        Ok(Target {
            machine: vm.machine(Vec::new()),
            key: self.key(id)?,
            hop: vm.nic.address.ip().to_string(),
            tables: self.scope.settings.route_tables.clone(),
            forwards: vm.nic.document["properties"]["enableIPForwarding"] == true,
        })
    }

    async fn allow_forwarding(&self, id: &str, _: &Target) -> Result<(), Error> {
        let vm = self.vm(id).await?;
        if vm.is_in_uniform_scale_set {
            return Err(invalid(format!(
                "{id} drops routed packets: set enableIPForwarding in its scale set's model"
            )));
        }
        self.update(&vm.nic, |nic| {
            nic.with_property("enableIPForwarding", true.into())
        })
        .await
    }

    async fn routes(&self) -> Result<Vec<Route>, Error> {
        let mut routes = Vec::new();
        for table in &self.scope.settings.route_tables {
            let read = |route: &Value| {
                let properties = &route["properties"];
                // A route whose creation has failed leads nowhere, and is made anew.
                let has_failed = properties["provisioningState"] == "Failed";
                Some(Route {
                    table: table.clone(),
                    name: text(&route["name"]).to_owned(),
                    // A service tag is no prefix.
                    prefix: parse(text(&properties["addressPrefix"])).ok()?,
                    hop: if has_failed {
                        ""
                    } else {
                        text(&properties["nextHopIpAddress"])
                    }
                    .to_owned(),
                    owner: self.scope.route_owner(text(&route["name"])),
                })
            };
            let target = target(
                &format!("{table}/routes"),
                &format!("{ROUTE_TABLE}/routes"),
                NETWORK_VERSION,
            )?;
            routes.extend(self.list(target, read).await?);
        }
        Ok(routes)
    }

    async fn put(&self, new: &Route, old: Option<&Route>) -> Result<(), Error> {
        // A table takes one route for a prefix, and a route's name is fixed.
        let old = old.filter(|old| old.name != new.name);
        let result = self.change_table(&new.table, old, Some(new)).await;
        result.map_err(misconfigured)
    }

    async fn delete(&self, route: &Route) -> Result<(), Error> {
        self.change_table(&route.table, Some(route), None).await
    }
}
