//! Clusters with CAs of their own join a mesh, outlive its founders, and leave it.

use std::time::Duration;

use clustermesh_api::roster::{MeshToken, ROSTER_KEY};
use clustermesh_client::roster::admission;
use clustermesh_client::{Client, ClientError};
use clustermesh_process::KnownAuthority;
use clustermesh_process::tls::member_name;
use clustermesh_rpc::v1::edit_roster_request::{Edit, Set};
use clustermesh_rpc::v1::roster_status::State;
use clustermesh_rpc::v1::{
    InviteClusterRequest, JoinMeshRequest, MemberCard, RedeemRequest, RosterMember, RosterStatus,
    RotateCaRequest, peer_status,
};
use tokio::time::sleep;
use tonic::Code;

use crate::enrolment::cluster_with;
use crate::group::{Group, free_port};
use crate::support::{Cluster, Pki, soon};

const PAUSE: Duration = Duration::from_millis(50);

struct Site {
    pki: Pki,
    cluster: Cluster,
    operator: Client,
}

pub fn entry_point() -> &'static str {
    let address = format!("127.0.0.1:{}", free_port());
    format!("listen_entry = '{address}'\nadvertise.endpoints = ['{address}']\n").leak()
}

fn joining(token: &str) -> JoinMeshRequest {
    JoinMeshRequest {
        token: token.to_owned(),
        allow_further_peers: false,
    }
}

pub fn terms(name: &str) -> InviteClusterRequest {
    InviteClusterRequest {
        name: name.to_owned(),
        group: "prod".to_owned(),
        ..InviteClusterRequest::default()
    }
}

impl Site {
    async fn start(id: u32, extra: &'static str) -> Self {
        let pki = Pki::new();
        let cluster = Cluster::start_with(&pki, id, &[], extra).await;
        Self::new(pki, cluster)
    }

    fn new(pki: Pki, cluster: Cluster) -> Self {
        Self {
            operator: cluster.operator(&pki),
            pki,
            cluster,
        }
    }

    async fn founder(id: u32) -> Self {
        let site = Self::start(id, entry_point()).await;
        site.operator.init_mesh("prod".to_owned()).await.unwrap();
        site
    }

    async fn token(&self, request: InviteClusterRequest) -> String {
        self.operator.invite_cluster(request).await.unwrap().token
    }

    async fn join(&self, token: &str) -> Result<RosterStatus, ClientError> {
        self.operator.join_mesh(joining(token)).await
    }

    async fn admit(&self, site: &Self, founder: bool) {
        let request = InviteClusterRequest {
            founder,
            ..terms(&site.cluster.name)
        };
        site.join(&self.token(request).await).await.unwrap();
    }

    async fn restart(&mut self) {
        self.cluster.restart(&self.pki).await;
        self.operator = self.cluster.operator(&self.pki);
    }

    async fn remove(&self, name: &str) {
        let edit = Edit::Remove(name.to_owned());
        self.operator.edit_roster(edit).await.unwrap();
    }
}

async fn until_roster(client: &Client, holds: impl Fn(&RosterStatus) -> bool) {
    soon("the roster", async {
        while !client.roster().await.is_ok_and(|roster| holds(&roster)) {
            sleep(PAUSE).await;
        }
    })
    .await;
}

async fn until_member(client: &Client, name: &str, holds: impl Fn(&RosterMember) -> bool) {
    let is_it = |member: &RosterMember| member.name == name && holds(member);
    until_roster(client, |roster| roster.members.iter().any(is_it)).await;
}

/// Waits until exactly these are peers, and all are synced.
async fn until_peers(site: &Site, names: &[&str]) {
    soon(
        &format!("{names:?} as peers of {}", site.cluster.name),
        async {
            loop {
                let peers = site.operator.mesh_status().await.unwrap().peers;
                let mut found = Vec::from_iter(peers.iter().map(|peer| peer.cluster.as_str()));
                found.sort_unstable();
                if found == names
                    && peers
                        .iter()
                        .all(|peer| peer.state() == peer_status::State::Synced)
                {
                    return;
                }
                sleep(PAUSE).await;
            }
        },
    )
    .await;
}

/// Waits until the condition has a cause with this text, or with `None` until it is gone.
async fn until_condition(client: &Client, code: &str, cause: Option<&str>) {
    soon(&format!("{code} with {cause:?}"), async {
        loop {
            if let Ok(status) = client.mesh_status().await {
                let entries = status.conditions.unwrap_or_default().entries;
                let found = entries.iter().find(|condition| condition.code == code);
                match (found, cause) {
                    (None, None) => return,
                    (Some(found), Some(cause)) if found.cause.contains(cause) => return,
                    _ => {}
                }
            }
            sleep(PAUSE).await;
        }
    })
    .await;
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, ClientError>, text: &str) {
    let error = outcome.unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains(text),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_admits_one_cluster_once_and_a_refused_join_keeps_it() {
    let (hub, east, twin) = tokio::join!(Site::founder(1), Site::start(2, ""), Site::start(2, ""));
    let init = east.operator.init_mesh("prod".to_owned()).await;
    assert_refused(init, "has no entry point");
    assert_refused(east.join("c2.c1.x.y").await, "no invitation");
    let other = hub.token(terms("c3")).await;
    assert_refused(east.join(&other).await, "mesh invite c2");
    let revoked = hub.token(terms("c2")).await;
    hub.operator
        .revoke_invitation("c2".to_owned())
        .await
        .unwrap();
    assert_refused(
        east.join(&revoked).await,
        "unknown, revoked, expired or used",
    );

    let token = hub.token(terms("c2")).await;
    let parsed: MeshToken = token.parse().unwrap();
    assert!(!clustermesh_process::redact::text(&token).contains(&token));
    let [mut expired, mut foreign] = [parsed.clone(), parsed.clone()];
    expired.expires_unix_seconds = 1;
    assert_refused(east.join(&expired.to_string()).await, "expired at 1970");
    foreign.authority_sha256 = [7; 32];
    assert_refused(
        east.join(&foreign.to_string()).await,
        "is not the founder c1",
    );

    assert_eq!(east.join(&token).await.unwrap().state(), State::Member);
    assert_eq!(east.join(&token).await.unwrap().state(), State::Member);
    assert_refused(east.join(&other).await, "already in a mesh");
    assert_refused(twin.join(&token).await, "or used");
    assert_refused(
        east.operator.invite_cluster(terms("c4")).await,
        "one of these: c1",
    );
    let open = hub.operator.roster().await.unwrap().invitations;
    assert_eq!(Vec::from_iter(open.iter().map(|held| &held.name)), ["c3"]);
    until_peers(&east, &["c1"]).await;

    // A cluster with a peer of its own must agree to further ones.
    let mut west = Site::start(3, "").await;
    west.cluster.stop().await;
    west.cluster.add_peer_at("c9", &[free_port()]);
    west.restart().await;
    assert_refused(west.join(&other).await, "this cluster with c1, c2");
    assert_eq!(hub.operator.roster().await.unwrap().members.len(), 2);
    let request = JoinMeshRequest {
        allow_further_peers: true,
        ..joining(&other)
    };
    west.operator.join_mesh(request).await.unwrap();
    until_peers(&east, &["c1", "c3"]).await;

    let stored = hub.operator.get(ROSTER_KEY).await.unwrap().unwrap();
    assert!(!String::from_utf8_lossy(&stored.value).contains(&parsed.secret));
    for (role, cluster) in [("node", "c1"), ("peer", "c2"), ("reader", "c1")] {
        let client = hub.cluster.client(hub.pki.issue(role, cluster, "x"));
        assert_eq!(client.roster().await.is_ok(), role == "reader", "{role}");
        assert!(role == "reader" || client.get(ROSTER_KEY).await.unwrap_err().is_denied());
        assert!(
            client
                .invite_cluster(terms("c5"))
                .await
                .unwrap_err()
                .is_denied()
        );
        assert!(
            client
                .follow_roster(Vec::new())
                .await
                .unwrap_err()
                .is_denied()
        );
        assert!(client.resign().await.unwrap_err().is_denied());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_founder_answers_strangers_and_guessers_wait() {
    let (hub, east) = tokio::join!(Site::founder(1), Site::start(2, entry_point()));
    let text = hub.token(terms("c2")).await;
    let token: MeshToken = text.parse().unwrap();
    let knock = async |site: &Site, entry_point: &str| {
        let ca = KnownAuthority::Pem(site.pki.dir.path().join("ca.crt").into());
        admission(
            entry_point,
            &member_name("c2", &site.cluster.name),
            &ca,
            None,
        )
        .await
    };
    let mut door = knock(&hub, &token.entry_points[0]).await.unwrap();
    let guess = RedeemRequest {
        name: "c2".to_owned(),
        secret: "guess".to_owned(),
        card: Some(MemberCard::default()),
        ..RedeemRequest::default()
    };
    let other_numbering = RedeemRequest {
        secret: token.secret.clone(),
        max_connected_clusters: 511,
        ..guess.clone()
    };
    let refusal = door.redeem(other_numbering).await.unwrap_err();
    assert!(refusal.message().contains("= 255"), "{refusal}");
    for attempt in 0..11 {
        let refusal = door.redeem(guess.clone()).await.unwrap_err();
        assert_eq!(refusal.code() == Code::ResourceExhausted, attempt == 10);
    }
    // The holder of the token has the guesser's address.
    let roster = east.join(&text).await.unwrap();

    let entry_point = &roster.members[1].entry_points[0];
    let is_open = async || match knock(&east, entry_point).await {
        Ok(mut door) => (door.redeem(guess.clone()).await)
            .is_err_and(|status| status.code() == Code::FailedPrecondition),
        Err(_) => false,
    };
    assert!(!is_open().await);
    let promotion = Edit::Set(Set {
        name: "c2".to_owned(),
        founder: Some(true),
        ..Set::default()
    });
    hub.operator.edit_roster(promotion).await.unwrap();
    soon("the new founder's door", async {
        while !is_open().await {
            sleep(PAUSE).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_founder_takes_over_and_a_rebuilt_cluster_needs_the_flag() {
    let (mut hub, spare) = tokio::join!(Site::founder(1), Site::start(2, entry_point()));
    let (east, west) = tokio::join!(Site::start(3, ""), Site::start(4, ""));
    hub.admit(&east, false).await;
    assert_refused(hub.operator.leave_mesh(false).await, "only founder");
    hub.admit(&spare, true).await;
    until_peers(&east, &["c1", "c2"]).await;

    hub.cluster.stop().await;
    until_condition(&east.operator, "founder-unreachable", Some("")).await;
    spare.admit(&west, false).await;
    spare.remove("c1").await;
    until_peers(&east, &["c2", "c4"]).await;
    until_condition(&east.operator, "founder-unreachable", None).await;

    // Nobody shakes hands with it any more.
    hub.restart().await;
    until_condition(&hub.operator, "removed-from-mesh", Some("")).await;
    until_peers(&hub, &[]).await;

    let rebuilt = Site::start(4, "").await;
    assert_refused(
        spare.operator.invite_cluster(terms("c4")).await,
        "--replace",
    );
    let request = InviteClusterRequest {
        replace: true,
        ..terms("c4")
    };
    let made = spare.operator.invite_cluster(request).await.unwrap();
    assert!(made.invitation.unwrap().replaces && !made.inherits.is_empty());
    rebuilt.join(&made.token).await.unwrap();
    until_roster(&west.operator, |roster| roster.state() == State::Removed).await;
    until_member(&east.operator, "c4", |member| member.incarnation == 2).await;
    until_peers(&rebuilt, &["c2", "c3"]).await;

    let left = east.operator.leave_mesh(false).await.unwrap();
    assert_eq!(left.state(), State::Removed);
    until_peers(&rebuilt, &["c2"]).await;
    until_condition(&east.operator, "removed-from-mesh", None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_absent_member_catches_up_with_a_new_ca_and_a_new_entry_point() {
    let pki = Pki::new();
    let cluster = cluster_with(&pki, 2, "").await;
    let rotating = Site::new(pki, cluster);
    let (hub, mut moving) = tokio::join!(Site::founder(1), Site::start(3, entry_point()));
    let mut absent = Site::start(4, "").await;
    for site in [&rotating, &moving, &absent] {
        hub.admit(site, false).await;
    }
    until_peers(&absent, &["c1", "c2", "c3"]).await;
    absent.cluster.stop().await;

    let request = RotateCaRequest {
        skip_absent: true,
        force: false,
    };
    let new_ca = rotating.operator.rotate_ca(request).await.unwrap().new_ca;
    let has_new_ca = |member: &RosterMember| member.authorities == [new_ca.as_str()];
    until_member(&hub.operator, "c2", has_new_ca).await;
    moving.cluster.stop().await;
    moving.cluster.extra = entry_point();
    moving.restart().await;
    let address = moving.cluster.extra.split('\'').nth(1).unwrap();
    until_member(&hub.operator, "c3", |member| {
        member.entry_points == [address]
    })
    .await;

    absent.restart().await;
    until_member(&absent.operator, "c2", has_new_ca).await;
    until_peers(&absent, &["c1", "c2", "c3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_join_from_a_file_once_and_all_show_why_they_cannot() {
    let (pki, hub) = (Pki::new(), Site::founder(2).await);
    let file = pki.dir.path().join("token");
    let mut group = Group::start_with(&pki, &format!("[roster]\ntoken_file = {file:?}"));
    let leader = group.leader(&[0, 1, 2]).await;
    let follower = group.client((leader + 1) % 3);
    until_condition(&follower, "mesh-join-fails", Some("No such file")).await;
    std::fs::write(&file, hub.token(terms("c1")).await + "\n").unwrap();
    until_roster(&follower, |roster| roster.state() == State::Member).await;
    until_condition(&follower, "mesh-join-fails", None).await;

    group.replicas[leader].kill();
    hub.remove("c1").await;
    until_condition(&follower, "removed-from-mesh", Some("")).await;
    until_condition(&follower, "mesh-join-fails", None).await;

    let request = InviteClusterRequest {
        replace: true,
        ..terms("c1")
    };
    std::fs::write(&file, hub.token(request).await).unwrap();
    until_member(&follower, "c1", |own| !own.removed && own.incarnation == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_the_founders_ca_cannot_join() {
    let hub = Site::founder(1).await;
    let twin = Cluster::start(&hub.pki, 2, &[]).await;
    let token = hub.token(terms("c2")).await;
    let joined = twin.operator(&hub.pki).join_mesh(joining(&token)).await;
    assert_refused(joined, "same CA as the member c1");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_group_reads_nothing_with_an_earlier_peer_certificate() {
    let (hub, dev) = tokio::join!(Site::founder(1), Site::start(2, ""));
    let earlier = hub.cluster.client(hub.pki.issue("peer", "c2", "remote-c2"));
    let key = "cilium/cluster-config/c1";
    earlier.get(key).await.unwrap();
    let request = InviteClusterRequest {
        group: "dev".to_owned(),
        ..terms("c2")
    };
    dev.join(&hub.token(request).await).await.unwrap();
    soon("the refusal", async {
        while earlier.get(key).await.is_ok() {
            sleep(PAUSE).await;
        }
    })
    .await;
    hub.operator.get(key).await.unwrap();
}
