//! A well-behaved client, which misbehaving clients must not disturb.

use std::time::{Duration, Instant};

use clustermesh_client::Client;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::support::{PATIENCE, is_untimed, put};

/// Longest time for one put. This is far more than a put takes on a quiet server, and far less than on a stuck
/// one.
const WORST_PUT: Duration = Duration::from_secs(5);
/// The median put may take at most `SLOWED` times as long as before, plus `SLOWED_BY`, because other tests use
/// the machine, too.
const SLOWED: u32 = 10;
const SLOWED_BY: Duration = Duration::from_millis(100);
/// Number of puts that measure the time on a quiet server.
const QUIET_PUTS: usize = 20;
/// Of fewer puts, one slow sync of the disk would be the median.
const PUTS_MIN: usize = 5;
const BETWEEN_PUTS: Duration = Duration::from_millis(5);

/// Writes until it is stopped.
pub struct Bystander {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Duration>>,
    quiet: Duration,
}

impl Bystander {
    /// Measures the time of puts first. Call it before other clients start to disturb.
    pub async fn new(client: Client) -> Self {
        let mut quiet = Vec::new();
        for _ in 0..QUIET_PUTS {
            quiet.push(timed_put(&client).await);
        }
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut taken = Vec::new();
            loop {
                taken.push(timed_put(&client).await);
                tokio::select! {
                    _ = &mut stopped, if taken.len() >= PUTS_MIN => return taken,
                    () = tokio::time::sleep(BETWEEN_PUTS) => {}
                }
            }
        });
        Self {
            stop,
            task,
            quiet: median(&mut quiet),
        }
    }

    /// Fails if a put failed or took too long, or if puts took far longer than before.
    pub async fn was_not_disturbed(self) {
        let _gone = self.stop.send(());
        let mut taken = self.task.await.unwrap();
        let half = median(&mut taken);
        let (quiet, worst) = (self.quiet, taken.last().unwrap());
        assert!(
            is_untimed() || *worst < WORST_PUT && half < SLOWED * quiet + SLOWED_BY,
            "of {} puts half took {half:?}, {quiet:?} before, and one {worst:?}",
            taken.len()
        );
    }
}

async fn timed_put(client: &Client) -> Duration {
    let begun = Instant::now();
    while let Err(error) = client.put(put("beside", "x")).await {
        // On a busy machine, a group may lose its leader. The time of retries counts, too.
        assert!(
            error.is_transient() && begun.elapsed() < PATIENCE,
            "{error}"
        );
        tokio::time::sleep(BETWEEN_PUTS).await;
    }
    begun.elapsed()
}

/// Returns the median and sorts the list.
fn median(taken: &mut [Duration]) -> Duration {
    taken.sort_unstable();
    taken[taken.len() / 2]
}
