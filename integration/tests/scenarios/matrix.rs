//! Features in combination. In each lab, every client asks every server in every way, and one oracle judges the results.
//!
//! Only settings of nodes and clusters need a lab of their own. All other features belong to workloads, so each lab has their product.
//! A *cell* is one such connection. A lab reports all its wrong cells.
//!
//! | variable | effect |
//! |---|---|
//! | `MATRIX_ONLY="full-near Route"` | only the cells with all these words in their names |
//! | `MATRIX_KEEP=1` | the lab stays after the first stage with wrong cells, until Ctrl-C |
//! | `MATRIX_LAB="WireGuard Relay Silence(Far)"` | settings and failures of the ignored test `custom` |

mod cells;
mod connector;
mod coverage;
mod explain;
mod failures;
mod manifests;
mod oracle;
mod scene;
mod steering;
mod sweep;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::Lab;

use cells::Failure::{Calm, Crash, Drain, Drilled, Evacuated, Silence};
use cells::Feature::*;
use cells::Place::{Far, Remote};
use cells::{Feature, Plan};
use scene::Scene;
use steering::Held;
use sweep::{Report, Wire};

macro_rules! labs {
    ($($name:ident: $settings:expr, $failures:expr;)*) => {
        const LABS: &[Plan] = &[$(Plan { settings: &$settings, failures: &$failures }),*];
        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $name() {
                run(Plan { settings: &$settings, failures: &$failures }).await.unwrap();
            }
        )*
    };
}

// A silent node does not return, so that failure is a lab's last.
labs! {
    tunnel_firewall: [KubeProxyReplacement, HostFirewall, Overlap], [Crash(Remote)];
    native_encrypted: [NativeRouting, WireGuard, KubeProxyReplacement, Dsr, HostFirewall, Nat64], [Crash(Far)];
    native: [NativeRouting, KubeProxyReplacement, Dsr, Overlap, Nat64], [Drain, Crash(Remote), Silence(Far)];
    relayed_ipv6: [Relay, WireGuard, NativeRouting, Ipv6Only, KubeProxyReplacement, Dsr, HostFirewall, Nat64], [Drain, Crash(Far), Silence(Remote)];
    relayed_tunnel: [Relay, WireGuard, Overlap], [Crash(Remote), Silence(Far)];
    chained_relayed: [Chaining, Relay, WireGuard, Overlap], [Crash(Far), Silence(Remote)];
    chained_ipv6: [Chaining, Ipv6Only, Overlap], [Crash(Remote), Silence(Far)];
    steered_native: [Affinity, ActivePassive, Resets, NativeRouting, WireGuard, KubeProxyReplacement, Dsr, HostFirewall, Nat64], [Calm, Evacuated, Drilled, Silence(Far)];
    steered_chained: [Affinity, ActivePassive, Resets, Chaining, Relay, WireGuard, Overlap, Ipv6Only], [Calm, Evacuated, Drilled, Silence(Far)];
    nat_native: [VmBehindNat, Affinity, ActivePassive, Resets, NativeRouting, WireGuard, KubeProxyReplacement, Dsr, HostFirewall, Nat64], [Calm, Evacuated, Drilled, Silence(Far)];
    nat_chained: [VmBehindNat, Roster, Affinity, Resets, Chaining, Relay, WireGuard, Overlap, Ipv6Only], [Calm, Evacuated, Drilled, Silence(Far)];
    roster_native: [Roster, NativeRouting, WireGuard, KubeProxyReplacement, Dsr, HostFirewall, Nat64], [Crash(Remote)];
    connector_native: [Connector, NativeRouting, WireGuard, KubeProxyReplacement, Dsr, HostFirewall], [Crash(Far)];
    connector_chained: [Connector, Roster, VmBehindNat, Affinity, ActivePassive, Resets, Chaining, Relay, WireGuard, Overlap], [Calm, Evacuated, Drilled, Silence(Far)];
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MATRIX_LAB"]
async fn custom() {
    fn named<T: Copy + std::fmt::Debug>(all: &[T], words: &str) -> &'static [T] {
        let find = |word| all.iter().find(|of| format!("{of:?}") == word).copied();
        Vec::from_iter(words.split_whitespace().filter_map(find)).leak()
    }
    let words = std::env::var("MATRIX_LAB").unwrap();
    let failures = [
        Calm,
        Evacuated,
        Drilled,
        Drain,
        Crash(Far),
        Crash(Remote),
        Silence(Far),
        Silence(Remote),
    ];
    let (settings, failures) = (named(&Feature::ALL, &words), named(&failures, &words));
    let known = settings.len() + failures.len();
    assert_eq!(
        known,
        words.split_whitespace().count(),
        "only {settings:?} and {failures:?} are known"
    );
    run(Plan { settings, failures }).await.unwrap();
}

async fn run(plan: Plan) -> Result<()> {
    Lab::within(scene::config(plan)?, async |lab| {
        let mut report = Report::new();
        let mut scene = Scene::start(lab, plan).await?;
        report.end_stage(&scene, "start").await?;
        let wire = Wire::tap(scene.lab).await?;
        let cells = sweep::chosen(plan.swept());
        sweep::check(&scene, &cells, &mut report).await?;
        explain::check(&scene, &cells, &mut report).await?;
        report
            .end_stage(&scene, &format!("{} cells", cells.len()))
            .await?;
        let mut held = Held::default();
        for &failure in plan.failures {
            if failure.is_steering() {
                held.steer(&scene, failure, &mut report).await?;
            } else {
                failures::check(&mut scene, failure, &mut report).await?;
            }
            if let (Silence(place), true) = (failure, plan.has(Resets)) {
                held.check(&scene, Some(place), &mut report).await?;
            }
            report.end_stage(&scene, &format!("{failure:?}")).await?;
        }
        wire.check(&scene, &cells, &mut report).await?;
        report.end_stage(&scene, "capture").await?;
        ensure!(
            report.wrong == 0,
            "{} results differ from the oracle",
            report.wrong
        );
        Ok(())
    })
    .await
}
