//! `rules.dns`: the queries that are redirected to the resolver, and its verdicts.

use std::net::SocketAddr;

use clustermesh_api::manifest::CiliumRule;
use clustermesh_ebpf_abi::{
    DIRECTION_DNS, DIRECTION_DNS_ANY_NAME, POLICED_DNS, POLICED_DNS_OTHER_PORTS,
};

use super::*;

const WEB: u32 = 300;
/// Identities and addresses of servers.
const SERVERS: [(u32, [u8; 4]); 5] = [
    (301, [10, 1, 0, 5]),
    (302, [10, 1, 0, 6]),
    (IDENTITY_WORLD, [192, 0, 2, 1]),
    (IDENTITY_WORLD, [198, 51, 100, 1]),
    (IDENTITY_WORLD, [169, 254, 20, 10]),
];
const PEERS: [&str; 6] = [
    r#""toEndpoints":[{"matchLabels":{"app":"dns"}}]"#,
    r#""toEndpoints":[{}]"#,
    r#""toCIDR":["192.0.2.0/24"]"#,
    r#""toEntities":["world"]"#,
    r#""toEntities":["host"]"#,
    r#""toEntities":["all"]"#,
];
const RULES: [&str; 4] = [
    r#","rules":{"dns":[{"matchName":"a.org"}]}"#,
    r#","rules":{"dns":[{"matchName":"b.org"}]}"#,
    r#","rules":{"dns":[{"matchPattern":"*"}]}"#,
    "",
];

/// Compiles egress rules, each given by its places in [`PEERS`] and [`RULES`], and its port.
fn compiled(rules: &[(usize, usize, u16)]) -> Compiled {
    records(rules).compile(&[WEB].into(), ROOM, &HashMap::new())
}

fn records(rules: &[(usize, usize, u16)]) -> PolicyRecords {
    let egress = rules.iter().map(|(peers, rules, port)| {
        let (peers, rules) = (PEERS[*peers], RULES[*rules]);
        format!(r#"{{{peers},"toPorts":[{{"ports":[{{"port":"{port}"}}]{rules}}}]}}"#)
    });
    let egress = egress.collect::<Vec<_>>().join(",");
    let rule = format!(r#"{{"endpointSelector":{{}},"egress":[{egress}]}}"#);
    let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
    let mut names = FqdnCache::default();
    names.set_host([SERVERS[4].1.into()].into());
    let apps = [(WEB, "web"), (301, "dns"), (302, "db")];
    PolicyRecords {
        cilium: [(name("shop/web"), CiliumRules::from([rule]))].into(),
        subjects: apps
            .map(|(identity, app)| (identity, subject("shop", &[("app", app)])))
            .into(),
        names: Arc::new(names),
        ..PolicyRecords::default()
    }
}

fn verdict(compiled: &Compiled, server: usize, is_known: bool, name: &str) -> Option<bool> {
    let (identity, address) = SERVERS[server];
    let server = DnsServer {
        address: SocketAddr::from((address, 53)),
        protocol: 17,
        identity: is_known.then_some(identity),
    };
    compiled.dns.get(&WEB)?.allow(&server, name)
}

/// Whether an entry with these bits names a query to the server, as the kernel looks it up.
fn has_entry(compiled: &Compiled, bits: u8, server: usize) -> bool {
    let kinds = DIRECTION_DNS | DIRECTION_DNS_ANY_NAME;
    let mut tables = compiled.tables.clone();
    let entries = std::mem::take(&mut tables.entries).into_iter();
    for (mut key, value) in entries.filter(|(key, _)| key.direction & kinds == bits) {
        key.direction &= !kinds;
        tables.entries.insert(key, value);
    }
    let attempt = Attempt {
        direction: PolicyType::Egress,
        own: WEB,
        other: SERVERS[server].0,
        protocol: 17,
        port: 53,
    };
    passes(&tables, &attempt, SERVERS[server].1.into())
}

#[test]
fn each_server_has_the_names_of_the_rules_that_mean_it() {
    let all =
        |compiled: &Compiled, name| [0, 1, 2, 3, 4].map(|at| verdict(compiled, at, true, name));
    let (yes, no) = (Some(true), Some(false));
    let lists = compiled(&[(0, 0, 53), (2, 1, 53), (4, 0, 53)]);
    assert_eq!(all(&lists, "a.org"), [yes, None, no, None, yes]);
    assert_eq!(all(&lists, "b.org"), [no, None, yes, None, no]);
    let open = [0, 1, 2, 3, 4].map(|at| has_entry(&lists, 0, at));
    assert_eq!(open, [true, false, true, false, true]);
    let beside_cache = compiled(&[(0, 0, 53), (4, 2, 53)]);
    assert_eq!(verdict(&beside_cache, 0, false, "b.org"), no);
    // A rule for the port without `rules.dns` ends the limit for its own servers only.
    let lifted = compiled(&[(1, 0, 53), (0, 3, 53), (2, 3, 53)]);
    assert_eq!(all(&lifted, "b.org"), [yes, no, None, None, None]);
}

#[test]
fn a_list_for_a_cluster_ip_holds_for_the_backends_that_it_opens() {
    let port = KnownPort {
        is_for_pods_only: true,
        cluster_ips: vec![SERVERS[2].1.into()],
        protocol: 17,
        port: 53,
        backends: [SocketAddr::from((SERVERS[0].1, 53))].into(),
        ..KnownPort::default()
    };
    let mut records = records(&[]);
    let rule = format!(
        r#"{{"endpointSelector":{{}},"egress":[{{"toCIDR":["192.0.2.1/32"],"toPorts":[{{"ports":[{{"port":"53"}}]{}}}]}}]}}"#,
        RULES[0]
    );
    let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
    records.cilium.insert(name("shop/web"), [rule].into());
    records.ports = vec![port].into();
    let compiled = records.compile(&[WEB].into(), ROOM, &HashMap::new());
    assert!(has_entry(&compiled, 0, 0) && has_entry(&compiled, DIRECTION_DNS, 0));
    assert_eq!(verdict(&compiled, 0, true, "b.org"), Some(false));
}

#[test]
fn only_pods_with_dns_rules_pay_and_only_at_their_ports() {
    let bits = POLICED_DNS | POLICED_DNS_OTHER_PORTS;
    let flags = |rules, port| compiled(&[(0, rules, port)]).tables.policed[&WEB].flags & bits;
    assert_eq!(
        [flags(3, 53), flags(2, 53), flags(2, 5_353)],
        [0, POLICED_DNS, bits]
    );
}

#[test]
fn the_resolver_and_the_datapath_agree_for_all_pairs_of_rules() {
    let one =
        (0..PEERS.len()).flat_map(|peers| (0..RULES.len()).map(move |rules| (peers, rules, 53)));
    let one: Vec<_> = one.collect();
    for rules in one.iter().flat_map(|a| one.iter().map(move |b| [*a, *b])) {
        let compiled = compiled(&rules);
        for server in 0..SERVERS.len() {
            let unlisted = verdict(&compiled, server, true, "c.org");
            let is_redirected = has_entry(&compiled, DIRECTION_DNS, server);
            assert_eq!(is_redirected, unlisted.is_some(), "{rules:?} {server}");
            if !is_redirected {
                continue;
            }
            let is_free = has_entry(&compiled, DIRECTION_DNS_ANY_NAME, server);
            assert_eq!(Some(is_free), unlisted, "{rules:?} {server}");
            // The stand-by resolver knows no identities. It may have no verdict, but never a wrong one.
            for name in ["a.org", "b.org", "c.org"] {
                let [guess, truth] =
                    [false, true].map(|is_known| verdict(&compiled, server, is_known, name));
                assert!(
                    guess.is_none() || guess == truth,
                    "{rules:?} {server} {name}"
                );
            }
        }
    }
}

#[test]
fn a_list_is_in_the_kernel_before_its_port_opens_and_until_it_has_closed() {
    let (closed, open) = (compiled(&[(0, 3, 80)]), compiled(&[(0, 0, 53)]));
    for (from, to) in [(&closed, &open), (&open, &closed)] {
        let mut state = from.clone();
        for step in from.tables.steps_to(&to.tables) {
            state.tables.commit(&step);
            let is_on = state.tables.policed[&WEB].flags & POLICED_DNS != 0;
            let is_checked = is_on && has_entry(&state, DIRECTION_DNS, 0);
            assert!(is_checked || !has_entry(&state, 0, 0), "{step:?}");
        }
    }
}
