//! Checks whether a gateway reaches outside networks: by its routes, and by the ports that policies name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use clustermesh_netlink as netlink;
use clustermesh_process::dial;
use rtnetlink::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::{Duty, Needs, every};

/// Pause between two checks of each policy.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Longest wait for an answer from a port.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Failed checks in a row before the gateway reports that the destinations are unreachable.
const LOST_MIN: u32 = 2;
/// Successful checks in a row before it takes that back.
const FOUND_MIN: u32 = 3;
/// Ports that are tried at the same time. The others follow in the same check.
const CHECKS_AT_ONCE_MAX: usize = 64;
/// Any port would do, because nothing is sent.
const DISCARD_PORT: u16 = 9;

/// A port, and the address from which it is tried.
type Check = (Option<IpAddr>, SocketAddr);

/// Reports the policies whose destinations are unreachable, with the reasons. Does not end.
pub(crate) async fn run(
    mut duties: watch::Receiver<Option<Duty>>,
    publish: watch::Sender<BTreeMap<String, String>>,
    handle: &Handle,
) {
    let mut checks = every(CHECK_EVERY);
    let mut ledger = Ledger::default();
    loop {
        checks.tick().await;
        let duty = duties.borrow().clone().unwrap_or_default();
        let answering = answering(&duty).await;
        // An address that is still to come is no fault of the route.
        let policies = duty.policies.iter();
        let served: Vec<_> = policies
            .filter(|(_, needs)| needs.addresses.iter().all(|ip| is_here(*ip)))
            .collect();
        let mut outcomes = Vec::new();
        for (name, needs) in served {
            let filtered = filters_replies(handle, needs).await;
            outcomes.push((
                name.as_str(),
                filtered.or_else(|| evaluate(needs, has_route, &answering)),
            ));
        }
        ledger.note(outcomes.into_iter());
        publish.send_if_modified(|held| std::mem::replace(held, ledger.lost()) != *held);
        if duty.policies.is_empty() {
            let has_policies =
                |duty: &Option<Duty>| duty.iter().any(|duty| !duty.policies.is_empty());
            // The agent owns the sender, so the channel stays open.
            drop(duties.wait_for(has_policies).await);
        }
    }
}

/// Says why replies are dropped if a source-based rule chooses another device than the main table, and that one is strict. The
/// reverse path filter sees the pod's address, so it does not follow that rule.
async fn filters_replies(handle: &Handle, needs: &Needs) -> Option<String> {
    let from = needs.addresses.iter().copied().find(IpAddr::is_ipv4)?;
    let to = needs.outside.iter().copied().find(IpAddr::is_ipv4)?;
    let device = netlink::route_to(handle, Some(from), to).await?.device;
    // Routes with several next hops also choose by the source.
    if netlink::route_to(handle, None, to).await?.device == device
        || !netlink::SourceRules::read(handle).await.ok()?.cover(from)
    {
        return None;
    }
    let name = netlink::interface_name(device)?;
    (!netlink::accepts_other_paths(&name).ok()?).then(|| {
        format!(
            "packets from {from} leave by {name}, whose strict reverse path filter drops the replies; run \
             `sysctl net/ipv4/conf/{name}/rp_filter=2`"
        )
    })
}

fn check(needs: &Needs, to: SocketAddr) -> Check {
    let mut own = needs.addresses.iter().copied();
    (own.find(|own| own.is_ipv4() == to.is_ipv4()), to)
}

/// Why the destinations of a policy are unreachable, if they are.
fn evaluate(
    needs: &Needs,
    has_route: impl Fn(IpAddr) -> bool,
    answering: &BTreeSet<Check>,
) -> Option<String> {
    if !needs.outside.is_empty() && !needs.outside.iter().any(|ip| has_route(*ip)) {
        return Some("this machine has no route to any of its destinations".to_owned());
    }
    let mut checks = needs.checks.iter();
    if needs.checks.is_empty() || checks.any(|to| answering.contains(&check(needs, *to))) {
        return None;
    }
    Some(format!("none of its checks answers: {:?}", needs.checks))
}

/// True if the machine has the address.
fn is_here(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// True if the machine has a route there. Nothing is sent.
fn has_route(ip: IpAddr) -> bool {
    let any: IpAddr = if ip.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    UdpSocket::bind((any, 0)).is_ok_and(|socket| socket.connect((ip, DISCARD_PORT)).is_ok())
}

/// The checks of all policies that got an answer.
async fn answering(duty: &Duty) -> BTreeSet<Check> {
    let policies = duty.policies.values();
    let checks: BTreeSet<Check> = policies
        .flat_map(|needs| needs.checks.iter().map(|to| check(needs, *to)))
        .collect();
    let (mut running, mut answering) = (JoinSet::new(), BTreeSet::new());
    let mut note = |done: Option<Result<Option<Check>, tokio::task::JoinError>>| {
        answering.extend(done.and_then(Result::ok).flatten());
    };
    for (own, to) in checks {
        if running.len() >= CHECKS_AT_ONCE_MAX {
            note(running.join_next().await);
        }
        running.spawn(async move { answers(own, to).await.then_some((own, to)) });
    }
    while let Some(done) = running.join_next().await {
        note(Some(done));
    }
    answering
}

/// Whether a port answers. A refused connection counts, too, because it shows that the address is reached.
async fn answers(own: Option<IpAddr>, to: SocketAddr) -> bool {
    let connection = async {
        // A machine that a policy selects must not check its own routes through another gateway.
        let socket = dial::socket_for(to)?;
        if let Some(own) = own {
            socket.bind((own, 0).into())?;
        }
        socket.connect(to).await.map(drop)
    };
    match tokio::time::timeout(ANSWER_WAIT, connection).await {
        Ok(Ok(())) => true,
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

/// Results of the last checks of each policy.
#[derive(Debug, Default)]
struct Ledger(BTreeMap<String, Entry>);

#[derive(Debug, Default)]
struct Entry {
    /// Checks in a row that contradict `is_lost`.
    against: u32,
    is_lost: bool,
    /// Reason of the last failed check.
    cause: String,
}

impl Ledger {
    /// Records a check of each policy: the reason why it failed, or `None`. Forgets all other policies.
    fn note<'a>(&mut self, outcomes: impl Iterator<Item = (&'a str, Option<String>)>) {
        let mut before = std::mem::take(&mut self.0);
        for (policy, cause) in outcomes {
            let mut entry = before.remove(policy).unwrap_or_default();
            let fails = cause.is_some();
            if let Some(cause) = cause {
                entry.cause = cause;
            }
            if fails == entry.is_lost {
                entry.against = 0;
            } else {
                entry.against += 1;
                let needed = if fails { LOST_MIN } else { FOUND_MIN };
                if entry.against >= needed {
                    (entry.is_lost, entry.against) = (fails, 0);
                }
            }
            self.0.insert(policy.to_owned(), entry);
        }
    }

    fn lost(&self) -> BTreeMap<String, String> {
        let lost = self.0.iter().filter(|(_, entry)| entry.is_lost);
        lost.map(|(policy, entry)| (policy.clone(), entry.cause.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_policy_has_a_way_out_if_a_route_leads_there_and_a_check_answers() {
        let to: SocketAddr = "203.0.113.9:443".parse().unwrap();
        let needs = Needs {
            addresses: vec![ip("2001:db8::7"), ip("198.51.100.7")],
            outside: vec![ip("203.0.113.1"), ip("192.0.2.1")],
            checks: vec![to],
            refusal: None,
        };
        let answering = BTreeSet::from([(Some(ip("198.51.100.7")), to)]);
        let one = |seen: IpAddr| seen == ip("192.0.2.1");
        assert_eq!(evaluate(&needs, one, &answering), None);
        let cause = evaluate(&needs, |_| false, &answering).unwrap();
        assert!(cause.contains("no route"), "{cause}");
        let cause = evaluate(&needs, one, &BTreeSet::new()).unwrap();
        assert!(cause.contains("203.0.113.9:443"), "{cause}");
        let unasked = Needs {
            checks: Vec::new(),
            ..needs
        };
        assert_eq!(evaluate(&unasked, one, &BTreeSet::new()), None);
    }

    #[test]
    fn one_look_changes_nothing() {
        let mut ledger = Ledger::default();
        let fails = Some("why");
        for (outcome, expected) in [
            (fails, 0),
            (None, 0),
            (fails, 0),
            (fails, 1),
            (None, 1),
            (None, 1),
            (fails, 1),
            (None, 1),
            (None, 1),
            (None, 0),
        ] {
            ledger.note([("shop/billing", outcome.map(str::to_owned))].into_iter());
            assert_eq!(ledger.lost().len(), expected);
        }
        ledger.note([].into_iter());
        assert!(ledger.0.is_empty());
    }

    #[tokio::test]
    async fn who_takes_or_refuses_a_connection_answers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let taken = listener.local_addr().unwrap();
        assert!(answers(Some(ip("127.0.0.1")), taken).await);
        drop(listener);
        assert!(answers(None, taken).await);
        // An address that this machine does not have.
        assert!(!answers(Some(ip("198.51.100.7")), taken).await);
        assert!(!is_here(ip("198.51.100.7")) && is_here(ip("127.0.0.1")));
        assert!(has_route(ip("127.0.0.1")));
    }
}
