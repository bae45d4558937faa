use std::path::Path;

use clustermesh_api::roster::link;
use proptest::prelude::*;

use super::*;

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn file(own: &str, rest: &str) -> Config {
    let text = format!(
        "tls = {{ca = 'ca', cert = 'cert', key = 'key'}}\ncluster = {{name = '{own}', id = 1}}\n{rest}"
    );
    Config::parse(&text, Path::new("/server.toml")).unwrap()
}

fn listing(own: &str, peers: &BTreeSet<&str>) -> Config {
    let entry = |name: &&str| format!("[[peers]]\nname = '{name}'\nendpoints = ['{name}:1']\n");
    let others = peers.iter().filter(|name| **name != own);
    file(own, &String::from_iter(others.map(entry)))
}

fn effective(config: &Config, roster: &Roster) -> Config {
    with_copies(config, roster, &BTreeMap::new())
}

fn with_copies(config: &Config, roster: &Roster, copied: &BTreeMap<String, String>) -> Config {
    let declared = Declarations {
        roster: roster.clone(),
        copied: copied.clone(),
        ..Declarations::default()
    };
    config.merged(&declared, &mut PemSet::default())
}

fn peer<'a>(config: &'a Config, name: &str) -> Option<&'a PeerConfig> {
    config.peers.iter().find(|peer| peer.name == name)
}

fn member(group: &str, is_founder: bool, number: u32) -> Member {
    Member {
        incarnation: Incarnation {
            number,
            ..Incarnation::default()
        },
        group: group.to_owned(),
        is_founder,
        entry_points: Vec::from_iter(is_founder.then(|| "hub:443".to_owned())),
        ..Member::default()
    }
}

fn roster_of<const N: usize>(members: [(&str, Member); N]) -> Roster {
    Roster {
        members: members.map(|(name, entry)| (name.to_owned(), entry)).into(),
        ..Roster::default()
    }
}

fn rosters() -> impl Strategy<Value = Roster> {
    let rare = || prop::bool::weighted(0.2);
    let entry = ("[xyz]", any::<bool>(), rare(), rare(), rare()).prop_map(
        |(group, is_founder, has_entry_point, is_later, is_removed)| Member {
            is_removed,
            entry_points: Vec::from_iter((is_founder || has_entry_point).then(|| "h:1".to_owned())),
            ..member(&group, is_founder, 1 + u32::from(is_later))
        },
    );
    let link = ("[xyz]", "[xyz]").prop_map(|(one, other)| link(&one, &other));
    let members = prop::collection::btree_map("[a-f]", entry, 0..=5);
    (members, prop::collection::btree_set(link, 0..2))
        .prop_map(|(members, links)| Roster { members, links })
}

proptest! {
    #[test]
    fn two_members_agree_and_can_reach_each_other(roster in rosters()) {
        let all = BTreeMap::from(NAMES.map(|name| (name, effective(&file(name, ""), &roster))));
        for (one, ours) in &all {
            for (other, theirs) in &all {
                let relation = roster.relation(one, other);
                prop_assert_eq!(peer(ours, other).is_some(), relation.is_peer());
                prop_assert_eq!(ours.members.known.contains_key(*other), relation != Relation::Apart);
                let (Some(forth), Some(back)) = (peer(ours, other), peer(theirs, one)) else {
                    continue;
                };
                prop_assert_eq!(forth.follow_evacuations, relation == Relation::Group);
                prop_assert_eq!(ours.members.ties[*other] == Tie::Linked, relation == Relation::Linked);
                prop_assert_eq!(&forth.via, &back.via);
                let is_dialled = !forth.endpoints.is_empty() || !back.endpoints.is_empty();
                let expected = if is_dialled { 0 } else { roster.founders().count().min(MAX_MEETING_POINTS) };
                prop_assert_eq!(forth.meeting_points.len(), expected);
                for point in &forth.meeting_points {
                    let names = [one.to_string(), other.to_string()];
                    prop_assert!(all[point.name.as_str()].lets_meet(&names));
                }
            }
        }
    }

    #[test]
    fn an_entry_of_the_file_stays_as_it_is_or_is_cut_off_on_both_sides(
        roster in rosters(),
        listed in prop::collection::btree_set(prop::sample::select(&NAMES[..]), 0..=4),
    ) {
        let before = listing("a", &listed);
        prop_assert_eq!(&effective(&before, &Roster::default()), &before);
        let after = effective(&before, &roster);
        prop_assert_eq!(BTreeSet::from_iter(after.peer_names()).len(), after.peers.len());
        let is_first = |name: &str| roster.member(name).is_none_or(|entry| entry.incarnation.number == 1);
        for entry in &before.peers {
            let name = entry.name.as_str();
            let stays = !roster.members.contains_key(name)
                || (roster.member(name).is_some() && is_first(name) && is_first("a"));
            prop_assert_eq!(peer(&after, name) == Some(entry), stays);
            prop_assert_eq!(after.members.ignored.contains(&entry.name), !stays);
            prop_assert_eq!(after.members.cut_off.contains(name), !stays);
            if stays {
                prop_assert!(matches!(after.members.ties.get(name), None | Some(Tie::Adopted)), "{}", name);
            }
            if roster.member("a").is_some() && roster.member(name).is_some() {
                let theirs = effective(&listing(name, &["a"].into()), &roster);
                prop_assert_eq!(theirs.members.ignored.is_empty(), stays);
            }
        }
    }
}

#[test]
fn a_new_incarnation_waits_until_the_copy_of_the_old_one_is_gone() {
    let with = |number| {
        roster_of([
            ("a", member("x", true, 1)),
            ("b", member("x", false, number)),
        ])
    };
    let (own, replaced) = (listing("a", &["b"].into()), with(2));
    let old = effective(&own, &with(1));
    let waiting = with_copies(&own, &replaced, &old.members.incarnations);
    assert_eq!(waiting.peers, []);
    let new = with_copies(&own, &replaced, &waiting.members.incarnations);
    assert_eq!(new.peers[0].origin, Origin::Roster);
    assert_ne!(new.peers[0].ca, old.members.known["b"].settings.ca);
}

#[test]
fn the_own_file_accepts_a_range_and_keeps_a_removed_peer() {
    let removed = Member {
        is_removed: true,
        ..member("", false, 1)
    };
    let (own, other) = (member("x", true, 1), member("x", false, 1));
    let roster = roster_of([("a", own), ("b", other), ("c", removed)]);
    let text = "peers = [{name = 'c', endpoints = ['c:1']}]
        roster = {accepted_pod_cidrs = {b = ['10.7.0.0/16']}, independent_peers = ['c']}";
    let config = effective(&file("a", text), &roster);
    assert_eq!(config.peer_names(), ["c", "b"]);
    assert!(config.members.cut_off.is_empty());
    let accepted = vec!["10.7.0.0/16".parse().unwrap()];
    assert_eq!(config.peers[1].accepted_pod_cidrs, Some(accepted));
}

#[test]
fn a_pair_of_the_file_keeps_a_meeting_point_whose_entry_has_left_it() {
    let roster = roster_of([("a", member("x", false, 1)), ("hub", member("y", true, 1))]);
    let text =
        "peers = [{name = 'b', endpoints = [], relay = true, server_name = 'b', via = 'hub'}]";
    let config = effective(&file("a", text), &roster);
    assert_eq!(config.peer_names(), ["b"]);
    assert!(config.peers[0].entry_points().eq(config.founders()));
    assert_eq!(config.founders().count(), 1);
}

#[test]
fn the_file_adds_settings_to_the_secrets_peers_and_revives_no_disconnected_one() {
    let config = file(
        "a",
        "secrets.peers_cache = 'cache'
        peers = [{name = 'b', follow_evacuations = true}, {name = 'c', endpoints = ['c:1']}, {name = 'd', follow_evacuations = true},
        {name = 'e', endpoints = [], relay = true, server_name = 'e', via = 'b'}]",
    );
    let stored = |name: &str| PeerConfig {
        name: name.to_owned(),
        endpoints: vec!["stored:1".to_owned()],
        relay: true,
        origin: Origin::Secret(String::new()),
        ..PeerConfig::default()
    };
    let declared = Declarations {
        secret: ["b", "c"].map(stored).into(),
        disconnected: ["c".to_owned()].into(),
        ..Declarations::default()
    };
    let merged = config.merged(&declared, &mut PemSet::default());
    assert_eq!(merged.peer_names(), ["e", "b"]);
    let [e, b] = &merged.peers[..] else { panic!() };
    assert!(b.follow_evacuations && b.endpoints == ["stored:1"]);
    assert_eq!(e.meeting_points, std::slice::from_ref(b));
}
