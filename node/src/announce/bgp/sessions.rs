//! The sessions that this node must have, joined with the reports of speaker and kernel.

use std::collections::BTreeMap;

use clustermesh_api::bgp::{
    Drain, ESTABLISHED, LearntRoute, Neighbor, SessionReport, SessionReports,
};
use clustermesh_node_core::announce::bgp::MissingPassword;
use clustermesh_rpc::v1::{BgpRoute, BgpSession};
use ipnetwork::IpNetwork;

use crate::netlink::NextHops;

const NO_SPEAKER: &str =
    "no speaker runs on this node; set the Helm value bgp.enabled, or start clustermesh-bgp";

type Wanted = BTreeMap<String, Result<Neighbor, MissingPassword>>;

#[derive(Default)]
pub struct Sessions {
    /// `None` until the records are known.
    wanted: Option<Wanted>,
    reports: SessionReports,
    /// Each router's last complete table. It bridges a restart of the speaker.
    settled: BTreeMap<String, BTreeMap<IpNetwork, LearntRoute>>,
    /// All tables have been complete once, so the kernel's other learnt routes are left over.
    pub is_complete: bool,
    pub has_speaker: bool,
    pub selected: NextHops,
    /// Those of them that the kernel refuses, with the reasons.
    pub refused: BTreeMap<IpNetwork, String>,
}

impl Sessions {
    /// Returns whether that is a change.
    pub fn want(&mut self, wanted: Wanted) -> bool {
        let has_changed = self.wanted.replace(wanted) != self.wanted;
        self.settle();
        has_changed
    }

    pub fn take_reports(&mut self, reports: SessionReports) {
        let settled = reports.iter().filter(|(_, report)| report.is_settled);
        self.settled
            .extend(settled.map(|(name, report)| (name.clone(), report.learnt.clone())));
        self.reports = reports;
        self.settle();
    }

    fn settle(&mut self) {
        if let Some(wanted) = &self.wanted {
            let learns =
                |name: &String| matches!(wanted.get(name), Some(Ok(of)) if of.learn.is_some());
            self.settled.retain(|name, _| learns(name));
            self.is_complete |= wanted
                .keys()
                .all(|name| !learns(name) || self.settled.contains_key(name));
        }
    }

    fn neighbors(&self) -> impl Iterator<Item = (&String, &Neighbor)> {
        self.wanted
            .iter()
            .flatten()
            .filter_map(|(name, of)| Some((name, of.as_ref().ok()?)))
    }

    fn learnt_from(&self, name: &str, neighbor: &Neighbor) -> BTreeMap<&IpNetwork, &LearntRoute> {
        let newest = neighbor
            .learn
            .as_ref()
            .and(self.reports.get(name))
            .filter(|of| !of.is_settled);
        self.settled
            .get(name)
            .into_iter()
            .chain(newest.map(|of| &of.learnt))
            .flatten()
            .collect()
    }

    pub fn learnt(&self) -> impl Iterator<Item = (&IpNetwork, &LearntRoute)> {
        self.neighbors()
            .flat_map(|(name, neighbor)| self.learnt_from(name, neighbor))
    }

    fn report(&self, name: &str) -> Option<&SessionReport> {
        self.reports.get(name).filter(|_| self.has_speaker)
    }

    pub fn list(&self) -> Vec<BgpSession> {
        let down = |state: &str, problem: &str| SessionReport {
            state: state.to_owned(),
            problem: problem.to_owned(),
            ..SessionReport::default()
        };
        let sessions = self.wanted.iter().flatten().map(|(name, wanted)| {
            let mut report = match (wanted, self.report(name)) {
                (Err(missing), _) => down("idle", &missing.to_string()),
                (Ok(_), Some(report)) => report.clone(),
                (Ok(_), None) => down("unknown", if self.has_speaker { "" } else { NO_SPEAKER }),
            };
            if let Some((_, reason)) = self
                .refused
                .iter()
                .find(|(to, _)| report.learnt.contains_key(to))
            {
                report.add_problem(reason);
            }
            BgpSession {
                neighbor: name.clone(),
                state: report.state,
                problem: report.problem,
                routes: report.routes,
                learnt_routes: report.learnt.len().try_into().unwrap_or(u32::MAX),
                bfd: report.bfd,
                established_unix_seconds: report.established_unix_seconds,
            }
        });
        sessions.collect()
    }

    pub fn routes(&self) -> Vec<BgpRoute> {
        let mut routes = Vec::new();
        for (name, neighbor) in self.neighbors() {
            let row = |prefix: &IpNetwork, (state, reason): (&str, &str)| BgpRoute {
                neighbor: name.clone(),
                prefix: prefix.to_string(),
                state: state.to_owned(),
                reason: reason.to_owned(),
                ..BgpRoute::default()
            };
            let report = self.report(name).filter(|of| of.state == ESTABLISHED);
            let is_internal = neighbor.settings.asn == neighbor.settings.local_asn;
            for (prefix, route) in neighbor
                .prefixes
                .iter()
                .filter_map(|of| Some((of, neighbor.route(of)?)))
            {
                let state = match (report.map(|of| of.withheld.contains(prefix)), route.drain) {
                    (None, _) => ("withheld", "the session is down"),
                    (Some(true), Drain::Withdraw) => ("withheld", "it is drained"),
                    (Some(true), _) => ("withheld", "the session lacks its address family"),
                    (Some(false), Drain::No) => ("announced", ""),
                    (Some(false), Drain::Deprefer) => ("draining", "no other node can take over"),
                    (Some(false), Drain::Withdraw) => ("draining", ""),
                };
                routes.push(BgpRoute {
                    communities: route.communities.iter().map(ToString::to_string).collect(),
                    local_preference: route.local_preference.filter(|_| is_internal),
                    ..row(prefix, state)
                });
            }
            for (prefix, route) in self.learnt_from(name, neighbor) {
                let state = match (self.selected.get(prefix), self.refused.get(prefix)) {
                    (None, _) => ("ignored", "it lies in a range of pods or Services"),
                    (Some(hops), _) if !hops.contains(&route.next_hop) => ("backup", ""),
                    (Some(_), Some(reason)) => ("ignored", reason.as_str()),
                    (Some(_), None) => ("installed", ""),
                };
                routes.push(BgpRoute {
                    // Packets go to the SID.
                    next_hop: route
                        .sid
                        .map_or(route.next_hop, |sid| sid.address.into())
                        .to_string(),
                    local_preference: Some(route.local_preference),
                    ..row(prefix, state)
                });
            }
        }
        routes
    }
}
