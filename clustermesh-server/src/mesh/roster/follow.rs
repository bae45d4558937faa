//! The leader's work: it merges each other founder's claims, and keeps the founders up to date on this cluster's card.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use clustermesh_api::limits::MAX_FOUNDERS;
use clustermesh_api::roster::Incarnation;
use clustermesh_client::{Client, ClientError};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::roster::{
    CA_DISPUTED, CARD_REFUSED, FOUNDER_BEHIND, FOUNDER_UNREACHABLE, REMOVED,
};
use clustermesh_decisions::Reader;
use clustermesh_decisions::removals::{plan_witness, witnessed};
use clustermesh_decisions::roster::{Claims, Membership};
use clustermesh_process::{Backoff, KnownAuthority, TaskGroup};
use clustermesh_rpc::v1::{ConnectionFailure, MemberCard, StandingRequest};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::card::{self, succeeds};
use super::join::{join_from_file, knock};
use super::shared::{Known, Shared};
use crate::config::{Config, PeerConfig};
use crate::mesh::leader_faults::Slot;
use crate::mesh::peering::connect_to;
use crate::mesh::reader::LiveReader;

/// A change of the leader is noticed within this time.
const LEADER_PAUSE: Duration = Duration::from_millis(500);
/// A founder learns of a newcomer a moment after the one that has admitted it.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(8);
const STANDING_TIMEOUT: Duration = Duration::from_secs(15);
/// Decisions that one condition names.
const NAMED_MAX: usize = 10;
/// Founders that are cut off from each other can each fill all places.
const FOLLOWED_MAX: usize = MAX_FOUNDERS * MAX_FOUNDERS;

/// Never returns.
pub(super) async fn run(shared: Arc<Shared>) {
    let (store, mut current) = (&shared.parts.store, shared.parts.current.clone());
    let is_needed =
        |config: &Arc<Config>| config.members.revision != 0 || config.roster.token_file.is_some();
    if current.wait_for(is_needed).await.is_err() {
        return std::future::pending().await;
    }
    let mut changes = store.changes(LEADER_PAUSE);
    loop {
        let term = store.leading_term();
        let term_ends = async {
            while store.leading_term() == term {
                changes.due().await;
            }
        };
        tokio::select! {
            () = term_ends => {}
            never = join_from_file(&shared), if term.is_some() => never,
            never = lead(&shared), if term.is_some() => never,
        }
        shared.parts.metrics.members.set(0);
    }
}

/// Another founder, as one task follows it.
#[derive(Clone, PartialEq)]
struct Founder {
    settings: PeerConfig,
    incarnation: Incarnation,
}

struct Followers {
    tasks: TaskGroup,
    running: BTreeMap<String, (Founder, AbortHandle)>,
    card: watch::Sender<Option<MemberCard>>,
}

impl Followers {
    fn adjust(&mut self, shared: &Arc<Shared>, config: &Config, known: &Known) {
        let founders = config.founders().take(FOLLOWED_MAX).filter_map(|settings| {
            let incarnation = known.roster.member(&settings.name)?.incarnation.clone();
            let settings = settings.clone();
            Some(Founder {
                settings,
                incarnation,
            })
        });
        let wanted = Vec::from_iter(founders);
        self.running.retain(|_, (founder, task)| {
            let is_wanted = wanted.contains(founder);
            if !is_wanted {
                task.abort();
            }
            is_wanted
        });
        for founder in wanted {
            if !self.running.contains_key(&founder.settings.name) {
                let task = follow(Arc::clone(shared), founder.clone(), self.card.subscribe());
                let task = self.tasks.spawn_finite("roster-follower", task);
                self.running
                    .insert(founder.settings.name.clone(), (founder, task));
            }
        }
    }
}

async fn lead(shared: &Arc<Shared>) -> ! {
    let parts = &shared.parts;
    let (mut current, mut cas) = (parts.current.clone(), parts.trust.changes());
    let (standing, own_card) = (parts.faults.slot(), parts.faults.slot());
    let mut followers = Followers {
        tasks: parts.tasks.group(),
        running: BTreeMap::new(),
        card: watch::Sender::default(),
    };
    loop {
        let config = Arc::clone(&current.borrow_and_update());
        let outcome = match shared.known() {
            // The CAs in a configuration must be those of the incarnation to which the claims are put down.
            Ok(known) if known.revision != config.members.revision => Ok(()),
            Ok(known) => {
                followers.adjust(shared, &config, &known);
                standing.set(conditions(shared, &known));
                publish_card(shared, &config, &known, &followers.card).await
            }
            Err(status) => Err(status),
        };
        let has_failed = outcome.is_err();
        own_card.set((outcome.err()).map(|status| CARD_REFUSED.raise("mesh", status.message())));
        tokio::select! {
            Ok(()) = current.changed() => {}
            Ok(()) = cas.changed() => {}
            () = sleep(RETRY_PAUSE_MAX), if has_failed => {}
            else => std::future::pending::<!>().await,
        }
    }
}

fn conditions(shared: &Shared, known: &Known) -> Vec<Condition> {
    let is_member = known.roster.member(&shared.parts.name).is_some();
    let members = known.roster.present().filter(|_| is_member).count();
    (shared.parts.metrics.members).set(i64::try_from(members).unwrap_or(i64::MAX));
    if !is_member {
        let removed = || REMOVED.raise("mesh", "the roster has removed or replaced this cluster");
        return Vec::from_iter(known.membership.is_expelled().then(removed));
    }
    let cause = "the claimed CAs do not follow from the known ones";
    let disputed = known.membership.disputed().into_iter();
    disputed
        .map(|name| CA_DISPUTED.raise(format!("member {name}"), cause))
        .collect()
}

/// Hands the own card to the followers. A founder also claims it itself, and so corrects a false claim.
async fn publish_card(
    shared: &Shared,
    config: &Config,
    known: &Known,
    followers: &watch::Sender<Option<MemberCard>>,
) -> Result<(), Status> {
    let name = shared.parts.name.clone();
    let claimed = known.membership.claimed_card();
    let Some((version, claimed)) = claimed.filter(|_| known.roster.member(&name).is_some()) else {
        followers.send_replace(None);
        return Ok(());
    };
    let own = card::own(config, Some(claimed))?;
    let is_new = own != *claimed;
    let version = version.saturating_add(u32::from(is_new));
    let message = Some(card::sent(own.clone(), version));
    followers.send_if_modified(|held| std::mem::replace(held, message.clone()) != message);
    if is_new && config.members.is_founder {
        let report = move |membership: &mut Membership, _: i64| {
            membership.report(&name, (version, &own), succeeds)
        };
        shared.change(report).await?;
    }
    Ok(())
}

/// Ends when it is aborted.
async fn follow(shared: Arc<Shared>, founder: Founder, card: watch::Receiver<Option<MemberCard>>) {
    let fault = shared.parts.faults.slot();
    let object = format!("founder {}", founder.settings.name);
    let mut backoff = Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
    loop {
        let begun = Instant::now();
        let error = match connect_to(&shared.config(), &founder.settings).await {
            Ok(client) => tokio::select! {
                Err(error) = receive(&shared, &client, &founder, &fault) => error,
                never = report(&shared, &client, &object, card.clone()) => never,
            },
            Err(error) => anyhow::Error::from(error),
        };
        fault.set([FOUNDER_UNREACHABLE.raise(&object, format!("{error:#}"))]);
        backoff.reset_if_stable(begun.elapsed());
        let is_silent = matches!(
            error.downcast_ref().map(ClientError::failure),
            Some(
                ConnectionFailure::NoAnswer
                    | ConnectionFailure::PortClosed
                    | ConnectionFailure::Unresolved
            )
        );
        if !is_silent {
            // The founder has a condition already, and the next attempt asks again.
            _ = timeout(STANDING_TIMEOUT, ask_standing(&shared, &founder)).await;
        }
        sleep(backoff.jittered_pause()).await;
    }
}

/// Counts a followed founder, also if its task is aborted.
struct Followed<'a>(&'a Gauge);

impl Drop for Followed<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

async fn receive(
    shared: &Shared,
    client: &Client,
    founder: &Founder,
    fault: &Slot,
) -> anyhow::Result<!> {
    let shown = witnessed(&LiveReader(&shared.parts.store), &founder.settings.name);
    let mut messages = client.follow_roster(shown).await?;
    let gauge = &shared.parts.metrics.founders_followed;
    gauge.inc();
    let _followed = Followed(gauge);
    let (latest, offered) = watch::channel(None);
    let merge_all = async {
        loop {
            let message = messages.next().await?.context("it has ended the stream")?;
            let claims = Arc::new(Claims::decode(&message.claims)?);
            let (name, incarnation) = (founder.settings.name.clone(), founder.incarnation.clone());
            let (of, merged) = (name.clone(), Arc::clone(&claims));
            let merge = move |membership: &mut Membership, _: i64| {
                membership.merge((&name, &incarnation), &merged, succeeds)
            };
            let merged = shared.change(merge).await;
            merged.map_err(|status| anyhow!("cannot store its claims: {}", status.message()))?;
            let keep = move |reader: &dyn Reader, _| {
                Ok::<_, !>(plan_witness(reader, &of, &message.receipts))
            };
            shared
                .parts
                .planner
                .commit(keep)
                .await
                .map_err(Status::from)?;
            fault.set(None);
            latest.send_replace(Some(claims));
        }
    };
    tokio::select! {
        ended = merge_all => ended,
        never = compare(shared, &founder.settings.name, offered) => never,
    }
}

/// Keeps the condition about the decisions that a founder's latest claims lack.
async fn compare(
    shared: &Shared,
    founder: &str,
    mut offered: watch::Receiver<Option<Arc<Claims>>>,
) -> ! {
    let (fault, mut current) = (shared.parts.faults.slot(), shared.parts.current.clone());
    loop {
        tokio::select! {
            Ok(()) = offered.changed() => {}
            Ok(()) = current.changed() => {}
            else => std::future::pending::<!>().await,
        }
        let claims = offered.borrow_and_update().clone();
        if let (Some(claims), Ok(known)) = (claims, shared.known()) {
            let mut missing = known.membership.missing_in(&claims);
            missing.truncate(NAMED_MAX);
            let cause = format!("it does not know that {}", missing.join("; "));
            let behind = || FOUNDER_BEHIND.raise(format!("founder {founder}"), cause);
            fault.set((!missing.is_empty()).then(behind));
        }
    }
}

/// Reports the card at once, which also ends this cluster's invitation, and again after each change.
async fn report(
    shared: &Shared,
    client: &Client,
    object: &str,
    mut card: watch::Receiver<Option<MemberCard>>,
) -> ! {
    let fault = shared.parts.faults.slot();
    loop {
        let own = card.borrow_and_update().clone();
        let error = match own {
            Some(own) => client.report_card(own).await.err(),
            None => None,
        };
        let has_failed = error.is_some();
        fault.set(error.map(|error| CARD_REFUSED.raise(object, error.to_string())));
        tokio::select! {
            Ok(()) = card.changed() => {}
            () = sleep(RETRY_PAUSE_MAX), if has_failed => {}
            else => std::future::pending::<!>().await,
        }
    }
}

/// A founder refuses the handshake of a removed member. So one that was away must ask without its certificate.
async fn ask_standing(shared: &Shared, founder: &Founder) -> anyhow::Result<()> {
    let (name, settings) = (shared.parts.name.clone(), &founder.settings);
    let known = shared.known()?;
    let own = known.roster.member(&name).context("no member")?;
    let authority = KnownAuthority::Pem(settings.ca.clone().context("no CA")?);
    let mut door = knock(shared, &settings.name, &settings.endpoints, &authority).await?;
    let request = StandingRequest {
        name: name.clone(),
        incarnation: own.incarnation.number,
    };
    if door.standing(request).await?.get_ref().removed {
        let asked = own.incarnation.clone();
        let end = move |membership: &mut Membership, _: i64| {
            let roster = membership.roster();
            if roster
                .member(&name)
                .is_some_and(|own| own.incarnation == asked)
            {
                membership.end();
            }
            Ok(())
        };
        shared.change(end).await?;
    }
    Ok(())
}
