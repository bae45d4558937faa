//! Decides whether a command that follows an agent connects again after its stream has ended.

use std::time::Duration;

use clustermesh_process::Backoff;
use tokio::time::{Instant, sleep};

use crate::output;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// A node is given up if it has not answered for this long.
const OUTAGE_MAX: Duration = Duration::from_secs(600);

/// The attempts to follow one node.
#[derive(Debug)]
pub struct Resume {
    node: String,
    state: State,
    backoff: Backoff,
}

#[derive(Debug, Clone, Copy)]
enum State {
    NeverAnswered,
    Following(Instant),
    Lost(Instant),
}

impl Resume {
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            state: State::NeverAnswered,
            backoff: BACKOFF,
        }
    }

    /// Notes that the agent has accepted the request.
    pub fn answered(&mut self) {
        if let State::Lost(_) = self.state {
            output::note(&format!("clustermesh: node {}: connected again", self.node));
        }
        self.state = State::Following(Instant::now());
    }

    /// Pauses after the stream's end, and returns whether to ask again. A node that has never answered is not asked again.
    pub async fn again(&mut self, reason: &str) -> bool {
        match self.state {
            State::NeverAnswered => return false,
            State::Lost(since) if since.elapsed() >= OUTAGE_MAX => return false,
            State::Lost(_) => {}
            State::Following(since) => {
                // rustls has a paragraph with a link for a stream that just ends.
                let reason = match reason.contains("close_notify") {
                    true => "the connection has ended",
                    false => reason,
                };
                self.backoff.reset_if_stable(since.elapsed());
                output::note(&format!(
                    "clustermesh: node {}: {reason}; connecting again",
                    self.node
                ));
                self.state = State::Lost(Instant::now());
            }
        }
        sleep(self.backoff.jittered_pause()).await;
        true
    }
}
