//! Sockets where the node replaces kube-proxy: ports of the node lead to services, and a pod may keep its backend.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use aya::maps::{HashMap, Map, MapData};
use clustermesh_ebpf::abi::{
    CONFIG_BALANCE, FRONTEND_STICKY, LAYOUT_VERSION, NodeConfig, OUTSIDE_NOT_HOST,
    OUTSIDE_NOT_PODS, OutsideValue,
};
use clustermesh_ebpf::{Datapath, Options};

use crate::node::{TCP, frontend_key, in_node, set_service, tcp_server};
use crate::sockets::connect;

const SERVICE: &str = "10.96.0.1:80";
const NODE_PORT: &str = "192.0.2.1:30080";
const LIST: u32 = 1;

#[test]
fn a_port_of_the_node_leads_to_a_service_whose_clients_may_keep_their_backend() {
    in_node(|node| {
        let options = Options {
            balances_packets: true,
            ..node.options()
        };
        let (mut datapath, _) = Datapath::open(&options).unwrap();
        datapath.activate(node.cm_net, &[]).unwrap();
        let maps = datapath.maps();
        let servers: Vec<_> = (0..4).map(|_| tcp_server("127.0.0.1:0")).collect();
        set_service(maps, SERVICE, TCP, LIST, &servers);
        let [port, service] =
            [NODE_PORT, SERVICE].map(|text| frontend_key(text.parse().unwrap(), TCP));
        let way = OutsideValue {
            frontend_tag: port.tag(),
            service,
            source: [0; 16],
            flags: 0,
        };
        maps.outside.upsert(&[(port, way)]).unwrap();
        let config = NodeConfig {
            cluster_id: 1,
            flags: CONFIG_BALANCE,
            ..NodeConfig::EMPTY
        };
        maps.set_config(&config).unwrap();
        let answered = || -> BTreeSet<_> {
            let all = (0..120).map(|_| connect(NODE_PORT).unwrap());
            all.map(|(stream, server)| {
                assert_eq!(stream.peer_addr().unwrap(), NODE_PORT.parse().unwrap());
                server
            })
            .collect()
        };
        assert_eq!(answered().len(), servers.len());

        let set_sticky = |list_id: u32, backends: &[SocketAddr]| {
            set_service(maps, SERVICE, TCP, list_id, backends);
            let mut value = maps.frontends.get(&service).unwrap().unwrap();
            value.flags = FRONTEND_STICKY;
            maps.frontends.upsert(&[(service, value)]).unwrap();
        };
        // A client keeps its backend while others come and go, and gets another when its own goes.
        let mut list_ids = LIST + 1..;
        for own in &servers {
            let alone = BTreeSet::from([*own]);
            set_sticky(list_ids.next().unwrap(), &[*own]);
            assert_eq!(answered(), alone);
            set_sticky(list_ids.next().unwrap(), &servers);
            assert_eq!(answered(), alone);
        }

        // It chooses anew after three hours without a connection.
        let pin = options
            .bpffs
            .join(format!("clustermesh/client_affinities_v{LAYOUT_VERSION}"));
        let map = Map::LruHashMap(MapData::from_pin(pin).unwrap());
        let mut affinities = HashMap::<_, [u32; 5], [u32; 6]>::try_from(map).unwrap();
        let mut after = |seconds: u32| -> BTreeSet<_> {
            let all = (0..120).map(|_| {
                let (key, mut value) = affinities.iter().next().unwrap().unwrap();
                value[5] = value[5].wrapping_sub(seconds);
                affinities.insert(&key, &value, 0).unwrap();
                connect(NODE_PORT).unwrap().1
            });
            all.collect()
        };
        assert_eq!(after(10_700).len(), 1);
        assert_eq!(after(10_801).len(), servers.len());

        // Source ranges that do not cover the client leave its socket alone, and this namespace has no route.
        let flags = OUTSIDE_NOT_HOST | OUTSIDE_NOT_PODS;
        maps.outside
            .upsert(&[(port, OutsideValue { flags, ..way })])
            .unwrap();
        assert!(connect(NODE_PORT).is_err());
    });
}
