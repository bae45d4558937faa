//! Judges the replies of a connection by the rules for its requests. Otherwise a server that only sends would outlast a new denial.

use crate::End::{Destination, Source};
use crate::Protocol::{Sctp, Tcp, Udp};
use crate::expression::{self as op, Ct, Expression, Meta, REG_1, Verdict};
use crate::rule::{address, port};
use crate::{Chain, Direction, Hook, Ip, Rule, ct};

fn name_for_replies(chain: &str) -> String {
    format!("{chain}_replies")
}

impl Rule {
    /// Whether it matches on a packet's mark. Replies lack that, so [`Chain::for_replies`] leaves the rule out.
    #[must_use]
    pub fn reads_mark(&self) -> bool {
        self.expressions.contains(&op::meta(Meta::Mark, REG_1))
    }
}

impl Chain {
    /// Returns copies of filter chains that see a reply as its request, with both ends and both devices exchanged. Each base chain
    /// gets one at the opposite hook, which judges the replies of TCP, UDP and SCTP that match `which(its name)`.
    #[must_use]
    pub fn for_replies(chains: &[Self], which: impl Fn(&str) -> Rule) -> Vec<Self> {
        let ends = |load: &dyn Fn(crate::End) -> Expression| [load(Source), load(Destination)];
        let mut pairs = vec![
            ends(&|end| address(end, Ip::V4, REG_1)),
            ends(&|end| address(end, Ip::V6, REG_1)),
            ends(&|end| port(end, REG_1)),
            [Meta::Iifname, Meta::Oifname].map(|device| op::meta(device, REG_1)),
        ];
        for chain in chains {
            let names = [chain.name.clone(), name_for_replies(&chain.name)];
            let to = |verdict| {
                names
                    .each_ref()
                    .map(|name| op::verdict(verdict, Some(name)))
            };
            pairs.extend([Verdict::Jump, Verdict::Goto].map(to));
        }
        let opposite = |expression: &Expression| {
            let other = pairs.iter().find_map(|[one, other]| {
                (expression == one)
                    .then_some(other)
                    .or((expression == other).then_some(one))
            });
            other.unwrap_or(expression).clone()
        };
        let mut copies = Vec::new();
        for chain in chains {
            let name = name_for_replies(&chain.name);
            // A rule about the direction accepts replies, or else judges none.
            let rules = chain.rules.iter().filter(|rule| {
                !rule.reads_mark() && !rule.expressions.contains(&op::ct(Ct::Direction))
            });
            copies.push(Self::regular(&name).with(rules.cloned().map(|mut rule| {
                rule.expressions = rule.expressions.iter().map(opposite).collect();
                rule
            })));
            if let Some(base) = chain.base {
                let hook = match base.hook {
                    Hook::Input => Hook::Output,
                    Hook::Output => Hook::Input,
                    other => other,
                };
                let replies = which(&chain.name)
                    .ct_direction(Direction::Reply)
                    .ct_state(ct::ESTABLISHED);
                let replies = replies.ip_protocols([Tcp, Udp, Sctp].map(|protocol| protocol as u8));
                copies.push(
                    Self::filter(&format!("{name}_hook"), hook, base.priority)
                        .with([replies.goto(&name)]),
                );
            }
        }
        copies
    }
}
