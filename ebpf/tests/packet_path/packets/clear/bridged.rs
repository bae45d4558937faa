//! A bridge as the underlay, where netfilter translates packets before the eBPF programs see them.

use clustermesh_ebpf_abi::TRANSLATED_MARK_BIT;

use super::*;

#[test]
fn a_translated_packet_is_left_to_the_host_and_an_untranslated_one_is_forged() {
    for flags in [0, CONFIG_DIRECT] {
        let datapath = datapath();
        datapath.set_config(&NodeConfig { flags, ..config() });
        for (source, pod) in [
            ("203.0.113.9", V4),
            ("2001:db8::9", V6),
            ("10.2.0.9", V4),
            ("fd10:0:0:2::9", V6),
        ] {
            let frame = ethernet(&datagram(source, pod));
            let out = datapath.run_marked("from_network", &frame, TRANSLATED_MARK_BIT | 5);
            assert_eq!((out.verdict, out.mark), (PASS, 5), "{source}");
            assert_eq!(out.packet, frame);
            let forged = Err(DropReason::DirectForgedSource);
            check(&datapath, "from_network", source, &frame, forged);
        }
    }
}

#[test]
fn translation_lets_in_no_clear_text_of_encrypted_nodes() {
    let datapath = encrypting(CONFIG_STRICT | CONFIG_ENCRYPT_NODES);
    for (source, backend, refused) in [
        ("10.2.0.9", V4, 1),
        ("fd10:0:0:2::9", V6, 1),
        ("192.168.2.1", V4, 1),
        ("192.168.2.1", "10.5.0.9", 1),
        ("203.0.113.9", V4, 0),
    ] {
        let before = datapath.drops(DropReason::ClearReceived);
        let frame = ethernet(&datagram(source, backend));
        let out = datapath.run_marked("from_network", &frame, TRANSLATED_MARK_BIT);
        let drops = datapath.drops(DropReason::ClearReceived) - before;
        assert_eq!(
            (drops, out.verdict == PASS),
            (refused, refused == 0),
            "{source}"
        );
    }
}
