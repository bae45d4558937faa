//! An invitation, and a founder's claims.

use clustermesh_api::roster::MeshToken;
use clustermesh_decisions::roster::{Card, Claims, Invitation, Membership, Newcomer, RosterError};
use clustermesh_rpc::v1::GroupLink;
use clustermesh_rpc::v1::edit_roster_request::Edit;

/// A token is written as it was read.
pub fn token(bytes: &[u8]) -> bool {
    let Ok(token) = String::from_utf8_lossy(bytes).parse::<MeshToken>() else {
        return false;
    };
    assert_eq!(token.to_string().parse(), Ok(token));
    true
}

pub fn token_seeds() -> Vec<Vec<u8>> {
    let token = MeshToken {
        name: "shop".to_owned(),
        founder: "hub".to_owned(),
        secret: "secret".to_owned(),
        expires_unix_seconds: 1,
        entry_points: vec!["hub.example:443".to_owned(), "[::1]:443".to_owned()],
        authority_sha256: [7; 32],
    };
    vec![token.to_string().into_bytes()]
}

fn newcomer(name: &str) -> Newcomer {
    Newcomer {
        name: name.to_owned(),
        first_ca: name.to_owned(),
        card: Card {
            bundle: name.to_owned(),
            entry_points: vec![format!("{name}:443")],
        },
    }
}

/// The founders `hub` and `spare`, and the member `shop`.
fn hub() -> Result<Membership, RosterError> {
    let mut hub = Membership::found(&newcomer("hub"), "prod")?;
    for (name, group, is_founder) in [("spare", "prod", true), ("shop", "dev", false)] {
        let invitation = Invitation {
            made_by: String::new(),
            group: group.to_owned(),
            is_founder,
            incarnation: 1,
            secret_sha256: String::new(),
            expires_unix_seconds: 1,
        };
        hub.invite(name, invitation, 0)?;
        hub.redeem(&newcomer(name), "", 0)?;
    }
    let (one, other) = ("dev".to_owned(), "prod".to_owned());
    hub.edit(&Edit::Link(GroupLink { one, other }), 0)?;
    Ok(hub)
}

/// Whatever `spare` claims, it changes no known CA. Unless it has ousted `hub`, its removal there undoes all of it.
pub fn claims(bytes: &[u8]) -> bool {
    let Ok(offered) = Claims::decode(bytes) else {
        return false;
    };
    assert_eq!(Claims::decode(&offered.encode()).as_ref(), Ok(&offered));
    _ = Membership::join(&newcomer("shop"), "", "hub", &offered);
    let check = || {
        let mut hub = hub()?;
        let mut shop = Membership::join(&newcomer("shop"), "", "hub", hub.offer()?)?;
        let (before, never) = (shop.roster(), |_: &str, _: &str| false);
        let founder = |name: &'static str| (name, &before.members[name].incarnation);
        shop.merge(founder("spare"), &offered, never)?;
        for (name, member) in shop.roster().present() {
            let known = before.member(name);
            let known = known.filter(|known| known.incarnation == member.incarnation);
            assert!(
                known.is_none_or(|known| known.bundle == member.bundle),
                "{name}"
            );
        }
        hub.edit(&Edit::Remove("spare".to_owned()), 0)?;
        if shop.merge(founder("hub"), hub.offer()?, never).is_ok() {
            assert_eq!(shop.roster(), hub.roster());
        }
        Ok::<_, RosterError>(())
    };
    assert_eq!(check(), Ok(()));
    true
}

pub fn claims_seeds() -> Vec<Vec<u8>> {
    Vec::from_iter(hub().and_then(|hub| hub.offer().map(Claims::encode)))
}
