//! From what a probe found to lines with remedies. Pure: clocks are arguments.

use std::net::IpAddr;

use clustermesh_conditions::catalogue::mesh::AGENT_DISCONNECTED;
use clustermesh_conditions::catalogue::{commands, kind_of};
use clustermesh_conditions::{Condition, Kind};
use serde::Serialize;
use serde_json::Value;

use super::certificate::Certificate;
use super::probe::{Failure, Found, LARGE_REQUEST_BYTES, Refusal, Target};
use crate::output::Table;

/// Clocks that differ by more confuse ages in reports, and soon the validity of certificates.
const CLOCK_DIFFERENCE_MAX_S: i64 = 5;

/// One line of the report. The JSON field names are an interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    /// Machine, server or cluster.
    pub place: String,
    pub check: &'static str,
    pub ok: bool,
    pub found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// The condition's code. With `ok`, it is a warning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

impl Check {
    pub fn ok(place: &str, check: &'static str, found: impl Into<String>) -> Self {
        Self {
            place: place.to_owned(),
            check,
            ok: true,
            found: found.into(),
            remedy: None,
            code: None,
        }
    }

    /// A pending fault fails too, because calls may fail already. An agent that is restarting stops none.
    pub fn of(place: &str, entry: &Condition) -> Self {
        let is_of_server = place.starts_with("cluster ") && entry.nodes.is_empty();
        let (place, found) = match is_of_server && entry.object.starts_with("peer ") {
            true => (entry.object.as_str(), entry.cause.clone()),
            false => (place, entry.to_string()),
        };
        Self {
            ok: !entry.is_fault() || (entry.pending && AGENT_DISCONNECTED.matches(entry)),
            remedy: Some(entry.remedy.clone()).filter(|remedy| !remedy.is_empty()),
            code: Some(entry.code.clone()),
            ..Self::ok(place, kind_of(entry).check, found)
        }
    }

    /// Raises a condition that this command has found. `remedy` is empty if `found` has it.
    pub fn wrong(
        place: &str,
        kind: &Kind,
        found: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self::of(place, &kind.raise("", found).with_remedy(remedy))
    }
}

pub fn table(checks: &[Check]) -> Table {
    let mut table = Table::new(&["RESULT", "WHERE", "CHECK", "FOUND"]);
    for check in checks {
        let found = match &check.remedy {
            Some(remedy) => format!("{}; {remedy}", check.found),
            None => check.found.clone(),
        };
        let result = match (check.ok, &check.code) {
            (false, _) => "wrong",
            (true, Some(_)) => "warning",
            (true, None) => "ok",
        };
        table.row(vec![
            result.to_owned(),
            check.place.clone(),
            check.check.to_owned(),
            found,
        ]);
    }
    table
}

/// Names of settings in remedies: flags of this command, or keys of a server's file.
#[derive(Debug, Clone, Copy)]
pub struct Words {
    pub endpoint: &'static str,
    pub ca: &'static str,
    pub cert: &'static str,
    pub server_name: &'static str,
}

pub const OF_FLAGS: Words = Words {
    endpoint: "--endpoint",
    ca: "--ca",
    cert: "--cert",
    server_name: "--server-name",
};

pub const OF_PEERS: Words = Words {
    endpoint: "`endpoints` in [[peers]]",
    ca: "`ca` in [[peers]]",
    cert: "`cert` in [[peers]]",
    server_name: "`server_name` in [[peers]]",
};

/// The holder's own certificate, which others judge by their clocks.
pub fn own_certificate(place: &str, certificate: &Certificate, now_unix_s: i64) -> Check {
    let text = certificate.text();
    if certificate.not_after.0 < now_unix_s {
        return Check::wrong(
            place,
            &commands::OWN_CERTIFICATE,
            format!("{text}: it has expired"),
            "issue a new one, or set this machine's clock",
        );
    }
    if certificate.not_before.0 > now_unix_s {
        return Check::wrong(
            place,
            &commands::OWN_CERTIFICATE,
            format!("{text}: it is valid from {} on", certificate.not_before.1),
            "set this machine's clock",
        );
    }
    Check {
        remedy: ends_soon(certificate, now_unix_s),
        ..Check::ok(place, "own certificate", text)
    }
}

fn ends_soon(certificate: &Certificate, now_unix_s: i64) -> Option<String> {
    let days = certificate.days_left(now_unix_s)?;
    Some(format!(
        "it expires in {days} days: issue a new one in time"
    ))
}

/// A line for every step that was reached, and the reason if the last one failed. `authorities` are those that the CA
/// file has.
pub fn way(
    place: &str,
    target: &Target,
    found: &Found,
    words: &Words,
    authorities: &str,
) -> Vec<Check> {
    let mut checks = Vec::new();
    if !found.addresses.is_empty() {
        let addresses: Vec<String> = found.addresses.iter().map(ToString::to_string).collect();
        checks.push(Check::ok(place, "name", addresses.join(", ")));
    }
    let refused = refused(found);
    if let Some((address, after)) = &found.connected {
        let mut text = format!("{address} answers after {} ms", after.as_millis());
        if !refused.is_empty() {
            text += &format!(", but not {refused}");
        }
        // A refusal takes no time: `localhost` has two addresses, and most servers listen on one.
        checks.push(match found.is_slow {
            false => Check::ok(place, "TCP", text),
            true => Check::wrong(
                place,
                &commands::TCP,
                text,
                "remove from the name the addresses that do not answer, or open the port there: connections wait for \
                 each",
            ),
        });
    }
    let (asked, _) = found.asked_unix_s;
    let is_shaken = found.version.is_some() || matches!(found.failure, Some(Failure::Request(_)));
    if is_shaken && let Some(certificate) = &found.certificate {
        checks.push(Check {
            remedy: ends_soon(certificate, asked),
            ..Check::ok(place, "TLS", certificate.text())
        });
    }
    if let Some(page) = &found.version {
        checks.push(version(place, page.status, &page.body, words));
        checks.extend(
            page.unix_s
                .map(|theirs| clock(place, theirs, found.asked_unix_s)),
        );
    }
    if found.large.is_some() {
        let text = format!("a request of {LARGE_REQUEST_BYTES} bytes is answered");
        checks.push(Check::ok(place, "MTU", text));
    }
    if let Some(failure) = &found.failure {
        checks.push(failed(place, target, found, failure, words, authorities));
    }
    checks
}

fn refused(found: &Found) -> String {
    let one = |(address, reason): &(IpAddr, String)| format!("{address}: {reason}");
    let all: Vec<String> = found.refused.iter().map(one).collect();
    all.join(", ")
}

fn version(place: &str, status: u16, body: &[u8], words: &Words) -> Check {
    let said: Value = serde_json::from_slice(body).unwrap_or_default();
    let field = |name: &str| said.get(name).and_then(Value::as_str);
    match (field("clustermesh"), field("etcdserver")) {
        (Some(own), Some(etcd)) => {
            let text = format!("clustermesh-server {own}, API of etcd {etcd}");
            Check::ok(place, "version", text)
        }
        // A cluster that runs Cilium serves its records from etcd.
        (None, Some(etcd)) => Check::ok(place, "version", format!("etcd {etcd}")),
        _ => Check::wrong(
            place,
            &commands::VERSION,
            format!("what listens there is no clustermesh-server: /version answers {status}"),
            format!("{} must name the server's `listen_client`", words.endpoint),
        ),
    }
}

/// Seconds by which the server's clock is ahead of ours. A difference that the request's duration or rounding to whole
/// seconds can explain counts as none.
fn ahead_s(theirs: i64, (before, after): (i64, i64)) -> i64 {
    if theirs > after {
        theirs - after
    } else {
        (theirs + 1 - before).min(0)
    }
}

fn clock(place: &str, theirs: i64, asked: (i64, i64)) -> Check {
    let ahead = ahead_s(theirs, asked);
    let text = match ahead {
        0 => "the same time as here".to_owned(),
        1.. => format!("{ahead} s ahead of this machine"),
        _ => format!("{} s behind this machine", -ahead),
    };
    if ahead.abs() <= CLOCK_DIFFERENCE_MAX_S {
        return Check::ok(place, "clock", text);
    }
    let remedy = "let both machines take their time from the network (chrony, systemd-timesyncd)";
    Check::wrong(place, &commands::CLOCK, text, remedy)
}

fn failed(
    place: &str,
    target: &Target,
    found: &Found,
    failure: &Failure,
    words: &Words,
    authorities: &str,
) -> Check {
    let certificate = found.certificate.as_ref().map(Certificate::text);
    let shown = match (failure, certificate) {
        (Failure::Connect, _) => format!("{failure}: {}", refused(found)),
        // Then it is about our certificate, and not about the server's.
        (Failure::Handshake(Refusal::Ours(_)), _) => failure.to_string(),
        (Failure::Handshake(_), Some(certificate)) => format!("{failure}: {certificate}"),
        _ => failure.to_string(),
    };
    let Words {
        endpoint,
        ca,
        cert,
        server_name,
    } = words;
    let mtu = "packets of full size vanish on the way: let routers and firewalls pass ICMP \"fragmentation needed\" and \
               \"packet too big\", or give this machine's device the MTU of the path";
    let (kind, remedy) = match failure {
        Failure::Name(_) => (
            &commands::NAME,
            format!("correct {endpoint}, or give the name an address in DNS or /etc/hosts"),
        ),
        Failure::Connect => (
            &commands::TCP,
            format!(
                "is clustermesh-server running there, does a firewall let its port through, and is {endpoint} right?"
            ),
        ),
        Failure::Forward(_) => (&commands::PORT_FORWARD, "check that this pod runs and that its node is ready".to_owned()),
        Failure::OwnFiles(_) => (&commands::OWN_CERTIFICATE, format!("correct {ca} and {cert}")),
        Failure::Handshake(refusal) => (&commands::TLS, match refusal {
            Refusal::Expired => {
                "issue a new one for the server, which reads it without a restart; or set this machine's clock".to_owned()
            }
            Refusal::NotYetValid => "set the clock of this machine, or of the one that issued it".to_owned(),
            Refusal::OtherName => format!(
                "issue one for {}, or give one of its names in {server_name}",
                target.name()
            ),
            Refusal::UnknownAuthority => {
                format!(
                    "{ca} must name a file with the CA that signed the server's certificate; it has \
                     {authorities}. An older CA may have the same name but another key"
                )
            }
            Refusal::Ours(_) => format!(
                "the server's `tls.ca` must have the CA of {cert} and may not revoke that certificate, which must \
                 not have expired by the server's clock"
            ),
            Refusal::NoTls => format!("{endpoint} must name the server's `listen_client`"),
            Refusal::Silent => format!("either the server hangs, or {mtu}"),
            Refusal::Other(_) => "the server's log says more".to_owned(),
        }),
        Failure::Request(_) => (
            &commands::VERSION,
            format!("the server's log says why; it may refuse {cert}, or hang"),
        ),
        Failure::Large(_) => (&commands::MTU, mtu.to_owned()),
    };
    Check::wrong(place, kind, shown, remedy)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::page::Page;
    use super::*;

    fn target() -> Target {
        Target {
            url: "https://s1.example:2379".to_owned(),
            tls: None,
            server_name: None,
            large_page: "/version",
            route: None,
        }
    }

    fn certificate() -> Certificate {
        Certificate {
            subject: "CN=s1".to_owned(),
            issuer: "CN=east".to_owned(),
            names: vec!["s1.example".to_owned()],
            not_before: (0, "begin".to_owned()),
            not_after: (10_000_000, "end".to_owned()),
        }
    }

    fn good() -> Found {
        let address = IpAddr::from([192, 0, 2, 1]);
        let body = br#"{"etcdserver":"3.7.3","clustermesh":"0.1.0"}"#;
        Found {
            addresses: vec![address],
            connected: Some((address, Duration::from_millis(3))),
            certificate: Some(certificate()),
            version: Some(Page {
                status: 200,
                unix_s: Some(1_000),
                body: body.to_vec(),
                is_whole: true,
            }),
            asked_unix_s: (1_000, 1_001),
            large: Some(Page::default()),
            ..Found::default()
        }
    }

    fn judged(found: &Found) -> Vec<Check> {
        way("server", &target(), found, &OF_FLAGS, "CN=west")
    }

    #[test]
    fn a_good_way_has_one_good_line_for_each_step() {
        let checks = judged(&good());
        let names: Vec<&str> = checks.iter().map(|check| check.check).collect();
        assert_eq!(names, ["name", "TCP", "TLS", "version", "clock", "MTU"]);
        assert!(
            checks
                .iter()
                .all(|check| check.ok && check.remedy.is_none())
        );
        let text = table(&checks).render();
        assert!(
            text.contains("ok      server  TLS      certificate of CN=s1 for s1.example, until end, signed by CN=east\n"),
            "{text}"
        );
    }

    #[test]
    fn every_failure_names_its_step_and_what_to_look_at() {
        let handshake = Failure::Handshake;
        for (failure, check, remedy) in [
            (Failure::Name("none".to_owned()), "name", "--endpoint"),
            (Failure::Connect, "TCP", "firewall"),
            (
                Failure::OwnFiles("x".to_owned()),
                "own certificate",
                "--cert",
            ),
            (handshake(Refusal::Expired), "TLS", "issue a new one"),
            (handshake(Refusal::NotYetValid), "TLS", "clock"),
            (handshake(Refusal::OtherName), "TLS", "--server-name"),
            (
                handshake(Refusal::UnknownAuthority),
                "TLS",
                "it has CN=west",
            ),
            (handshake(Refusal::Ours("x".to_owned())), "TLS", "`tls.ca`"),
            (handshake(Refusal::NoTls), "TLS", "`listen_client`"),
            (handshake(Refusal::Silent), "TLS", "ICMP"),
            (handshake(Refusal::Other("x".to_owned())), "TLS", "log"),
            (Failure::Request("x".to_owned()), "version", "log"),
            (Failure::Large("x".to_owned()), "MTU", "ICMP"),
        ] {
            let found = Found {
                certificate: Some(certificate()),
                failure: Some(failure.clone()),
                ..Found::default()
            };
            let checks = judged(&found);
            let (last, before) = checks.split_last().unwrap();
            let said = last.remedy.clone().unwrap_or_default();
            assert!(before.iter().all(|check| check.ok), "{before:?}");
            assert!(!last.ok && last.check == check, "{failure:?}: {last:?}");
            assert!(said.contains(remedy), "{failure:?}: {said}");
        }
    }

    #[test]
    fn an_address_that_every_connection_waits_for_is_wrong_though_another_one_answers() {
        let mut found = good();
        found.refused = vec![(IpAddr::from([192, 0, 2, 9]), "no answer".to_owned())];
        assert!(judged(&found)[1].ok);
        found.is_slow = true;
        let checks = judged(&found);
        assert!(!checks[1].ok && checks[1].found.contains("192.0.2.9"));
    }

    #[test]
    fn a_clock_is_wrong_only_when_the_way_cannot_explain_it() {
        for (theirs, expected) in [
            (99, 0),
            (100, 0),
            (103, 0),
            (104, 1),
            (98, -1),
            (3_703, 3_600),
        ] {
            assert_eq!(ahead_s(theirs, (100, 103)), expected, "{theirs}");
        }
        assert!(clock("s", 108, (100, 103)).ok);
        let wrong = clock("s", 10, (100, 103));
        assert!(!wrong.ok && wrong.found.contains("89 s behind"));
    }

    #[test]
    fn other_programs_are_no_servers_and_ciliums_store_is_one() {
        assert!(!version("s", 404, b"not found", &OF_FLAGS).ok);
        let etcd = version("s", 200, br#"{"etcdserver":"3.6.1"}"#, &OF_FLAGS);
        assert!(etcd.ok && etcd.found == "etcd 3.6.1");
    }

    #[test]
    fn the_own_certificate_is_wrong_before_and_after_its_time() {
        let judged = |now| own_certificate("here", &certificate(), now);
        assert!(judged(1_000).ok && judged(1_000).remedy.is_none());
        assert!(judged(9_999_999).ok && judged(9_999_999).remedy.is_some());
        assert!(!judged(10_000_001).ok);
        assert!(!judged(-1).ok);
    }
}
