//! Times that the docs promise, such as two seconds for a dead node.
//!
//! A busy machine misses them without any fault of the product. So `make test` only prints them, and judges by what
//! happens in the end. `make test-AREA` and the demo enforce them, and `make promises` measures each twenty times.

use std::fmt;
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// With this variable set, a missed time fails no scenario.
const UNTIMED: &str = "CLUSTERMESH_UNTIMED";
/// This variable names a file that gets a line for each measured time. `integration/promises.sh` sums them up.
const RECORD: &str = "CLUSTERMESH_PROMISES";

/// A promised time was missed.
#[derive(Debug)]
pub struct Late(String);

impl fmt::Display for Late {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Late {}

/// Whether the machine is taken to be too busy for promises.
#[must_use]
pub fn is_untimed() -> bool {
    std::env::var_os(UNTIMED).is_some()
}

/// Whether this run is one of the trials of `make promises`.
#[must_use]
pub fn is_trial() -> bool {
    std::env::var_os(RECORD).is_some()
}

/// Records a measured time, which must be below its limit.
///
/// # Errors
/// [`Late`] when it is not; another error when it cannot be recorded.
pub fn enforce(what: &str, ms: u64, ms_max: u64) -> Result<()> {
    if let Some(path) = std::env::var_os(RECORD) {
        let test = std::env::var("NEXTEST_TEST_NAME").unwrap_or_else(|_| "demo".to_owned());
        let file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(&path);
        file.and_then(|mut file| writeln!(file, "{test}\t{what}\t{ms}\t{ms_max}"))
            .with_context(|| path.display().to_string())?;
    }
    if ms >= ms_max {
        return Err(Late(format!(
            "{what}: {ms} ms, but less than {ms_max} ms are promised"
        ))
        .into());
    }
    Ok(())
}

/// For scenarios: prints a measured time, and enforces its limit unless the run is untimed.
///
/// # Errors
/// As [`enforce`].
pub fn check(what: &str, ms: u64, ms_max: u64) -> Result<()> {
    println!("{what}: {ms} ms");
    if is_untimed() {
        return Ok(());
    }
    enforce(what, ms, ms_max)
}

/// Whole milliseconds of a duration.
#[must_use]
pub fn ms(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}
