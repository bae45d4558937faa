//! Entry points, one file per hook. Their names stand in the pins of links.

mod from_chained;
mod from_driver;
mod from_host;
mod from_network;
mod from_pod;
mod from_pods;
mod from_vpn;
mod from_wireguard;
mod from_world;
mod socket_connect;
mod socket_getpeername;
mod socket_recvmsg;
mod socket_release;
mod socket_sendmsg;
mod socket_timeouts;
mod to_chained;
mod to_nat64;
mod to_network;
mod to_pods;
