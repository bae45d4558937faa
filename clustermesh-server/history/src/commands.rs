//! Describes the commands that change no manifest: edits of the roster, orders about the CA, upgrades of VMs, and orders to daemons.

use clustermesh_api::keys::COMMAND_KEY;
use clustermesh_api::roster::ROSTER_KEY;
use clustermesh_decisions::rollout::BATCH_KEY;
use clustermesh_decisions::roster::Membership;
use clustermesh_decisions::trust::{ORDERS_KEY, Orders};
use serde_json::{Map, Value, json};

use crate::describe::Sides;

/// The keys that these commands change.
pub(crate) const KEYS: [&str; 4] = [ROSTER_KEY, ORDERS_KEY, BATCH_KEY, COMMAND_KEY];

/// A change in the words of the command, with the fields that it has changed. The stored values also have secrets.
pub(crate) struct Described {
    pub kind: &'static str,
    pub name: String,
    pub action: &'static str,
    pub sides: Sides<Value>,
}

/// `None` for routine, such as a member's renewed CA.
pub(crate) fn describe(key: &[u8], values: Sides<&[u8]>) -> Option<Described> {
    if key == ROSTER_KEY.as_bytes() {
        of_roster(values.map(|side| {
            side.and_then(|of| Membership::decode(of).ok())
                .unwrap_or_default()
        }))
    } else if key == ORDERS_KEY.as_bytes() {
        of_orders(values.map(|side| {
            side.and_then(|of| serde_json::from_slice(of).ok())
                .unwrap_or_default()
        }))
    } else if key == COMMAND_KEY.as_bytes() {
        of_daemons(&serde_json::from_slice(values[1]?).ok()?)
    } else {
        of_batch(serde_json::from_slice(values[1]?).ok()?)
    }
}

/// The first name whose values differ, with both.
fn first_change<'a>(sides: &'a [Value; 2], field: &str) -> Option<(String, [&'a Value; 2])> {
    let [old, new] = sides.each_ref().map(|side| &side[field]);
    let names = [new, old]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(Map::keys);
    let mut pairs = names.map(|name| (name.clone(), [&old[name], &new[name]]));
    pairs.find(|(_, [old, new])| old != new)
}

fn of_roster(sides: [Membership; 2]) -> Option<Described> {
    // A cluster that leaves may hear of its removal from the founder first. Its operator's command still has an entry.
    let own = match sides
        .each_ref()
        .map(|of| (of.is_member(), of.is_expelled()))
    {
        [(true, _), (false, true)] => Some("removed"),
        [(true, _) | (_, true), (false, false)] => Some("left"),
        _ => None,
    };
    let sides = sides.map(|membership| {
        let roster = membership.roster();
        let members = roster.present().map(|(name, of)| {
            let shown = json!({"group": of.group, "founder": of.is_founder, "incarnation": of.incarnation.number});
            (name.to_owned(), shown)
        });
        // An expiry is no command, so expired invitations count as open.
        let invitations = membership.open_invitations(i64::MIN).into_iter().map(|(name, of)| {
            let shown = json!({"group": of.group, "founder": of.is_founder, "expiresUnixSeconds": of.expires_unix_seconds});
            (name.to_owned(), shown)
        });
        let links = roster.links.iter().map(|(one, other)| (format!("{one} and {other}"), json!(true)));
        json!({"members": Map::from_iter(members), "invitations": Map::from_iter(invitations), "links": Map::from_iter(links)})
    });
    let (name, action) = if let Some(action) = own {
        ("this cluster".to_owned(), action)
    } else if let Some((name, [old, new])) = first_change(&sides, "members") {
        let action = match new {
            Value::Null => "removed",
            _ if old["incarnation"] != new["incarnation"] => "joined",
            _ => "changed",
        };
        (name, action)
    } else if let Some((name, [_, new])) = first_change(&sides, "links") {
        (name, if new.is_null() { "unlinked" } else { "linked" })
    } else {
        // A new invitation also deletes the expired ones.
        let [old, new] = sides.each_ref().map(|side| &side["invitations"]);
        let mut open = new.as_object()?.iter();
        match open.find(|(name, terms)| old[*name] != **terms) {
            Some((name, _)) => (name.clone(), "invited"),
            None => (first_change(&sides, "invitations")?.0, "invitation revoked"),
        }
    };
    Some(Described {
        kind: "Mesh",
        name,
        action,
        sides: sides.map(Some),
    })
}

fn of_orders([old, new]: [Orders; 2]) -> Option<Described> {
    let rotations = [&old, &new].map(|of| {
        let rotation = of.rotation.as_ref()?;
        Some(json!({"from": rotation.old, "to": rotation.new, "skips": rotation.skip}))
    });
    let mut revoked = new.revoked_before.iter();
    let revoked = revoked.find(|(name, time)| old.revoked_before.get(*name) != Some(time));
    let mut readmitted = new.readmissions.iter();
    let readmitted = readmitted.find(|(name, count)| old.readmissions.get(*name) != Some(count));
    let (name, action) = match (revoked, &rotations) {
        (Some((name, _)), _) => (name.clone(), "revoked"),
        _ if let Some((name, _)) = readmitted => (format!("user/{name}"), "admitted again"),
        _ if new.crls.len() > old.crls.len() => ("a certificate".to_owned(), "revoked"),
        (None, [old, new]) if old == new => return None,
        (None, [_, None]) => ("ca".to_owned(), "rotation ended"),
        (None, [None, _]) => ("ca".to_owned(), "rotation started"),
        (None, _) => ("ca".to_owned(), "rotation changed"),
    };
    Some(Described {
        kind: "CA",
        name,
        action,
        sides: rotations,
    })
}

/// The client chooses only among these actions, so that its entry cannot pass for another change.
fn of_daemons(command: &Value) -> Option<Described> {
    let known = ["log level changed", "key rotation ordered"];
    Some(Described {
        kind: "Daemons",
        name: command["name"].as_str()?.to_owned(),
        action: known
            .into_iter()
            .find(|action| command["action"] == *action)?,
        sides: [None, Some(command["fields"].clone())],
    })
}

fn of_batch(batch: Value) -> Option<Described> {
    let machines = batch["machines"].as_array().filter(|all| !all.is_empty())?;
    let name = match &machines[..] {
        [only] => only.as_str()?.to_owned(),
        all => format!("{} VMs", all.len()),
    };
    Some(Described {
        kind: "VM",
        name,
        action: "upgrade ordered",
        sides: [
            None,
            Some(json!({"machines": machines, "programs": batch["programs"]})),
        ],
    })
}

#[cfg(test)]
mod tests {
    use clustermesh_decisions::roster::{Card, Invitation, Newcomer};
    use clustermesh_decisions::trust::{Rotation, Skip, Stage};

    use super::*;

    fn said(key: &str, [old, new]: [&[u8]; 2]) -> Option<(String, String)> {
        let found = describe(key.as_bytes(), [Some(old), Some(new)])?;
        let line = format!("{} {} {}", found.kind, found.name, found.action);
        Some((line, json!(found.sides).to_string()))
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

    #[test]
    fn each_edit_of_the_roster_is_named_without_the_hash_of_a_secret() {
        let invitation = Invitation {
            made_by: String::new(),
            group: "test".to_owned(),
            is_founder: false,
            incarnation: 1,
            secret_sha256: "HASH".to_owned(),
            expires_unix_seconds: 100,
        };
        let mut membership = Membership::found(&newcomer("hub"), "prod").unwrap();
        let mut step = |expected: &str, edit: &dyn Fn(&mut Membership)| {
            let before = serde_json::to_vec(&membership).unwrap();
            edit(&mut membership);
            let (line, fields) = said(
                ROSTER_KEY,
                [&before, &serde_json::to_vec(&membership).unwrap()],
            )
            .unwrap();
            assert_eq!(line, expected);
            assert!(!fields.contains("HASH"), "{fields}");
        };
        let invite = |of: &mut Membership| of.invite("dev", invitation.clone(), 0).unwrap();
        step("Mesh dev invited", &invite);
        step("Mesh dev invitation revoked", &|of| {
            of.revoke("dev").unwrap()
        });
        step("Mesh dev invited", &invite);
        step("Mesh dev joined", &|of| {
            of.redeem(&newcomer("dev"), "HASH", 1).unwrap()
        });
        step("Mesh this cluster left", &Membership::leave);
    }

    #[test]
    fn a_client_can_describe_only_orders_to_daemons() {
        let told = |action: &str| {
            let value = json!({"name": "n1", "action": action, "fields": {"filter": "debug"}});
            said(COMMAND_KEY, [b"", value.to_string().as_bytes()])
        };
        let (line, fields) = told("log level changed").unwrap();
        assert!(line == "Daemons n1 log level changed" && fields.contains("debug"));
        assert_eq!(told("revoked"), None);
    }

    #[test]
    fn a_rotation_is_named_at_both_ends_without_its_key() {
        let during = |stage| Orders {
            rotation: Some(Rotation {
                old: "a".to_owned(),
                new: "b".to_owned(),
                entries: String::new(),
                sealed_key: "SEALED".to_owned(),
                stage,
                started_ms: 0,
                skip: Skip::Everybody,
            }),
            ..Orders::default()
        };
        let revoked = Orders {
            revoked_before: [("user/bob".to_owned(), 1)].into(),
            ..Orders::default()
        };
        let states = [
            Orders::default(),
            during(Stage::Members),
            during(Stage::Retiring),
            Orders::default(),
            revoked,
        ];
        let states = states.map(|of| serde_json::to_vec(&of).unwrap());
        let all = Vec::from_iter(
            states
                .array_windows()
                .filter_map(|[old, new]| said(ORDERS_KEY, [old, new])),
        );
        let lines = Vec::from_iter(all.iter().map(|(line, _)| line.as_str()));
        assert_eq!(
            lines,
            [
                "CA ca rotation started",
                "CA ca rotation ended",
                "CA user/bob revoked"
            ]
        );
        assert!(
            all[0].1.contains("Everybody") && !all[0].1.contains("SEALED"),
            "{all:?}"
        );
    }
}
