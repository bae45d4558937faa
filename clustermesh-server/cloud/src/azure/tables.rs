//! Changes of route tables. A table refuses or cancels a second change while one runs, and each takes seconds.
//!
//! So callers take turns, and the one whose turn it is writes all waiting changes of its table in one operation. If Azure refuses
//! that, for a missing permission or because of one route, each caller changes its own routes in its own turn.

use http::Method;
use serde_json::{Value, json};
use tokio::sync::{Mutex, oneshot};

use super::{Azure, NETWORK_VERSION, ROUTE_TABLE, name, target};
use crate::error::{found, unexpected};
use crate::http::text;
use crate::routes::Route;
use crate::wait::despite_conflicts;
use crate::{Error, ErrorKind};

type Outcome = oneshot::Sender<Result<(), Error>>;

#[derive(Default)]
pub(super) struct Queue {
    /// One for each running call at most.
    waiting: parking_lot::Mutex<Vec<(Change, Outcome)>>,
    /// Held during an operation.
    turn: Mutex<()>,
    /// Changes of pod CIDRs wait here first, so that a failover finds at most one of them ahead of it.
    pods: Mutex<()>,
}

#[derive(Clone)]
struct Change {
    table: String,
    old: Option<Route>,
    new: Option<Route>,
}

impl Change {
    fn routes(&self) -> impl Iterator<Item = &Route> {
        self.old.iter().chain(&self.new)
    }
}

fn document(route: &Route) -> Value {
    json!({"name": route.name, "properties": {
        "addressPrefix": route.prefix.to_string(),
        "nextHopType": "VirtualAppliance",
        "nextHopIpAddress": route.hop,
    }})
}

impl Azure {
    /// Deletes the `old` route, and creates or updates the `new` one.
    pub(super) async fn change_table(
        &self,
        table: &str,
        old: Option<&Route>,
        new: Option<&Route>,
    ) -> Result<(), Error> {
        let own = Change {
            table: table.to_owned(),
            old: old.cloned(),
            new: new.cloned(),
        };
        let (sender, mut outcome) = oneshot::channel();
        self.queue.waiting.lock().push((own.clone(), sender));
        let turn = async {
            let pods = match new {
                Some(route) if route.prefix.prefix() == 32 => None,
                _ => Some(self.queue.pods.lock().await),
            };
            (pods, self.queue.turn.lock().await)
        };
        // A caller that writes a batch sends the outcomes before it ends its turn. A dropped sender disables the first branch.
        let _turn = tokio::select! {
            biased;
            Ok(result) = &mut outcome => return result,
            turn = turn => turn,
        };
        // Its own change is no longer waiting if its batch was refused, or if the writer of that was cancelled.
        if let Ok(result) = outcome.try_recv() {
            return result;
        }
        drop(outcome);
        let (mut batch, others): (Vec<_>, Vec<_>) = {
            let mut waiting = self.queue.waiting.lock();
            waiting.retain(|(_, outcome)| !outcome.is_closed());
            let same = waiting.extract_if(.., |(change, _)| change.table == table);
            same.unzip()
        };
        batch.push(own.clone());
        if batch.iter().flat_map(Change::routes).count() > 1 {
            let result = despite_conflicts(name(table), || self.write_table(table, &batch)).await;
            if !result.as_ref().is_err_and(is_refusal) {
                for other in others {
                    // That caller may have been cancelled since.
                    let _ = other.send(result.clone());
                }
                return result;
            }
        }
        drop(others);
        if let Some(old) = old {
            found(self.write_route(old, None).await)?;
        }
        match new {
            Some(new) => self.write_route(new, Some(&document(new))).await,
            None => Ok(()),
        }
    }

    /// Replaces the whole table, with all fields that it has. The ETag keeps others' changes safe.
    async fn write_table(&self, table: &str, batch: &[Change]) -> Result<(), Error> {
        let target = target(table, ROUTE_TABLE, NETWORK_VERSION)?;
        let mut whole = self.get(&target).await?;
        let has_etag = whole["etag"].is_string();
        let routes = whole
            .pointer_mut("/properties/routes")
            .and_then(Value::as_array_mut);
        let routes = routes.filter(|_| has_etag);
        let routes = routes.ok_or_else(|| unexpected("a route table has no ETag or no routes"))?;
        for change in batch {
            routes.retain(|listed| {
                change
                    .routes()
                    .all(|route| route.name != text(&listed["name"]))
            });
            routes.extend(change.new.as_ref().map(document));
        }
        self.change(Method::PUT, &target, Some(&whole)).await
    }

    /// Without a `body`, it deletes the route.
    async fn write_route(&self, route: &Route, body: Option<&Value>) -> Result<(), Error> {
        let id = format!("{}/routes/{}", route.table, route.name);
        let target = target(&id, &format!("{ROUTE_TABLE}/routes/*"), NETWORK_VERSION)?;
        let method = body.map_or(Method::DELETE, |_| Method::PUT);
        despite_conflicts(name(&route.table), || {
            self.change(method.clone(), &target, body)
        })
        .await
    }
}

/// Whether single changes may succeed where the batch has failed.
fn is_refusal(error: &Error) -> bool {
    use ErrorKind::{Credentials, Pending, Throttled, Unavailable};
    !matches!(error.kind, Credentials | Pending | Throttled | Unavailable)
}
