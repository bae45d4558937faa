//! Tests of the node's endpoints on real kernel maps.

use crate::base::state::{StoredEndpoint, StoredEndpoints};
use crate::fixture::{Fixture, stored_pod};
use crate::netlink::test_support::{ENDS, in_own_namespace};
use crate::netlink::{self, create_veth, link_by_name};

#[test]
fn a_pod_whose_interface_is_gone_keeps_no_other_from_its_new_identity() {
    const NEW: u32 = 70_001;
    in_own_namespace(async {
        let handle = netlink::connect().unwrap();
        create_veth(&handle, ENDS).await.unwrap();
        let link = link_by_name(&handle, ENDS.name).await.unwrap().unwrap();
        let pods = [("ended", 999), ("running", link.index)];
        let pods = pods.map(|(name, ifindex)| StoredEndpoint {
            ifindex,
            ..stored_pod(name)
        });
        let fixture = Fixture::new("");
        let endpoints = fixture.endpoints(&StoredEndpoints {
            endpoints: pods.into(),
            ..StoredEndpoints::default()
        });
        endpoints.refresh(|_| Some((NEW, false))).await.unwrap();
        let in_kernel = fixture.maps.interfaces.get(&link.index).unwrap();
        assert_eq!(in_kernel.unwrap().identity, NEW);
        assert_eq!(endpoints.watch().borrow()[1].identity, NEW);
    });
}

#[test]
fn check_fails_for_a_pod_outside_the_nodes_block() {
    in_own_namespace(async {
        let pod = StoredEndpoint {
            addresses: vec!["10.1.1.4".parse().unwrap()],
            netns: "/proc/thread-self/ns/net".to_owned(),
            ..stored_pod("web")
        };
        let fixture = Fixture::new("");
        for (block, is_outside) in [("10.1.1.0/24", false), ("10.1.2.0/24", true)] {
            let mut stored = StoredEndpoints::default();
            stored.endpoints.push(pod.clone());
            stored.ipam.set_ranges(block.parse().ok(), None);
            let endpoints = fixture.endpoints(&stored);
            let checked = endpoints
                .check(&pod.attachment, &pod.netns, &[], None)
                .await;
            let faults = checked.unwrap_err().to_string();
            assert_eq!(
                faults.contains("10.1.1.4 is outside"),
                is_outside,
                "{faults}"
            );
        }
    });
}

#[test]
fn del_succeeds_when_no_file_can_be_written() {
    in_own_namespace(async {
        let fixture = Fixture::new("");
        let pods = ["a", "b"].map(stored_pod);
        let endpoints = fixture.endpoints(&StoredEndpoints {
            endpoints: pods.to_vec(),
            ..StoredEndpoints::default()
        });
        let on_disk = || fixture.files.endpoints().unwrap().endpoints.len();
        let obstacle = fixture.files.dir().join("endpoints.new");
        std::fs::create_dir(&obstacle).unwrap();
        endpoints.del(&pods[0].attachment).await.unwrap();
        assert_eq!((endpoints.watch().borrow().len(), on_disk()), (1, 2));
        std::fs::remove_dir(&obstacle).unwrap();
        endpoints.del(&pods[1].attachment).await.unwrap();
        assert_eq!(on_disk(), 0);
    });
}
