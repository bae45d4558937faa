//! The node's proxy beside HAProxy, Traefik and Envoy: processor time, memory, and failed requests during changes.

mod changes;
mod load;
mod mtls;
mod references;
mod scene;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::cpu;
use super::paired::{LIKE_ITSELF, Rounds, Sample, against, require_optimised};
use load::{Load, Protocol};
use references::Reference;
use scene::{FOUR_BACKENDS_PORT, Scene, Side, UNPROXIED_PORT, start_proxy};

/// Rows beside those of the form `PROTOCOL-REFERENCE`, such as `h2c-haproxy`.
const IDS: [&str; 15] = [
    "proxy-rss",
    "proxy-agent",
    "proxy-lost",
    "proxy-bypass",
    "failed-policy",
    "failed-agent",
    "failed-upgrade",
    "failed-routes",
    "routes-outlier",
    "routes-cpu",
    "routes-rss",
    "self-http1",
    "release-http1",
    "release-connect",
    mtls::ID,
];
/// The rows that compare two proxies of ours.
const OF_TWO_PROXIES: [&str; 3] = ["self-http1", "release-http1", "release-connect"];
/// The turns of each contender in a round.
const PASSES: usize = 8;
const ROUTES: usize = 5_000;
const OUTLIER_SECONDS: u64 = 10;
/// The time in which an agent shows what it takes without requests.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// The programs that take part, beside those of the lab.
#[derive(Debug, clap::Args)]
pub struct Programs {
    /// An optimised clustermesh-proxy
    #[arg(long)]
    proxy: PathBuf,
    /// An optimised clustermesh-node
    #[arg(long)]
    agent: PathBuf,
    /// nginx, which is the backend
    #[arg(long)]
    nginx: PathBuf,
    /// HAProxy
    #[arg(long)]
    haproxy: PathBuf,
    /// Traefik; without it, its rows are left out
    #[arg(long)]
    traefik: Option<PathBuf>,
    /// Envoy; without it, its rows are left out
    #[arg(long)]
    envoy: Option<PathBuf>,
    /// An optimised clustermesh-proxy of the last release; without it, its rows are left out
    #[arg(long)]
    released: Option<PathBuf>,
}

struct Run<'a> {
    rounds: usize,
    only: &'a [String],
    progress: &'a dyn Fn(&str),
}

/// A process, and the load under which it is measured.
struct Contender<'a> {
    name: &'a str,
    process: &'a Process,
    side: &'a Side,
    load: Load,
}

/// A contender's values, one a round.
struct Samples {
    request_micros: Series,
    resident_mib: Series,
    per_second: Series,
    agent_micros: Series,
    lost_percent: f64,
}

/// Measures the rows that are named, or all.
///
/// # Errors
/// When there is no such row, or something cannot be measured; a missed target is no error.
pub async fn run_all(
    programs: &Programs,
    rounds: usize,
    only: &[String],
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let ids = Protocol::ALL.map(|protocol| Reference::ALL.map(|of| speed_id(protocol, of)));
    for name in only {
        let is_known = IDS.contains(&name.as_str()) || ids.as_flattened().contains(name);
        ensure!(is_known, "no row is named {name}");
    }
    for program in [&programs.proxy, &programs.agent]
        .into_iter()
        .chain(&programs.released)
    {
        require_optimised(program)?;
    }
    let run = Run {
        rounds,
        only,
        progress,
    };
    measure(&run, programs).await
}

async fn measure(run: &Run<'_>, programs: &Programs) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    if run.wants(mtls::ID) {
        figures.push(mtls::measure(run, programs).await?);
    }
    let config = || -> Result<LabConfig> {
        (run.progress)("building a cluster of two nodes");
        Ok(LabConfig {
            agents_per_cluster: 0,
            ..LabConfig::one_cluster(2)?
        })
    };
    // These have a lab of their own, because a proxy that has served other rows differs from a new one.
    if OF_TWO_PROXIES.iter().any(|id| run.wants(id)) {
        let measured = Lab::within(config()?, async |lab| {
            run.two_proxies(&Scene::set(lab, programs).await?).await
        });
        figures.extend(measured.await?);
    }
    let is_other = |id: &String| id != mtls::ID && !OF_TWO_PROXIES.contains(&id.as_str());
    if run.only.is_empty() || run.only.iter().any(is_other) {
        let measured = Lab::within(config()?, async |lab| {
            let mut scene = Scene::set(lab, programs).await?;
            let mut figures = Vec::new();
            for protocol in Protocol::ALL {
                figures.extend(run.speed(&scene, protocol).await?);
            }
            figures.extend(run.bypass(&scene).await?);
            figures.extend(run.outlier(&scene).await?);
            figures.extend(changes::run_all(run, &mut scene).await?);
            // Last, because the second node gets a proxy.
            figures.extend(run.many_routes(&scene).await?);
            Ok(figures)
        });
        figures.extend(measured.await?);
    }
    figures.retain(|figure| run.wants(&figure.id));
    Ok(figures)
}

fn speed_id(protocol: Protocol, reference: Reference) -> String {
    let id = format!("{protocol:?}-{reference:?}");
    id.to_ascii_lowercase()
}

const fn named<'a>(id: &'a str, row: &'a str, unit: &'a str) -> Named<'a> {
    Named { id, row, unit }
}

impl Run<'_> {
    fn wants(&self, id: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == id)
    }

    async fn speed(&self, scene: &Scene<'_>, protocol: Protocol) -> Result<Vec<Figure>> {
        let has_more = protocol == Protocol::Http1 && IDS[..3].iter().any(|id| self.wants(id));
        let mut started = Vec::new();
        for reference in Reference::ALL {
            let is_wanted = self.wants(&speed_id(protocol, reference))
                || (has_more && reference == Reference::Haproxy);
            if is_wanted && let Some(running) = reference.start(scene, 1).await? {
                started.push((reference, running));
            }
        }
        if started.is_empty() {
            return Ok(Vec::new());
        }
        let side = &scene.first;
        let to = match protocol {
            Protocol::Tls => &side.gateway,
            Protocol::Http1 | Protocol::H2c => &side.backend,
        };
        let mut contenders = vec![Contender {
            name: "ours",
            process: &scene.proxy,
            side,
            load: Load::orders(protocol, to),
        }];
        contenders.extend(started.iter().map(|(reference, running)| Contender {
            name: reference.name(),
            process: &running.process,
            side,
            load: Load::orders(protocol, &running.address),
        }));
        let samples = self.interleave(scene, &contenders).await?;
        let (ours, mut figures) = (&samples[0], Vec::new());
        for ((reference, running), theirs) in started.into_iter().zip(&samples[1..]) {
            let goal = match reference {
                Reference::Haproxy => 0.95,
                Reference::Traefik | Reference::Envoy => 0.4,
            };
            let row = match protocol {
                Protocol::Http1 => "processor time for an HTTP/1.1 request under an HTTP rule",
                Protocol::H2c => "processor time for an HTTP/2 request under an HTTP rule",
                Protocol::Tls => "processor time for an HTTPS request to a gateway",
            };
            let id = speed_id(protocol, reference);
            figures.push(against(
                named(&id, row, "µs"),
                &ours.request_micros,
                reference.name(),
                &theirs.request_micros,
                Target::RatioAtMost(goal),
            ));
            if has_more && reference == Reference::Haproxy {
                figures.extend(overhead(ours, theirs));
            }
            running.stop().await?;
        }
        Ok(figures)
    }

    async fn bypass(&self, scene: &Scene<'_>) -> Result<Option<Figure>> {
        if !self.wants("proxy-bypass") {
            return Ok(None);
        }
        let sides = [("beside", &scene.first), ("no proxy", &scene.second)];
        let contenders = sides.map(|(name, side)| Contender {
            name,
            process: &side.nginx,
            side,
            load: Load::orders(Protocol::Http1, &side.backend).port(UNPROXIED_PORT),
        });
        let samples = self.interleave(scene, &contenders).await?;
        let row = "requests to a port without HTTP rules, of a pod that has some";
        Ok(Some(against(
            named("proxy-bypass", row, "req/s"),
            &samples[0].per_second,
            "a node without a proxy",
            &samples[1].per_second,
            Target::RatioAtLeast(0.98),
        )))
    }

    /// One run without a warm-up, because the proxy remembers a failing backend.
    async fn outlier(&self, scene: &Scene<'_>) -> Result<Option<Figure>> {
        if !self.wants("routes-outlier") {
            return Ok(None);
        }
        let Some(haproxy) = Reference::Haproxy.start(scene, 1).await? else {
            return Ok(None);
        };
        (self.progress)("one failing backend of four");
        let side = &scene.first;
        let percent = async |load: Load| {
            let counts = load.path("/four").run(side, OUTLIER_SECONDS).await?;
            anyhow::Ok([100.0 * counts.failed / counts.answered])
        };
        let load = Load::orders(Protocol::Http1, &haproxy.address);
        load.warm_up(side).await?;
        let theirs = percent(load.port(FOUR_BACKENDS_PORT)).await?;
        let ours = percent(Load::orders(Protocol::Http1, &side.gateway)).await?;
        haproxy.stop().await?;
        let row = "errors with one backend of four that answers with status 500";
        Ok(Some(against(
            named("routes-outlier", row, "%"),
            &ours,
            "HAProxy's round robin",
            &theirs,
            Target::RatioAtMost(0.05),
        )))
    }

    async fn two_proxies(&self, scene: &Scene<'_>) -> Result<Vec<Figure>> {
        let [of_itself, kept, closed] = OF_TWO_PROXIES;
        let itself = ("the same build", scene.programs.proxy.as_path());
        let rows = [(of_itself, false, LIKE_ITSELF)];
        let mut figures = self.beside(scene, itself, &rows).await?;
        if let Some(program) = &scene.programs.released {
            let released = (clustermesh_integration::older::LAST, program.as_path());
            let rows = [
                (kept, false, Target::RatioAtMost(1.05)),
                (closed, true, Target::RatioAtMost(1.05)),
            ];
            figures.extend(self.beside(scene, released, &rows).await?);
        }
        Ok(figures)
    }

    /// Compares our proxy with `program`, which serves the second node meanwhile. A row is its id, whether the client closes, and its goal.
    async fn beside(
        &self,
        scene: &Scene<'_>,
        (name, program): (&str, &Path),
        rows: &[(&str, bool, Target)],
    ) -> Result<Vec<Figure>> {
        let rows: Vec<_> = rows.iter().filter(|(id, ..)| self.wants(id)).collect();
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let (first, second) = (&scene.first, &scene.second);
        let other = start_proxy(scene.node(second), program).await?;
        scene
            .apply(&[first, second].map(|side| side.policy(Some("/orders/.*"))))
            .await?;
        let mut figures = Vec::new();
        for &(id, closes, target) in rows {
            let sides = [("ours", &scene.proxy, first), (name, &other, second)];
            let contenders = sides.map(|(name, process, side)| Contender {
                name,
                process,
                side,
                load: Load::orders(Protocol::Http1, &side.backend).closing(closes),
            });
            let samples = self.interleave(scene, &contenders).await?;
            let row = match closes {
                true => "the proxy's processor time for a request on a new connection",
                false => "the proxy's processor time for a request",
            };
            figures.push(against(
                named(id, row, "µs"),
                &samples[0].request_micros,
                name,
                &samples[1].request_micros,
                target,
            ));
        }
        scene.apply(&[second.policy(None)]).await?;
        other.stop(Signal::SIGKILL).await?;
        Ok(figures)
    }

    async fn many_routes(&self, scene: &Scene<'_>) -> Result<Vec<Figure>> {
        if !self.wants("routes-cpu") && !self.wants("routes-rss") {
            return Ok(Vec::new());
        }
        (self.progress)("writing 5,000 routes");
        let proxy = scene.start_proxy(&scene.second).await?;
        scene.add_gateway(&scene.second, ROUTES).await?;
        let contender = |name, process, side, to: &str, hosts| Contender {
            name,
            process,
            side,
            load: Load::orders(Protocol::Http1, to).hosts(hosts),
        };
        let (first, second) = (&scene.first, &scene.second);
        let traefik = match self.wants("routes-rss") {
            true => Reference::Traefik.start(scene, ROUTES).await?,
            false => None,
        };
        let mut contenders = vec![
            contender("5,000 routes", &proxy, second, &second.gateway, ROUTES),
            contender("one route", &scene.proxy, first, &first.gateway, 1),
        ];
        if let Some(traefik) = &traefik {
            let (process, to) = (&traefik.process, &traefik.address);
            contenders.push(contender("Traefik", process, first, to, ROUTES));
        }
        let samples = self.interleave(scene, &contenders).await?;
        let row = "processor time for a request, spread over 5,000 routes";
        let mut figures = vec![against(
            named("routes-cpu", row, "µs"),
            &samples[0].request_micros,
            "one route",
            &samples[1].request_micros,
            Target::RatioAtMost(1.1),
        )];
        figures.extend(samples.get(2).map(|traefik| {
            against(
                named("routes-rss", "memory under load with 5,000 routes", "MiB"),
                &samples[0].resident_mib,
                "Traefik",
                &traefik.resident_mib,
                Target::RatioAtMost(0.3),
            )
        }));
        Ok(figures)
    }

    async fn interleave(
        &self,
        scene: &Scene<'_>,
        contenders: &[Contender<'_>],
    ) -> Result<Vec<Samples>> {
        let (mut reported, mut loads, mut meters) = (Vec::new(), Vec::new(), Vec::new());
        for contender in contenders {
            let ready = contender.load.warm_up(contender.side).await;
            ready.map_err(|error| error.context(contender.process.log_tail()))?;
        }
        for contender in contenders {
            reported.push(scene.reported(contender.side).await?);
        }
        let agent = scene.node(contenders[0].side).agent()?.pid();
        let before = cpu::time(agent)?;
        tokio::time::sleep(IDLE_TIME).await;
        let idle = (cpu::time(agent)? - before).div_duration_f64(IDLE_TIME);
        let mut answered = Vec::new();
        for contender in contenders {
            let load = contender.load.begin(contender.side)?;
            // The program needs some turns to start and to connect.
            let mut work = 0.0_f64;
            for _ in 0..PASSES {
                work += load.turn(contender.side).await?.work;
            }
            answered.push(work);
            loads.push(load);
            meters.push([
                Meter::new(contender.process.pid(), 0.0)?,
                Meter::new(agent, idle)?,
            ]);
        }
        let mut taken = Rounds::new(contenders.len());
        let mut resident = vec![Series::new(); contenders.len()];
        for round in 1..=self.rounds {
            let (protocol, rounds) = (contenders[0].load.protocol, self.rounds);
            (self.progress)(&format!("{protocol:?}: round {round} of {rounds}"));
            let turn = async |place: usize| {
                let sample = loads[place].turn(contenders[place].side).await?;
                answered[place] += sample.work;
                Ok(Sample {
                    processor: meters[place][0].take()?,
                    agent: meters[place][1].take()?,
                    ..sample
                })
            };
            taken.add(PASSES, turn).await?;
            for (series, contender) in resident.iter_mut().zip(contenders) {
                series.push(cpu::resident_mib(contender.process.pid())?);
            }
        }
        let mut samples = Vec::new();
        for (place, contender) in contenders.iter().enumerate() {
            let (before, now) = (&reported[place], scene.reported(contender.side).await?);
            let counted = (now.requests - before.requests) / answered[place];
            let lost = (now.lost_flows - before.lost_flows) / 2.0 / answered[place];
            // An agent that misses requests must not look faster for it.
            let agent = |sum: &Sample| 1e6 * sum.agent / sum.work / counted.min(1.0);
            samples.push(Samples {
                request_micros: taken.costs(1e6).swap_remove(place),
                resident_mib: resident[place].clone(),
                per_second: taken.rates(1.0).swap_remove(place),
                agent_micros: taken.series(agent).swap_remove(place),
                lost_percent: 100.0 * (1.0 - counted + lost).max(0.0),
            });
        }
        for (contender, load) in contenders.iter().zip(loads) {
            // h2load reports nothing when it is interrupted, so a new run looks for failures.
            let counts = match contender.load.protocol {
                Protocol::H2c => contender.load.run(contender.side, 1).await?,
                Protocol::Http1 | Protocol::Tls => load.finish().await?,
            };
            ensure!(counts.failed == 0.0, "{}: {counts:?}", contender.name);
        }
        Ok(samples)
    }
}

/// The rows of memory and of the agent.
fn overhead(ours: &Samples, haproxy: &Samples) -> [Figure; 3] {
    let agent = "the agent's processor time for a request's metrics and flows";
    let lost = "requests without a flow, because the agent was too slow";
    [
        against(
            named("proxy-rss", "memory under the load of HTTP/1.1", "MiB"),
            &ours.resident_mib,
            "HAProxy",
            &haproxy.resident_mib,
            Target::RatioAtMost(1.0),
        ),
        against(
            named("proxy-agent", agent, "µs"),
            &ours.agent_micros,
            "the proxy's own",
            &ours.request_micros,
            Target::RatioAtMost(0.1),
        ),
        alone(
            named("proxy-lost", lost, "%"),
            &[ours.lost_percent],
            Target::Report,
        ),
    ]
}

/// The processor time of a process from the end of one of its turns to the end of the next, so that deferred work counts.
struct Meter {
    process: Pid,
    /// The share of a processor that does not count, because the process takes it without load too.
    idle: f64,
    last: (Instant, Duration),
}

impl Meter {
    fn new(process: Pid, idle: f64) -> Result<Self> {
        let last = (Instant::now(), cpu::time(process)?);
        Ok(Self {
            process,
            idle,
            last,
        })
    }

    /// Returns the seconds since the last call.
    fn take(&mut self) -> Result<f64> {
        let now = (Instant::now(), cpu::time(self.process)?);
        let (then, used) = std::mem::replace(&mut self.last, now);
        Ok((now.1 - used).as_secs_f64() - self.idle * (now.0 - then).as_secs_f64())
    }
}
