//! The verdict on a connection, for people and as JSON. The field names and the names of steps are an interface.

use clustermesh_conditions::catalogue::in_force::PROXY_FAILS;
use clustermesh_conditions::catalogue::mesh::CALLS_WITHOUT_PROXY;
use clustermesh_conditions::{Condition, Verdict, list};
use serde_json::{Value, json};

use crate::conditions;
use crate::output::printable;

/// A finding may quote an agent.
const TEXT_CHARS_MAX: usize = 2_000;

/// In the order in which a connection meets them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Client,
    Dns,
    Service,
    EgressPolicy,
    Path,
    IngressPolicy,
    Backend,
    Connection,
}

impl Step {
    const fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Dns => "dns",
            Self::Service => "service",
            Self::EgressPolicy => "egress-policy",
            Self::Path => "path",
            Self::IngressPolicy => "ingress-policy",
            Self::Backend => "backend",
            Self::Connection => "connection",
        }
    }

    pub fn finding(self, result: Verdict, text: impl Into<String>) -> Finding {
        Finding {
            step: self,
            result,
            text: text.into().chars().take(TEXT_CHARS_MAX).collect(),
            remedy: String::new(),
        }
    }

    pub fn ok(self, text: impl Into<String>) -> Finding {
        self.finding(Verdict::Ok, text)
    }

    pub fn unknown(self, text: impl Into<String>) -> Finding {
        self.finding(Verdict::Unknown, text)
    }

    pub fn fails(self, text: impl Into<String>, remedy: impl Into<String>) -> Finding {
        self.finding(Verdict::Failing, text).remedy(remedy)
    }
}

/// The result of one step.
#[derive(Clone, Debug)]
pub struct Finding {
    pub step: Step,
    pub result: Verdict,
    pub text: String,
    pub remedy: String,
}

impl Finding {
    /// A missing proxy stops calls at the same steps, but those of every client.
    pub fn is_denial(&self) -> bool {
        matches!(self.step, Step::EgressPolicy | Step::IngressPolicy)
            && ![PROXY_FAILS.remedy, CALLS_WITHOUT_PROXY.remedy].contains(&self.remedy.as_str())
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Self {
        Self {
            remedy: remedy.into(),
            ..self
        }
    }
}

#[derive(Debug)]
pub struct Report {
    pub from: String,
    pub to: String,
    /// One for each step, in their order.
    pub findings: Vec<Finding>,
    pub conditions: Vec<Condition>,
}

impl Report {
    pub fn verdict(&self) -> Verdict {
        self.findings
            .iter()
            .map(|finding| finding.result)
            .max()
            .unwrap_or(Verdict::Unknown)
    }

    /// The first of the worst steps. One that merely was not reached has no remedy, and is no cause.
    pub fn cause(&self) -> Option<&Finding> {
        self.findings
            .iter()
            .find(|finding| finding.result == self.verdict() && !finding.remedy.is_empty())
    }

    /// Whether a policy stops this client, so that another one may pass.
    pub fn is_denial(&self) -> bool {
        self.cause()
            .is_some_and(|cause| cause.is_denial() && cause.result > Verdict::Warning)
    }

    pub fn to_json(&self) -> Value {
        let steps = self.findings.iter().map(|finding| {
            json!({
                "step": finding.step.name(),
                "result": finding.result.name(),
                "text": finding.text,
                "remedy": finding.remedy,
            })
        });
        let cause = self.cause();
        json!({
            "verdict": self.verdict().name(),
            "ok": self.verdict() <= Verdict::Warning,
            "from": self.from,
            "to": self.to,
            "step": cause.map(|cause| cause.step.name()),
            "cause": cause.map_or("", |cause| cause.text.as_str()),
            "remedy": cause.map_or("", |cause| cause.remedy.as_str()),
            "steps": Vec::from_iter(steps),
            "conditions": list::to_json(&self.conditions),
        })
    }

    pub fn to_text(&self) -> String {
        let verdict = self.verdict().name().to_uppercase();
        let mut lines = vec![match self.cause() {
            Some(cause) => format!("{verdict} at {}: {}", cause.step.name(), cause.text),
            None => format!("{verdict}: from {} to {}", self.from, self.to),
        }];
        for finding in &self.findings {
            let (result, step) = (finding.result.name(), finding.step.name());
            lines.push(format!("  {result:8}  {step:14}  {}", finding.text));
        }
        lines.extend(
            self.cause()
                .map(|cause| format!("Remedy: {}", cause.remedy)),
        );
        let mut text: String = lines.iter().map(|line| printable(line) + "\n").collect();
        if !self.conditions.is_empty() {
            text += "\nRelated conditions\n";
            text += &conditions::to_text(&self.conditions.clone().into());
        }
        text
    }
}
