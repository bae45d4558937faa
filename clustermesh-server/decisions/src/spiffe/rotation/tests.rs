use proptest::prelude::*;

use super::*;
use crate::MapReader;
use crate::downtime::tests::beat_at;

const MINUTE_MS: i64 = 60_000;
const LIFE_MS: i64 = 120 * MINUTE_MS;

fn root(number: u8) -> SpiffeRoot {
    SpiffeRoot::new(&[number])
}

fn signer(number: u8, expires_ms: i64) -> Signer<SpiffeRoot, u8> {
    Signer {
        secret: number,
        keys: vec![root(number)],
        expires_ms,
    }
}

fn holdings(roots: Vec<SpiffeRoot>) -> Holdings {
    Holdings {
        roots,
        jwt_keys: Vec::new(),
        life_ms: LIFE_MS,
        x509_life_ms: LIFE_MS,
        publish_ms: MINUTE_MS,
    }
}

/// Three replicas of `east`, and its peer `west`, in virtual time.
#[derive(Default)]
struct World {
    now_ms: i64,
    replicas: [Signers<SpiffeRoot, u8>; 3],
    east: SpiffeTrust,
    west: SpiffeTrust,
    east_in_west: SpiffeTrust,
    west_in_east: SpiffeTrust,
    is_cut: bool,
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        (0..3).for_each(|replica| world.replace(replica, 0));
        world.pass(2);
        world
    }

    fn replace(&mut self, replica: usize, number: u8) {
        self.replicas[replica].replace(signer(number, i64::MAX));
    }

    fn pass(&mut self, minutes: i64) {
        for _ in 0..minutes {
            self.now_ms += MINUTE_MS;
            if !self.is_cut {
                (self.east_in_west, self.west_in_east) = (self.east.clone(), self.west.clone());
            }
            let only = |name: &str, copy: &SpiffeTrust| [(name.to_owned(), copy.clone())].into();
            let (held, peers) = (holdings(vec![root(255)]), only("east", &self.east_in_west));
            advance(&mut self.west, "west", &held, &peers, self.now_ms);
            let peers = only("west", &self.west_in_east);
            for replica in &mut self.replicas {
                let held = holdings(replica.keys());
                advance(&mut self.east, "east", &held, &peers, self.now_ms);
                replica.settle(&self.east.roots, self.now_ms);
            }
        }
    }

    /// The signer's number, and the life of its SVID.
    fn sign(&self, replica: usize) -> Result<(u8, i64), NoSigner> {
        let chosen = self.replicas[replica].choose(&self.east.roots, MINUTE_MS, self.now_ms);
        chosen.map(|(signer, life_ms)| (signer.secret, life_ms.min(LIFE_MS)))
    }

    fn roots(&self) -> Vec<u8> {
        self.east
            .roots
            .iter()
            .flat_map(|root| root.key.der())
            .collect()
    }
}

#[test]
fn a_root_waits_for_the_peer_and_the_old_one_for_the_last_replica() {
    let mut world = World::new();
    assert_eq!(world.sign(0), Ok((0, LIFE_MS)));
    world.is_cut = true;
    world.replace(0, 1);
    world.replace(1, 1);
    world.pass(600);
    assert_eq!(
        (world.sign(0), world.roots()),
        (Ok((0, LIFE_MS)), vec![0, 1])
    );
    world.is_cut = false;
    // The peer confirms, the confirmation arrives, and nodes get their minute.
    world.pass(2);
    assert_eq!(world.sign(0), Ok((0, LIFE_MS)));
    world.pass(1);
    assert_eq!(world.sign(0), Ok((1, LIFE_MS)));
    world.pass(600);
    assert_eq!(
        (world.sign(2), world.roots()),
        (Ok((0, LIFE_MS)), vec![0, 1])
    );
    world.replace(2, 1);
    assert_eq!(world.sign(2), Ok((1, LIFE_MS)));
    world.pass(120);
    assert_eq!(world.roots(), [0, 1]);
    world.pass(32);
    assert_eq!(world.roots(), [1]);
    assert!(world.west.confirms.is_empty());
}

#[test]
fn a_silent_peer_delays_for_a_day_unless_the_old_ca_is_lost_or_expires() {
    let mut world = World::new();
    world.is_cut = true;
    world.replicas[2].replace(signer(0, world.now_ms + 30 * MINUTE_MS));
    world.pass(1);
    // This replica restarts.
    world.replicas[1] = Signers::default();
    assert_eq!(world.sign(1), Err(NoSigner::NoKey));
    (0..3).for_each(|replica| world.replace(replica, 1));
    assert_eq!(world.sign(1), Err(NoSigner::Unpublished));
    world.pass(1);
    assert_eq!(world.sign(1), Err(NoSigner::TooNew));
    world.pass(1);
    assert_eq!(world.sign(1), Ok((1, LIFE_MS)));
    assert_eq!(world.sign(2), Ok((0, 27 * MINUTE_MS)));
    world.pass(18);
    assert_eq!(world.sign(2), Ok((1, LIFE_MS)));
    world.pass(23 * 60);
    assert_eq!(world.sign(0), Ok((0, LIFE_MS)));
    world.pass(60);
    assert_eq!(world.sign(0), Ok((1, LIFE_MS)));
    world.replicas[0].replace(signer(1, world.now_ms));
    assert_eq!(world.sign(0), Err(NoSigner::Expired));
}

#[test]
fn an_outage_longer_than_any_svid_removes_no_root_that_is_in_use() {
    let mut world = World::new();
    world.now_ms += 10 * LIFE_MS;
    assert_eq!(world.sign(0), Err(NoSigner::Unpublished));
    world.pass(1);
    assert_eq!((world.sign(0), world.roots()), (Ok((0, LIFE_MS)), vec![0]));
}

#[test]
fn a_full_bundle_delays_the_next_root_and_stops_nothing() {
    let mut world = World::new();
    for number in 1..=8 {
        (0..3).for_each(|replica| world.replace(replica, number));
        world.pass(5);
    }
    assert_eq!(world.roots().len(), MAX_SPIFFE_ROOTS);
    assert_eq!(world.sign(0), Ok((7, LIFE_MS)));
    world.pass(150);
    assert_eq!(world.sign(0), Ok((8, LIFE_MS)));
}

#[derive(Clone, Debug)]
enum Event {
    Replace(usize, u8),
    Cut(bool),
    Pass(i64),
    /// The servers are down for an hour.
    Outage,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..3_usize, 0..12_u8).prop_map(|(replica, root)| Event::Replace(replica, root)),
        1 => any::<bool>().prop_map(Event::Cut),
        4 => (1..30_i64).prop_map(Event::Pass),
        1 => Just(Event::Outage),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// A run is shorter than the longest wait for a peer.
    #[test]
    fn every_replica_always_signs_and_both_clusters_verify(events in prop::collection::vec(event(), 0..22)) {
        let mut world = World::new();
        let mut expiries = BTreeMap::new();
        for event in events {
            let mut minutes = 1;
            match event {
                Event::Replace(replica, root) => world.replace(replica, root),
                Event::Cut(is_cut) => world.is_cut = is_cut,
                Event::Pass(more) => minutes = more,
                Event::Outage => world.now_ms += 60 * MINUTE_MS,
            }
            for _ in 0..minutes {
                world.pass(1);
                for replica in 0..3 {
                    let (number, life_ms) = world.sign(replica).unwrap();
                    prop_assert_eq!(life_ms, LIFE_MS);
                    expiries.insert(number, world.now_ms + life_ms);
                }
                for (number, _) in expiries.iter().filter(|(_, ms)| **ms > world.now_ms) {
                    for bundle in [&world.east, &world.east_in_west] {
                        prop_assert!(find(&bundle.roots, &root(*number)).is_some(), "root {}: {:?}", number, bundle);
                    }
                }
            }
        }
    }
}

proptest! {
    #[test]
    fn the_cutoff_spares_expired_svids_only_in_an_outage_and_ten_minutes_after(uptime in 1..120_i64, outage in 60..500_000_i64) {
        let (mut reader, mut stored_ms, back) = (MapReader::default(), None, uptime + outage);
        for minute in (0..uptime).chain(back..back + 30) {
            let now_ms = minute * MINUTE_MS;
            let cutoff_ms = expiry_cutoff(&reader, stored_ms, LIFE_MS, now_ms);
            if (back..back + 10).contains(&minute) {
                prop_assert_eq!(Some(cutoff_ms), stored_ms);
            } else {
                prop_assert!((now_ms + MINUTE_MS..now_ms + LIFE_MS / 2).contains(&cutoff_ms));
            }
            stored_ms = Some(cutoff_ms);
            beat_at(&mut reader, [now_ms]);
        }
    }
}

#[test]
fn the_cutoff_of_a_clock_that_was_far_ahead_is_replaced() {
    assert_eq!(
        expiry_cutoff(&MapReader::default(), Some(1_000 * LIFE_MS), LIFE_MS, 0),
        LIFE_MS / 4
    );
}
