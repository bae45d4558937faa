use std::collections::BTreeSet;

use clustermesh_api::limits::MAX_INVITATIONS;
use clustermesh_rpc::v1::GroupLink;
use clustermesh_rpc::v1::edit_roster_request::{Edit, Set};
use proptest::prelude::*;

use super::*;
use crate::MapReader;

mod merges;

const NOW: i64 = 1_000;

/// A bundle's successors begin with it.
fn succeeds(held: &str, offered: &str) -> bool {
    offered.starts_with(held)
}

fn newcomer(name: &str, ca: &str) -> Newcomer {
    Newcomer {
        name: name.to_owned(),
        first_ca: ca.to_owned(),
        card: Card {
            bundle: ca.to_owned(),
            entry_points: vec![format!("{name}:443")],
        },
    }
}

fn invitation(founder: &Membership, name: &str, group: &str, is_founder: bool) -> Invitation {
    Invitation {
        made_by: String::new(),
        group: group.to_owned(),
        is_founder,
        incarnation: founder.next_incarnation(name),
        secret_sha256: "secret".to_owned(),
        expires_unix_seconds: NOW + 10,
    }
}

fn set(name: &str, group: Option<&str>, founder: Option<bool>) -> Edit {
    Edit::Set(Set {
        name: name.to_owned(),
        group: group.map(str::to_owned),
        founder,
    })
}

fn remove(name: &str) -> Edit {
    Edit::Remove(name.to_owned())
}

fn groups(one: &str, other: &str) -> GroupLink {
    GroupLink {
        one: one.to_owned(),
        other: other.to_owned(),
    }
}

/// A founder's message, as it crosses the wire.
#[derive(Clone, Debug)]
struct Message(String, Incarnation, Claims);

impl Membership {
    fn admit(
        &mut self,
        new: &Newcomer,
        group: &str,
        is_founder: bool,
    ) -> Result<Self, RosterError> {
        self.invite(
            &new.name,
            invitation(self, &new.name, group, is_founder),
            NOW,
        )?;
        self.redeem(new, "secret", NOW)?;
        Self::join(new, "secret", &self.name, self.offer()?)
    }

    fn message(&self) -> Message {
        let claims = Claims::decode(&self.claims.encode()).unwrap();
        Message(self.name.clone(), self.incarnation.clone(), claims)
    }

    /// Returns whether the sender counts.
    fn hear(&mut self, Message(name, incarnation, claims): &Message) -> bool {
        self.merge((name, incarnation), claims, succeeds).is_ok()
    }

    fn bundle_of(&self, name: &str) -> String {
        self.roster().members[name].bundle.clone()
    }

    fn founders(&self) -> String {
        String::from_iter(self.roster().founders().map(|(name, _)| name))
    }
}

/// Each has been admitted by the founder before it. The first `founders` are founders.
fn mesh<const N: usize>(names: [&str; N], founders: usize) -> [Membership; N] {
    let mut all = vec![Membership::found(&newcomer(names[0], names[0]), "prod").unwrap()];
    for (index, name) in names.into_iter().enumerate().skip(1) {
        let inviter = &mut all[index.min(founders) - 1];
        let joined = inviter.admit(&newcomer(name, name), "prod", index < founders);
        all.push(joined.unwrap());
    }
    gossip(&mut all);
    all.try_into().unwrap()
}

/// Lets each hear all others until nothing changes.
fn gossip(all: &mut [Membership]) {
    for _ in 0..8 {
        let before = all.to_vec();
        for from in 0..all.len() {
            let message = all[from].message();
            for to in (0..all.len()).filter(|to| *to != from) {
                all[to].hear(&message);
            }
        }
        if before == all {
            return;
        }
    }
    panic!("the claims keep changing");
}

#[test]
fn an_invitation_admits_one_ca_under_one_name_until_it_expires() {
    let [mut hub] = mesh(["hub"], 1);
    let terms = invitation(&hub, "shop", "dev", false);
    hub.invite("shop", terms, NOW).unwrap();
    let (shop, unchanged) = (newcomer("shop", "ca"), hub.clone());
    for (who, secret, now) in [
        (&shop, "guess", NOW),
        (&shop, "secret", NOW + 10),
        (&newcomer("other", "ca"), "secret", NOW),
    ] {
        assert_eq!(hub.redeem(who, secret, now), Err(RosterError::Refused));
    }
    assert_eq!(hub, unchanged);
    assert_eq!(hub.open_invitations(NOW).len(), 1);

    hub.redeem(&shop, "secret", NOW).unwrap();
    let admitted = hub.roster().members["shop"].clone();
    assert_eq!(
        (admitted.group.as_str(), admitted.is_founder),
        ("dev", false)
    );
    assert_eq!(hub.open_invitations(NOW), []);
    let thief = newcomer("shop", "other");
    assert_eq!(hub.redeem(&thief, "secret", NOW), Err(RosterError::Refused));
    assert_eq!(hub.redeem(&shop, "secret", NOW), Ok(()));

    let mut removed = hub.clone();
    removed.edit(&remove("shop"), NOW).unwrap();
    assert_eq!(
        removed.redeem(&shop, "secret", NOW),
        Err(RosterError::Refused)
    );
    hub.report("shop", (1, &shop.card), succeeds).unwrap();
    assert_eq!(hub.redeem(&shop, "secret", NOW), Err(RosterError::Refused));
}

#[test]
fn a_restored_founder_gets_its_claims_back_and_its_used_token_stays_used() {
    let [mut hub, mut spare] = mesh(["a", "b"], 2);
    let terms = invitation(&hub, "shop", "dev", false);
    hub.invite("shop", terms, NOW).unwrap();
    let mut restored = hub.clone();
    hub.redeem(&newcomer("shop", "ca"), "secret", NOW).unwrap();
    spare.hear(&hub.message());
    restored.hear(&spare.message());
    assert_eq!(restored.roster(), hub.roster());
    let thief = newcomer("shop", "other");
    assert_eq!(
        restored.redeem(&thief, "secret", NOW),
        Err(RosterError::Refused)
    );
}

#[test]
fn the_edits_of_a_restored_sole_founder_win_over_those_that_it_has_lost() {
    let [mut hub, mut shop] = mesh(["hub", "shop"], 1);
    let (mut restored, mut card) = (hub.clone(), newcomer("shop", "shop").card);
    for (step, group) in [(1, "x"), (2, "y"), (3, "z")] {
        hub.edit(&set("shop", Some(group), None), NOW + step)
            .unwrap();
        card.entry_points = vec![format!("{group}:1")];
        hub.report("shop", (0, &card), succeeds).unwrap();
    }
    shop.hear(&hub.message());
    restored
        .edit(&set("shop", Some("dev"), None), NOW + 60)
        .unwrap();
    card.entry_points.clear();
    let version = shop.claimed_card().unwrap().0 + 1;
    restored.report("shop", (version, &card), succeeds).unwrap();
    shop.hear(&restored.message());
    assert_eq!(shop.roster(), restored.roster());
}

#[test]
fn only_founders_decide_and_none_about_its_own_standing() {
    let [mut a, _, _, mut member] = mesh(["a", "b", "c", "m"], 3);
    let refusal = Err(RosterError::NoFounder("a, b, c".to_owned()));
    assert_eq!(member.edit(&set("m", Some("dev"), None), NOW), refusal);
    let terms = invitation(&member, "x", "prod", false);
    assert_eq!(member.invite("x", terms.clone(), NOW), refusal);
    assert!(!a.hear(&member.message()));
    for (edit, error) in [
        (remove("a"), RosterError::OwnStanding),
        (set("a", None, Some(false)), RosterError::OwnStanding),
        (set("m", None, Some(true)), RosterError::TooManyFounders),
        (remove("x"), RosterError::UnknownMember("x".to_owned())),
        (
            Edit::Link(groups("prod", "prdo")),
            RosterError::UnknownGroup("prdo".to_owned()),
        ),
    ] {
        assert_eq!(a.edit(&edit, NOW), Err(error));
    }
    assert_eq!(
        a.invite("a", terms.clone(), NOW),
        Err(RosterError::OwnStanding)
    );

    a.edit(&set("c", None, Some(false)), NOW).unwrap();
    let mut hidden = newcomer("x", "x");
    hidden.card.entry_points.clear();
    let refused = a.admit(&hidden, "prod", true);
    assert_eq!(refused, Err(RosterError::NoEntryPoint("x".to_owned())));

    for number in 0..MAX_INVITATIONS {
        a.invitations.insert(format!("n{number}"), terms.clone());
    }
    assert_eq!(
        a.invite("y", terms.clone(), NOW),
        Err(RosterError::TooManyInvitations)
    );
    assert_eq!(a.invite("y", terms, NOW + 10), Ok(()));
}

#[test]
fn a_replaced_cluster_knows_it_and_a_refused_plan_writes_nothing() {
    let [mut hub, mut old] = mesh(["hub", "shop"], 1);
    let new = hub
        .admit(&newcomer("shop", "rebuilt"), "dev", false)
        .unwrap();
    old.hear(&hub.message());
    assert!(old.is_expelled() && new.is_member());
    let ended = [0, 1, 2].map(|number| hub.roster().has_ended("shop", number));
    assert_eq!(ended, [false, true, false]);
    old.leave();
    assert!(!old.is_expelled());

    let mut store = MapReader::new();
    let keep = |stored: &mut Membership| {
        stored.clone_from(&hub);
        Ok(())
    };
    let planned = plan(&store, keep).unwrap();
    store.apply(planned.txn.into_parts().1);
    assert_eq!(stored(&store), hub.roster());
    assert!(plan(&store, keep).unwrap().txn.is_empty());
    assert!(plan(&store, |stored| stored.revoke("nobody")).is_err());
}

#[test]
fn a_full_roster_admits_nobody_and_still_removes() {
    let [mut hub] = mesh(["hub"], 1);
    let admit = |hub: &mut Membership, number: usize| {
        let mut new = newcomer(&format!("n{number}"), "ca");
        new.card.bundle = "x".repeat(16_000);
        hub.decide(&new.admission(1, "prod", false).unwrap())
    };
    let full = (0..100).find_map(|number| admit(&mut hub, number).err());
    assert_eq!(full, Some(RosterError::Full));
    hub.edit(&remove("n0"), NOW).unwrap();
    assert_eq!(admit(&mut hub, 100), Ok(()));
}

#[test]
fn a_newcomer_must_want_further_peers_and_encrypt_to_them() {
    let [mut hub, own, _] = mesh(["hub", "c1", "west"], 1);
    let mut store = MapReader::new();
    let fit = |store: &MapReader, roster: &Roster, listed: &[&str], allows| {
        let listed = BTreeSet::from_iter(listed.iter().copied());
        check_fit(store, "c1", roster, &listed, allows)
    };
    let roster = own.roster();
    assert_eq!(fit(&store, &roster, &[], false), Ok(()));
    assert_eq!(fit(&store, &roster, &["hub", "west"], false), Ok(()));
    assert_eq!(fit(&store, &roster, &["hub"], true), Ok(()));
    let further = Err(RosterError::FurtherPeers("west".to_owned()));
    assert_eq!(fit(&store, &roster, &["hub"], false), further);

    let mut node = clustermesh_api::records::Node {
        name: "n1".to_owned(),
        cluster: "c1".to_owned(),
        extension: Some(Default::default()),
        ..Default::default()
    };
    let mut put = |encryption: &str| {
        let extension = node.extension.as_mut().unwrap();
        extension.sending.get_or_insert_default().encryption =
            serde_json::from_str(encryption).unwrap();
        store.put(crate::keys::node("c1", "n1"), node.encode());
        fit(&store, &roster, &[], false)
    };
    let clear = |peer: &str| Err(RosterError::NotEncrypted(peer.to_owned()));
    assert_eq!(put(r#"{"mode": "inter-cluster"}"#), Ok(()));
    assert_eq!(
        put(r#"{"mode": "all", "clusters": {"west": false}}"#),
        clear("west")
    );
    assert_eq!(put(r#"{"strict": true}"#), clear("hub"));
    hub.edit(&set("c1", Some("alone"), None), NOW).unwrap();
    assert_eq!(fit(&store, &hub.roster(), &["east"], false), Ok(()));
}

#[test]
fn the_manifests_that_name_a_cluster_are_listed() {
    let mut store = MapReader::new();
    let policy = |cluster: &str| {
        let spec = serde_json::json!({"clusters": [cluster], "services": ["*"]});
        serde_json::json!({"apiVersion": "", "kind": "", "metadata": {"name": "p"}, "spec": spec})
            .to_string()
    };
    store.put(
        "clustermesh.io/serviceimportpolicies/v1/shop/p",
        policy("dev"),
    );
    store.put(
        "clustermesh.io/serviceimportpolicies/v1/pay/p",
        policy("dev2"),
    );
    store.put("clustermesh.io/peerviews/v1/dev", "{}");
    store.put("clustermesh.io/peerviews/v1/dev2", "{}");
    let mut found = inherited(&store, "dev");
    found.pop();
    found.sort();
    assert_eq!(found, ["PeerView dev", "ServiceImportPolicy shop/p"]);
}

#[test]
fn a_removal_voids_the_earlier_invitations_of_all_founders() {
    let mut all = mesh(["a", "b", "dev"], 2);
    let rebuilt = newcomer("dev", "rebuilt");
    for founder in &mut all[..2] {
        let replacing = invitation(founder, "dev", "prod", false);
        founder.invite("dev", replacing, NOW).unwrap();
    }
    all[0].edit(&remove("dev"), NOW).unwrap();
    let mut cut_off = all[1].clone();
    gossip(&mut all);
    for founder in &mut all[..2] {
        assert_eq!(founder.open_invitations(NOW), []);
        let refused = founder.redeem(&rebuilt, "secret", NOW);
        assert!(matches!(refused, Err(RosterError::Refused)), "{refused:?}");
    }

    // A founder that has not heard of the removal admits the cluster only until it does.
    cut_off.redeem(&rebuilt, "secret", NOW).unwrap();
    assert!(all[0].hear(&cut_off.message()) && cut_off.hear(&all[0].message()));
    for founder in [&all[0], &cut_off] {
        assert_eq!(founder.roster().member("dev"), None);
    }
    assert!(all[0].admit(&rebuilt, "prod", false).unwrap().is_member());
}
