//! Events of changes of the machine's network.

use futures_util::StreamExt as _;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use tokio::sync::watch;

use super::NetlinkError;
use super::route::{PROTOCOL, Table};

/// Subjects of the events: links, addresses, routes and routing rules.
const GROUPS: [MulticastGroup; 7] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
];

/// Returns a receiver that is notified when the calling thread's network namespace has changed. Of routes, only default
/// ones and ours count. The kernel may drop events when many changes happen at once, so callers must also check periodically.
///
/// # Errors
/// No netlink socket.
pub fn changes() -> Result<watch::Receiver<()>, NetlinkError> {
    watch(&GROUPS, |_, ()| true)
}

/// The same for links and addresses alone.
///
/// # Errors
/// No netlink socket.
pub fn address_changes() -> Result<watch::Receiver<()>, NetlinkError> {
    use MulticastGroup::{Ipv4Ifaddr, Ipv6Ifaddr, Link};
    watch(&[Link, Ipv4Ifaddr, Ipv6Ifaddr], |_, ()| true)
}

/// As [`changes`], without the routes that the connection with this port writes. The value counts the events that may concern our routes.
///
/// # Errors
/// No netlink socket.
pub fn changes_by_others(port: u32) -> Result<watch::Receiver<u64>, NetlinkError> {
    watch(&GROUPS, move |message, count: &mut u64| {
        let is_of_routes = match &message.payload {
            NetlinkPayload::InnerMessage(
                RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route),
            ) => route.header.destination_prefix_length != 0,
            other => matches!(other, NetlinkPayload::Overrun(_)),
        };
        let is_own = is_of_routes && message.header.port_number == port;
        *count += u64::from(is_of_routes && !is_own);
        !is_own
    })
}

/// `note` returns whether a message is news.
fn watch<T: Default + Send + Sync + 'static>(
    groups: &[MulticastGroup],
    note: impl Fn(&NetlinkMessage<RouteNetlinkMessage>, &mut T) -> bool + Send + 'static,
) -> Result<watch::Receiver<T>, NetlinkError> {
    let (connection, _, mut messages) = rtnetlink::new_multicast_connection(groups)
        .map_err(|error| NetlinkError::other("open a netlink socket for events", error))?;
    tokio::spawn(connection);
    let (sender, receiver) = watch::channel(T::default());
    tokio::spawn(async move {
        while let Some(Ok((message, _))) = messages.next().await {
            if sender.is_closed() {
                return;
            }
            if !is_detail(&message.payload, message.header.flags) {
                sender.send_if_modified(|value| note(&message, value));
            }
        }
    });
    Ok(receiver)
}

/// Returns whether a message is about a route that is neither a default one nor ours. Routing daemons change thousands of them.
/// Nor is it news that we have added a route, unless that has replaced one.
fn is_detail(payload: &NetlinkPayload<RouteNetlinkMessage>, flags: u16) -> bool {
    if let NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route)) = payload
        && route.header.protocol == PROTOCOL
        && i32::from(flags) & libc::NLM_F_REPLACE == 0
    {
        return true;
    }
    matches!(
        payload,
        NetlinkPayload::InnerMessage(
            RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route)
        ) if route.header.destination_prefix_length != 0
            && route.header.protocol != PROTOCOL
            && route.header.table != Table::First.number()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;
    use crate::{add_address, connect, link_by_name};

    #[test]
    fn a_new_address_is_noticed() {
        in_own_namespace(async {
            let handle = connect().unwrap();
            let receivers = [changes().unwrap(), address_changes().unwrap()];
            let lo = link_by_name(&handle, "lo").await.unwrap().unwrap();
            let address = "192.0.2.1".parse().unwrap();
            add_address(&handle, lo.index, address).await.unwrap();
            for mut changes in receivers {
                changes.changed().await.unwrap();
            }
        });
    }

    #[test]
    fn only_the_routes_that_others_delete_count() {
        in_own_namespace(async {
            let ((own, port), other) = (crate::connect_with_port().unwrap(), connect().unwrap());
            crate::set_link(&own, 1, 65_536, false).await.unwrap();
            let mut changes = changes_by_others(port).unwrap();
            let route = crate::Route::on_link(Table::First, "10.1.2.0/24".parse().unwrap());
            for handle in [&own, &other] {
                crate::put_route(&own, 1, &route).await.unwrap();
                crate::delete_route(handle, 1, route.table, route.destination)
                    .await
                    .unwrap();
            }
            assert_eq!(*changes.wait_for(|count| *count > 0).await.unwrap(), 1);
        });
    }
}
