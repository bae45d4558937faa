//! Tells whether the relay's own datagrams would enter the WireGuard tunnel that they carry.

use std::net::IpAddr;
use std::ops::ControlFlow;

use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_keyspace::Reader;

use super::relay::copy_has_tunnel_addresses;

/// Whether `address` is that of a relayed peer's node with node encryption. With tunnel addresses, the datapath does not know
/// its real IPv4 addresses.
#[must_use]
pub fn enters_wireguard(reader: &dyn Reader, peer: &str, address: IpAddr) -> bool {
    let address = address.to_canonical();
    if address.is_ipv4() && copy_has_tunnel_addresses(reader, peer) {
        return false;
    }
    let (text, mut is_found) = (address.to_string(), false);
    reader.scan(Kind::Nodes.cache_prefix(peer).as_bytes(), &mut |kv| {
        // Decoding all nodes would take too long. Rewritten copies spell addresses as we do.
        if String::from_utf8_lossy(&kv.value).contains(&text)
            && let Ok(node) = Node::decode(&kv.value)
            && node.encryption_key != 0
        {
            is_found |= node
                .addresses_of(&AddressType::InternalIP)
                .any(|ip| ip == address);
        }
        ControlFlow::Continue(())
    });
    is_found
}

#[cfg(test)]
mod tests {
    use super::*;
    use clustermesh_keyspace::reader::MapReader;

    #[test]
    fn only_the_address_of_a_node_that_encrypts_its_own_traffic_loops() {
        let mut store = MapReader::new();
        store.put(
            "cilium/cache/nodes/v1/c2/n1",
            r#"{"IPAddresses":[{"Type":"InternalIP","IP":"fd00::11"},{"Type":"InternalIP","IP":"192.0.2.11"}],"EncryptionKey":255}"#,
        );
        store.put(
            "cilium/cache/nodes/v1/c2/n2",
            r#"{"IPAddresses":[{"Type":"InternalIP","IP":"fd00::2"}]}"#,
        );
        for (address, loops) in [
            ("fd00::11", true),
            ("::ffff:192.0.2.11", true),
            ("fd00::1", false),
            ("fd00::2", false),
        ] {
            assert_eq!(
                enters_wireguard(&store, "c2", address.parse().unwrap()),
                loops
            );
        }
    }
}
