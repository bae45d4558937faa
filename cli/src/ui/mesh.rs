//! Asks the server and the agents, as `status`, `service status` and `flows` do. Pages that ask at the same time share
//! one answer.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use clustermesh_api::runtime::InspectRequest;
use clustermesh_client::Client;
use clustermesh_conditions::causes::{Group, grouped};
use clustermesh_conditions::{Conditions, list};
use clustermesh_process::clock::unix_seconds;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::UiArgs;
use super::page::Source;
use super::question::{Question, Wanted};
use super::services;
use super::topology;
use super::traffic::{self, Names};
use crate::conditions;
use crate::connect::explain;
use crate::flows::{self, Others, summary};
use crate::get;
use crate::global::GlobalArgs;
use crate::history;
use crate::overview::Overview;
use crate::runtime::{ANSWERS_MAX, tree};
use crate::service::Found;
use crate::status::overview_json;
use crate::status::pairs::{self, Listed, Report};

/// An answer about the mesh is reused for this long.
const OVERVIEW_AGE_MAX: Duration = Duration::from_secs(3);
/// The servers' map is reused for this long. Agents report no more often.
const MAP_AGE_MAX: Duration = Duration::from_secs(10);
/// The servers' map has the present minute and so many before it.
const MAP_MINUTES: u32 = 1;
/// The list of nodes is read anew after this.
const NODES_AGE_MAX: Duration = Duration::from_secs(60);
/// An agent that did not answer is not asked again for this long: waiting for it would delay the others' flows.
const SILENT_PAUSE: Duration = Duration::from_secs(20);
/// Agents that are asked at once.
const NODES_ASKED_MAX: usize = 256;
/// Flows of all agents that are read at once.
const FLOWS_READ_MAX: usize = 4_000;
/// Services that the page lists, the worst first.
const SERVICES_SHOWN_MAX: usize = 2_000;
/// Processes that the page lists.
const PROCESSES_SHOWN_MAX: usize = 2_000;

/// The mesh as the operator's certificate shows it.
pub struct Mesh {
    global: GlobalArgs,
    agent_port: u16,
    others: Others,
    server: Client,
    overview: Mutex<Option<(Instant, Value)>>,
    pairs: Mutex<Option<(Instant, pairs::Told)>>,
    /// Held while agents are asked, so that many pages do not ask them all at once.
    agents: Mutex<Agents>,
    /// The servers' map, and when they were asked. It is empty if they know nothing.
    map: Mutex<Option<(Instant, Vec<Value>)>>,
    names: RefCell<Rc<Names>>,
}

#[derive(Default)]
struct Agents {
    listed: Option<Instant>,
    nodes: Vec<(String, Client)>,
    /// When and why an agent did not answer.
    silent: BTreeMap<String, (Instant, String)>,
}

/// The members of the groups in their order, because places refer to them by index. Notes about the list follow.
fn problems(overview: &Overview, found: &Conditions, groups: &[Group]) -> Vec<Value> {
    let mut fields = list::to_json(&found.entries);
    let mut first = 0_usize;
    for group in groups {
        fields[first]["cause"] = group.summary().cause.into();
        fields[first]["consequences"] = conditions::consequence_lines(group).into();
        let next = first + group.members().count();
        (first + 1..next).for_each(|index| fields[index]["partOf"] = first.into());
        first = next;
    }
    let rows = found.entries.iter().enumerate().map(|(index, entry)| {
        let level = if entry.is_fault() && !entry.pending {
            "error"
        } else {
            "warning"
        };
        let mut row = fields[index].take();
        row["level"] = level.into();
        row["text"] = conditions::line(entry).into();
        row
    });
    let rest = (found.omitted > 0)
        .then(|| format!("{} more problems do not fit into the list.", found.omitted));
    let plain = (overview.status.is_none() && overview.failed.is_none())
        .then(|| "This server is a plain store: its configuration has no `[cluster]`.".to_owned());
    let notes = rest.into_iter().chain(plain);
    rows.chain(notes.map(|text| json!({ "level": "warning", "text": text, "remedy": "" })))
        .collect()
}

impl Source for Mesh {
    async fn ask(&self, question: Question) -> Result<Value, String> {
        let answer = match question {
            Question::Mesh => self.overview().await,
            Question::Pairs(cluster) => Ok(self.pairs(cluster.as_deref()).await),
            Question::Service { namespace, name } => self.service(&namespace, &name).await,
            Question::Flows(wanted) => self.flows(&wanted).await,
            Question::History(wanted) => history::fetch(&self.server, &wanted)
                .await
                .map(|found| history::to_json(&found)),
            Question::Processes(workload) => self.processes(&workload).await,
        };
        answer.map_err(|error| explain(&self.global, &error))
    }
}

impl Mesh {
    pub fn new(global: GlobalArgs, server: Client, args: &UiArgs) -> Self {
        Self {
            global,
            agent_port: args.agent_port,
            others: args.others.clone(),
            server,
            overview: Mutex::default(),
            pairs: Mutex::default(),
            agents: Mutex::default(),
            map: Mutex::default(),
            names: RefCell::default(),
        }
    }

    async fn overview(&self) -> Result<Value> {
        let mut seen = self.overview.lock().await;
        if let Some((at, answer)) = &*seen
            && at.elapsed() < OVERVIEW_AGE_MAX
        {
            return Ok(answer.clone());
        }
        let overview = Overview::ask(&self.global, &self.server).await?;
        let mut services = Value::Null;
        // Only a quorum lists records.
        if let Some(status) = overview.status.as_ref().filter(|_| overview.quorum) {
            let (rows, applied) = get::services::list(&self.server, status).await?;
            *self.names.borrow_mut() = Rc::new(Names::of(&applied));
            let mut joined = services::join(rows, &status.cluster);
            let total = joined.len();
            joined.truncate(SERVICES_SHOWN_MAX);
            services = json!({ "total": total, "rows": joined });
        }
        let mut found = overview.conditions();
        let headline = conditions::verdict_line(&found.entries);
        let groups = grouped(&found.entries);
        found.entries = groups.iter().flat_map(Group::members).cloned().collect();
        let places = match &overview.status {
            Some(status) => {
                // The problems matter more than this list. Without it, VMs count as nodes.
                let machines = self.server.machines().await.unwrap_or_default();
                json!(topology::places(status, &machines, &found))
            }
            None => json!([]),
        };
        let answer = json!({
            "headline": headline.trim_end(),
            "places": places,
            "problems": problems(&overview, &found, &groups),
            "status": overview_json(&overview),
            "services": services,
        });
        *seen = Some((Instant::now(), answer.clone()));
        Ok(answer)
    }

    async fn pairs(&self, cluster: Option<&str>) -> Value {
        let mut last = self.pairs.lock().await;
        let fresh = match last.take() {
            Some((at, told)) if at.elapsed() < OVERVIEW_AGE_MAX => (at, told),
            _ => (Instant::now(), pairs::ask(&self.server).await),
        };
        let (_, told) = &*last.insert(fresh);
        json!(Report::of(
            told,
            cluster.map_or(Listed::Problems, Listed::Of)
        ))
    }

    async fn service(&self, namespace: &str, name: &str) -> Result<Value> {
        let found = Found::ask(&self.global, &self.server, namespace, name).await?;
        Ok(json!({ "service": found.to_json(), "hint": found.hint() }))
    }

    async fn processes(&self, workload: &InspectRequest) -> Result<Value> {
        let _turn = self.agents.lock().await;
        let nodes = self
            .others
            .nodes(&self.global, &self.server, self.agent_port)
            .await?;
        let answers = flows::latest_of(nodes, workload, ANSWERS_MAX).await;
        let mut rows = tree::rows(&answers.flows);
        let incomplete =
            rows.len() > PROCESSES_SHOWN_MAX || answers.flows.iter().any(|of| of.is_incomplete);
        rows.truncate(PROCESSES_SHOWN_MAX);
        let silent = answers
            .silent
            .iter()
            .map(|(node, reason)| json!({ "node": node, "reason": reason }));
        Ok(json!({ "processes": rows, "incomplete": incomplete, "silent": Vec::from_iter(silent) }))
    }

    /// Returns the servers' map, which has the flows of all nodes.
    async fn map(&self) -> Vec<Value> {
        let mut map = self.map.lock().await;
        if let Some((at, edges)) = &*map
            && at.elapsed() < MAP_AGE_MAX
        {
            return edges.clone();
        }
        let told = summary::ask(&self.global, &self.server, &self.others, MAP_MINUTES).await;
        let edges = told.map_or_else(|_| Vec::new(), |told| traffic::summed(&told.pairs));
        *map = Some((Instant::now(), edges.clone()));
        edges
    }

    /// The latest flows of the agents, and the map. Without a filter the map is the servers', who know of all nodes.
    async fn flows(&self, wanted: &Wanted) -> Result<Value> {
        let (answer, edges) = if wanted.is_all() {
            tokio::join!(self.ask_agents(wanted), self.map())
        } else {
            (self.ask_agents(wanted).await, Vec::new())
        };
        let mut answer = answer?;
        if !edges.is_empty() {
            answer["edges"] = edges.into();
            answer["minutes"] = (MAP_MINUTES + 1).into();
        }
        Ok(answer)
    }

    async fn ask_agents(&self, wanted: &Wanted) -> Result<Value> {
        let mut agents = self.agents.lock().await;
        let is_old = agents.listed.is_none_or(|at| at.elapsed() > NODES_AGE_MAX);
        if is_old {
            let nodes = self
                .others
                .nodes(&self.global, &self.server, self.agent_port);
            agents.nodes = nodes.await?;
            agents.listed = Some(Instant::now());
        }
        agents
            .silent
            .retain(|_, (at, _)| at.elapsed() < SILENT_PAUSE);
        let is_wanted = |node: &str| wanted.node.is_empty() || wanted.node == node;
        let mut nodes = agents.nodes.clone();
        nodes.retain(|(node, _)| is_wanted(node));
        ensure!(
            !nodes.is_empty(),
            "no such node is on record; a node appears once its agent has connected"
        );
        let total = nodes.len();
        nodes.truncate(NODES_ASKED_MAX);
        let asked = nodes.len();
        nodes.retain(|(node, _)| !agents.silent.contains_key(node));
        let flows_max = u64::try_from(FLOWS_READ_MAX / asked)?;
        let latest = flows::latest_of(nodes, &wanted.request(flows_max), FLOWS_READ_MAX).await;
        for (node, reason) in latest.silent {
            agents.silent.insert(node, (Instant::now(), reason));
        }
        let silent = agents.silent.iter().filter(|(node, _)| is_wanted(node));
        let silent: Vec<Value> = silent
            .map(|(node, (_, reason))| json!({ "node": node, "reason": reason }))
            .collect();
        drop(agents);
        let now = unix_seconds(SystemTime::now());
        let names = Rc::clone(&self.names.borrow());
        let mut answer = traffic::to_json(&latest.flows, &names, now);
        answer["nodes"] = json!({ "total": total, "asked": asked, "silent": silent });
        Ok(answer)
    }
}
