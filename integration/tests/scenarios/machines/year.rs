//! A short run of `make year`, and the controls of its checks.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use clustermesh_integration::promise;
use clustermesh_integration::year::{Check, Resource, Schedule, Year};

fn year(name: &str, events: &str) -> Result<Year> {
    let results = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let schedule = Schedule::parse(events, 0)?;
    println!(
        "DAYS=0 EVENTS=\"{schedule}\"; the logs go to {}",
        results.display()
    );
    Year::new(schedule, results)
}

#[tokio::test]
async fn a_week_of_outages_needs_no_repair() -> Result<()> {
    let events = "server-moved:a@0m+0m node-cut:a2@0m+7d server-down:b@0m+3d vm-revoked:avm@3d+4d";
    assert_eq!(year("week", events)?.run().await?, BTreeSet::new());
    Ok(())
}

#[tokio::test]
async fn each_check_fails_under_its_control() -> Result<()> {
    let events = "secret-growth:c@0m+3d fake-encryption:a@1m+10m secret-opening:a@2m+2m secret-restart:b1@5m+1m
        fake-revocation:avm@20m+2h fake-partition:c@3h+1m secret-partition:c@4h+1m secret-cut:avm@5h+2d secret-crash:a2@2d6h+1m";
    let mut year = year("controls", events)?;
    (year.patience, year.failures_max) = (Duration::from_secs(15), usize::MAX);
    let failed = year.run().await?;
    for check in [
        Check::NewConnection,
        Check::EstablishedConnection,
        Check::Datagrams,
        Check::NewRecords,
        Check::Certificate,
        Check::NoClearText,
        Check::NoDeniedSender,
        Check::NoRevokedSender,
        Check::StatusShowsFault,
        Check::StatusRecovers,
        Check::RightCause,
        Check::Trace,
        Check::Doctor,
        Check::NoCrash,
        Check::LevelsOff(Resource::MemoryKib),
        Check::LevelsOff(Resource::DiskKib),
    ] {
        assert!(failed.contains(&check), "{check:?} has not failed");
    }
    assert_eq!(failed.contains(&Check::NoSilence), !promise::is_untimed());
    Ok(())
}
